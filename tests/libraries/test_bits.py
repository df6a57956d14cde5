"""`--bits` gives whole models and shards the same weights, and converts them only once."""

import gc
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
import torch
from safetensors.torch import load_file

import coterie
from coterie.data.pretrained.model_cache import cached_models
from coterie.data.pretrained.weights import ModelSource
from coterie.errors import JobError
from coterie.launch.inference import placement
from coterie.launch.inference.chat import ChatSettings
from coterie.launch.inference.serve_settings import ServeSettings
from coterie.llm.models import weight_reader
from coterie.llm.models.size import model_size
from coterie.llm.quantization import rounded_cache
from coterie.llm.quantization.frozen import FrozenWeight, Transposed
from coterie.llm.quantization.integer_matrix import IntegerMatrix
from coterie.llm.quantization.integer_rounding import round_matrix
from coterie.machine.files.mapped_files import release_mapped_pages
from coterie.serving.loading.load_engine import load_engine
from coterie.serving.loading.source import Source
from coterie.serving.models.model import served_models
from coterie.serving.stages.generation_weights import GenerationWeights, base_source
from tests.libraries import families
from tests.support.llm.adapters import TEMPLATE, TEXT, save_adapter, save_run, save_tokenizer
from tests.support.llm.bits import FAMILIES, WIDE, load, logits
from tests.support.llm.shards import TOKENS, built, saved
from tests.support.llm.split_families import whole_model


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_ASSETS_CACHE", str(tmp_path / "cache"))
    return tmp_path / "cache"


@pytest.fixture
def roundings(monkeypatch):
    calls = []
    monkeypatch.setattr(
        weight_reader, "round_matrix", lambda *args: calls.append(1) or round_matrix(*args)
    )
    return calls


@pytest.fixture
def base(tmp_path):
    saved("llama", tmp_path / "base", **WIDE, num_hidden_layers=1)
    save_tokenizer(tmp_path / "base", TEMPLATE, "<end>")
    return tmp_path / "base"


def integers(weight):
    stored = (getattr(each, "original", each) for each in getattr(weight, "matrices", ()))
    return [each for each in stored if isinstance(each, IntegerMatrix)]


def give_rounded_values(plain, model):
    """Round the weights of `plain` that `model` has rounded, without the loader or its cache."""
    for name, weight in model.named_parameters():
        for index, matrix in enumerate(integers(weight)):
            values = plain.get_parameter(name).detach().view(-1, *weight.shape[-2:])[index]
            values = values.T if isinstance(weight.matrices[0], Transposed) else values
            values.copy_(round_matrix(values.contiguous(), matrix.bits).dense())
    return plain


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "bits", "expected"),
    [
        ("llama", 4, {"q_proj": 4, "down_proj": None, "embed_tokens": 8, "norm": None}),
        ("gpt2", 8, {"c_fc.weight": -8, "wte": 8}),
        ("qwen3_moe", 4, {"experts": 4, "gate.": None, "lm_head": 8}),
        ("gpt_oss", 4, {"experts.down_proj ": -4, "bias": None, "router": None}),
        ("phimoe", 4, {"experts": 4, "router": None}),
    ],
)
def test_whole_models_and_shards_hold_the_same_integers(
    family, bits, expected, tmp_path, cache, monkeypatch
):
    """Negative bits stand for a transposed matrix."""
    source, plain = saved(family, tmp_path / "model", **FAMILIES[family])
    monkeypatch.setattr("coterie.llm.quantization.frozen.BitsAndBytesMatrix", None)
    model = load(tmp_path / "model", bits)
    for part, wanted in expected.items():
        weight = next(each for name, each in model.named_parameters() if part in f"{name} ")
        assert {each.bits for each in integers(weight)} == ({abs(wanted)} if wanted else set())
        assert not wanted or isinstance(weight.matrices[0], Transposed) == (wanted < 0)
    reference = logits(give_rounded_values(plain, model))
    torch.testing.assert_close(logits(model), reference, atol=1e-4, rtol=0)
    shutil.rmtree(cache)
    shards, positions = built(source, bits=bits, uses_integers=True), torch.arange(len(TOKENS))
    hidden = shards[-1].embed(TOKENS, positions)
    for shard in shards:
        hidden = shard.run_blocks(hidden, positions)
    torch.testing.assert_close(shards[-1].logits(hidden), reference, atol=1e-4, rtol=0)
    size = model_size(source, None)
    assert sum(getattr(each, f"bytes_in_{bits}_bits") for each in size.parts(size.whole)) == sum(
        sum(m.codes.nbytes + 8 * m.scales.numel() for m in integers(each)) or 2 * each.numel()
        for each in model.parameters()
    )


@pytest.mark.parametrize(
    ("kind", "bits"), [("lora", 4), ("full", 8), ("adapter", 4), ("lora", 16), ("full", 32)]
)
def test_runs_and_adapters_keep_what_they_have_learned(base, kind, bits):
    folder = base.parent / kind
    if kind == "adapter":
        save_adapter(folder, target_modules=["q_proj", "up_proj"])
    else:
        save_run(folder, {"rank": 2} if kind == "lora" else None)
    model = load(folder, bits)
    assert any(map(integers, model.parameters())) == (bits < 16)
    plain = give_rounded_values(load(folder, None).float(), model)
    torch.testing.assert_close(logits(model), logits(plain), atol=1e-4, rtol=0)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("name", families.FAMILIES)
def test_each_family_generates_in_4_bits(name, tmp_path, monkeypatch):
    monkeypatch.setattr("coterie.llm.quantization.rounding_plan.MIN_SIDE", 16)
    folder = families.save_family(name, tmp_path / "model", torch.float32)
    model = load(folder)
    assert any(map(integers, model.parameters()))
    plain = give_rounded_values(whole_model(name, folder), model)
    torch.testing.assert_close(logits(model), logits(plain), atol=1e-4, rtol=1e-4)
    assert load_engine(folder, device="cpu", bits=4).path != "uncached"


def test_a_run_that_was_trained_in_4_bits_keeps_its_values(base, roundings, capsys):
    save_run(run := base.parent / "trained-in-4", {"rank": 2}, bits=4)
    torch.testing.assert_close(logits(load(run)), logits(load(run, None)), atol=1e-4, rtol=0)
    source = Source.find(run)
    assert not GenerationWeights.open(source, base_source(source), "best").uses_integers
    assert not roundings
    load(run, 16)
    assert "Use --bits 4 for the weights" in capsys.readouterr().err


def test_several_adapters_share_a_rounded_base(base):
    save_run(run := base.parent / "run", {"rank": 2})
    options, names = ServeSettings(bits=4, use=["max_tokens=4"]), [str(base), str(run)]
    options.check_several()
    _, tuned = served_models(options.open_models(names))
    assert isinstance(tuned.module.get_input_embeddings().weight, FrozenWeight)
    assert tuned.predict(TEXT) == options.open_model(str(run), base.parent).predict(TEXT)


@pytest.mark.filterwarnings("ignore:.*were cut off")
def test_only_a_model_that_does_not_fit_needs_agents(base, monkeypatch):
    source, options = Source.find(base), ServeSettings(bits=4, replicas=2, device="cpu")
    assert options.place(source).route == "whole"
    assert ServeSettings(bits=4, listen="127.0.0.1:0").place(source).route == "split"
    monkeypatch.setattr("coterie.launch.inference.chat.SplitModel", None)
    coterie.generate(base, "w3", bits=8, max_tokens=1)
    assert [each.name for each in cached_models()] == ["8-bit/base"]
    monkeypatch.setattr(placement, "memory_available_bytes", lambda: 10**8)
    assert options.place(source).route == "split"
    assert ChatSettings(bits=4, device="cpu").place(source).route == "split"


def test_what_cannot_be_rounded_is_refused(base):
    save_adapter(base.parent / "norm", target_modules=["q_proj"], modules_to_save=["norm"])
    with pytest.raises(JobError, match="changes its weights"):
        load(base.parent / "norm")
    with pytest.raises(JobError, match="causal language model"):
        load(base / "model.safetensors")
    with pytest.raises(JobError, match="32, 16, 8 or 4"):
        load(base, 5)


def test_concurrent_and_later_starts_convert_each_weight_once(base, cache, roundings, capsys):
    source, rounding = ModelSource.named(base), weight_reader.Rounding(8, 64, False)

    def start(_):
        compute = lambda: [weight_reader.round_matrix(torch.eye(64), 8)]  # noqa: E731
        return rounded_cache.RoundedCache(source, 4).matrices("other", rounding, compute)

    with ThreadPoolExecutor(3) as pool:
        assert all(pool.map(start, range(3)))
    first = logits(load(base))
    assert "Converting base to 4 bits" in capsys.readouterr().err
    assert logits(load(base)).equal(first)
    built(source, [model_size(source, None).whole], bits=4, uses_integers=True)
    assert "Converting" not in capsys.readouterr().err
    assert len(roundings) == len([load_file(each) for each in cache.rglob("*.safetensors")])
    model, (entry,) = load(base), cached_models()
    assert entry.name == "4-bit/base"
    entry.remove()
    release_mapped_pages()
    assert logits(model).equal(first)


def test_damaged_files_are_converted_again(base, cache, roundings):
    first, files = logits(load(base)), sorted(cache.rglob("*.safetensors"))
    damages = [
        lambda data: b"",
        lambda data: data[:-1],
        lambda data: data[:-1] + bytes([data[-1] ^ 1]),
        lambda data: data.replace(b'"U8"', b'"I8"'),
        lambda data: files[-1].read_bytes(),
    ]
    for file, damage in zip(files, damages, strict=False):
        file.write_bytes(damage(file.read_bytes()))
    roundings.clear()
    assert logits(load(base)).equal(first)
    assert len(roundings) == len(damages)


def test_other_weights_or_another_rounding_replace_the_entry(base, roundings, monkeypatch):
    first, num_matrices = logits(load(base)), len(roundings)
    changed = load(base, None)
    changed.lm_head.weight.data = -changed.lm_head.weight.data
    changed.save_pretrained(base)
    assert not logits(load(base)).equal(first)
    monkeypatch.setattr(rounded_cache, "ROUNDING_VERSION", -1)
    monkeypatch.setattr(rounded_cache, "MAX_OTHER_BYTES", 1)
    load(base)
    assert len(roundings) == 3 * num_matrices
    assert [len(each.folders) for each in cached_models()] == [1]


@pytest.mark.parametrize("is_full", [True, False])
def test_a_disk_that_takes_no_files_only_warns(base, cache, is_full, monkeypatch, capsys):
    first = logits(load(base))
    shutil.rmtree(cache)
    if is_full:
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    else:
        cache.touch()  # Permissions would not stop root.
    assert logits(load(base)).equal(first)
    assert capsys.readouterr().err.count("cannot be cached") == 1


@pytest.mark.skipif(sys.platform != "linux", reason="reads the mappings of the process")
def test_only_the_pages_in_use_take_memory(base, cache):
    def resident_bytes():
        maps = psutil.Process().memory_maps()
        return [each.rss for each in maps if Path(each.path).is_relative_to(cache)]

    model = load(base)
    assert resident_bytes() == [0] * 8
    logits(model)
    assert all(resident_bytes())
    del model.model.layers
    gc.collect()
    release_mapped_pages()
    assert resident_bytes() == [0]
