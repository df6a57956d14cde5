"""GGUF files give the tokens and logits of their original models, or are refused with the cause."""

# ruff: noqa: E402
from __future__ import annotations

import io
import os
import shutil
import zipfile
from pathlib import Path

import numpy as np
import pytest
import torch
from typer.testing import CliRunner

gguf = pytest.importorskip("gguf")

from huggingface_hub import constants

import coterie
from coterie.cli import app
from coterie.data.pretrained import gguf_files
from coterie.data.pretrained.loading import load_tokenizer
from coterie.data.pretrained.model_cache import cached_models
from coterie.data.pretrained.weights import (
    ModelSource,
    _open_unchanged,
    open_weights,
    tensor_listing,
)
from coterie.errors import JobError
from coterie.launch.inference.serve import has_weights
from coterie.launch.inference.serve_settings import ServeSettings
from coterie.llm.gguf import blocks, convert, rope, tokenizer, weight
from coterie.llm.gguf.file import GgufFile
from coterie.llm.gguf.settings import Settings
from coterie.llm.models.size import model_size
from coterie.llm.quantization.frozen import FrozenWeight
from coterie.llm.quantization.integer_matrix import IntegerMatrix
from coterie.model_split import Shard
from coterie.serving.loading.open import open_model
from coterie.serving.loading.source import Source
from coterie.split.shards.causal_lm import ShardOptions, build_shard
from tests.libraries.gguf_families import ARCHIVE, FAMILIES, PROMPT, file_name
from tests.support.llm.hub_weights import hub as hub

pytestmark = pytest.mark.filterwarnings("ignore:.*cut off")
TYPES, KEY = gguf.GGMLQuantizationType, tokenizer.KEY
EXACT = dict.fromkeys(("Q4_0", "Q4_1", "Q2_K", "Q3_K", "Q4_K"), 4)
EXACT |= dict.fromkeys(("Q5_0", "Q5_1", "Q8_0", "Q5_K", "Q6_K", "IQ4_NL", "IQ4_XS", "MXFP4"), 8)


@pytest.fixture(autouse=True)
def _own_folders(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_ASSETS_CACHE", str(tmp_path / "assets"))
    monkeypatch.setattr(constants, "HF_ASSETS_CACHE", str(tmp_path / "assets"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr(weight, "CHUNK_VALUES", 1500)
    monkeypatch.setattr(convert, "FILE_BYTES", 20_000)


def extracted(family="llama"):
    with zipfile.ZipFile(ARCHIVE) as archive:
        return Path(archive.extract(f"{family}.gguf"))


def check_logits(model, family="llama", atol=1e-4):
    with zipfile.ZipFile(ARCHIVE) as archive:
        expected = np.load(io.BytesIO(archive.read(f"{family}.npy")))
    np.testing.assert_allclose(model(PROMPT).logits[0, -1].detach(), expected, atol=atol)


def rewritten(settings=(), tensors=(), family="llama", path="new.gguf", dtype=None, **options):
    """Write a family's file with some changes. None removes a setting or a tensor."""
    file = GgufFile.open([extracted(family)])
    metadata = file.metadata | dict(settings)
    writer = gguf.GGUFWriter(path, metadata.pop("general.architecture"), **options)
    for key, value in metadata.items():
        if value is not None:
            writer.add_key_value(key, value, gguf.GGUFValueType.get_type(value))
    own = {n: (x.kind, x.read().view(*x.shape[:-1], -1)) for n, x in file.tensors.items()}
    for name, each in (own | dict(tensors)).items():
        if isinstance(each, np.ndarray):
            writer.add_tensor(name, each.astype(np.float32))
        elif each and dtype and each[0] != TYPES.F32:
            writer.add_tensor(name, blocks.float_rows(*each).numpy().astype(dtype))
        elif each:
            writer.add_tensor(name, each[1].numpy(), raw_dtype=each[0])
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return path


def random_rows(name, num_rows=5, width=512):
    """Return a type, rows of its blocks with random bytes and moderate values, and those values."""
    size, num_bytes = gguf.GGML_QUANT_SIZES[kind := TYPES[name]]
    count = num_rows * width // size
    data = np.random.default_rng(0).integers(256, size=(40 * count, num_bytes), dtype=np.uint8)
    with np.errstate(all="ignore"):
        largest = np.abs(gguf.quants.dequantize(data, kind)).max(1)
    rows = data[(largest > 0.1) & (largest < 1e3)][:count].reshape(num_rows, -1)
    return kind, torch.from_numpy(rows), torch.from_numpy(gguf.quants.dequantize(rows, kind))


@pytest.mark.parametrize("name", EXACT)
def test_types_keep_their_values(name):
    kind, rows, expected = random_rows(name)
    matrix = blocks.integer_rows(kind, rows)
    assert (matrix.bits, blocks.rounded_bits(kind)) == (EXACT[name], None)
    errors, sizes = (x.view(-1, 32).abs().amax(1) for x in (matrix.dense() - expected, expected))
    assert (errors <= (0 if matrix.offsets is None else 3e-7) * sizes).all()


def test_rows_of_different_types_are_joined_without_rounding():
    parts = [blocks.integer_rows(*random_rows(name)[:2]) for name in EXACT]
    for first in parts:
        for second in parts:
            expected = torch.cat([first.dense(), second.dense()])
            assert blocks.joined([first, second]).dense().equal(expected)


@pytest.mark.parametrize("name", ["IQ1_S", "IQ2_XXS", "IQ3_S", "TQ2_0", "NVFP4"])
def test_other_types_are_rounded_again(name):
    kind, rows, expected = random_rows(name)
    error = (blocks.integer_rows(kind, rows).dense() - expected).norm() / expected.norm()
    assert error < {4: 0.13, 8: 0.01}[blocks.rounded_bits(kind)]


def test_rounding_growth_and_a_missing_template_are_reported(capsys):
    tensors = {f"blk.{n}.ffn_down.weight": random_rows("IQ2_XXS", 32, 256)[:2] for n in (0, 1)}
    wide = random_rows("IQ4_NL", 256, 32)[:2]
    tensors |= {f"blk.{n}.ffn_{part}.weight": wide for n in (0, 1) for part in ("gate", "up")}
    path = rewritten({"llama.feed_forward_length": 256, "tokenizer.chat_template": None}, tensors)
    for source in (path, f"./{path}"):  # The second one is found in the cache.
        coterie.load(source)
        told = capsys.readouterr().err
        for text in ("IQ2_XXS. They are rounded again", "times its size", "no chat template"):
            assert text in told


@pytest.mark.slow
@pytest.mark.parametrize("family", [*map(file_name, FAMILIES)])
def test_files_from_the_converter_give_the_logits_of_their_originals(family):
    model = coterie.load(extracted(family))
    assert isinstance(model.get_input_embeddings().weight.matrices[0], IntegerMatrix)
    check_logits(model, family)


@pytest.mark.parametrize("family", ["gpt_oss", "gpt2", "qwen3_moe"])
def test_files_in_floating_point_are_ordinary_models(family):
    check_logits(coterie.load(path := rewritten(family=family, dtype=np.float32)), family)
    assert open_model(path, bits=8)


def test_shards_hold_the_planned_bytes_and_keep_float_tensors_exact():
    router = np.random.default_rng(0).random((3, 32), np.float32)
    path = rewritten(tensors={"blk.0.ffn_gate_inp.weight": router}, family="mixtral")
    source, whole = ModelSource.named(Source.find(path).path), coterie.load(path)
    shard = build_shard(source, Shard(0, 2, True), open_weights(source), ShardOptions(16)).model
    assert all(each.equal(whole.get_parameter(name)) for name, each in shard.named_parameters())
    assert shard.model.layers[0].mlp.gate.weight.equal(torch.from_numpy(router))
    held = sum(each.stored_bytes for each in shard.parameters() if isinstance(each, FrozenWeight))
    assert model_size(source, None).packed[1] >= held > 0


@pytest.mark.parametrize(("head_dim", "factor"), [(128, 8.0), (64, 32.0), (16, 8.0), (8, 8.0)])
def test_llama3_scaling_is_restored_from_its_divisors(head_dim, factor):
    from transformers.models.llama.modeling_llama import LlamaConfig, LlamaRotaryEmbedding

    def frequencies(**parameters):
        sizes = {"head_dim": head_dim, "max_position_embeddings": 131072}
        config = LlamaConfig(rope_parameters={"rope_theta": 5e5, **parameters}, **sizes)
        return LlamaRotaryEmbedding(config).inv_freq

    ramp = {"low_freq_factor": 1.0, "high_freq_factor": 4.0, rope.ORIGINAL_LENGTH: 8192}
    expected = frequencies(rope_type="llama3", factor=factor, **ramp)
    found = rope._llama3((frequencies() / expected).double(), 5e5, 65536)
    torch.testing.assert_close(frequencies(**found), expected, atol=0, rtol=1e-5)


def test_the_file_decides_the_tokenizer_and_not_the_architecture():
    for name, expected in {"smollm": ["1", "2"], "llama-bpe": ["<s>", "12"]}.items():
        path = rewritten({KEY + "pre": name}, family="qwen2", path=f"{name}.gguf")
        found = load_tokenizer(Source.find(path).path)
        assert (found.convert_ids_to_tokens(found.encode("12")), len(found)) == (expected, 260)


def test_a_chat_has_one_bos_token_and_the_settings_of_its_file():
    settings = {KEY + "add_bos_token": True, KEY + "eom_token_id": 7, "general.sampling.top_k": 3}
    model = open_model(rewritten(settings))
    prompt = model.chat_request([{"role": "user", "content": "Hi"}]).prompt
    assert model.tokenizer.decode(prompt) == "<s>user\nHi<|im_end|>\n<s>assistant\n"
    assert (model.end_tokens, model.sampling().top_k) == ({7, 258, 259}, 3)


@pytest.mark.parametrize(
    ("adds_bos", "start", "expected"),
    [
        (True, "", "<s>Hi"),
        (True, "  {% set n = 1 %}\n", "<s>Hi"),
        (True, "{{ bos_token }}", "<s>Hi"),
        (True, "{{ raise_exception('No') if messages | length > 1 }}<s>", "<s>Hi"),
        (False, "", "Hi"),
    ],
)
def test_a_chat_starts_with_bos_if_the_template_leaves_that_to_the_file(adds_bos, start, expected):
    template = start + "{% for m in messages %}{{ m.content }}{% endfor %}"
    settings = dict.fromkeys((tokenizer.TEMPLATE, f"{tokenizer.TEMPLATE}.tool_use"), template)
    model = open_model(rewritten(settings | {KEY + "add_bos_token": adds_bos}))
    messages = [{"role": "user", "content": "Hi"}]
    with_tools = model.tokenizer.apply_chat_template(messages, [{}], tokenize=False)
    plain = model.tokenizer.decode(model.chat_request(messages).prompt)
    assert plain == with_tools == expected


def test_another_tokenizer_must_have_the_vocabulary_of_the_model():
    tokens = GgufFile.open([path := extracted()]).metadata[KEY + "tokens"]

    def opened_with(name, changed):
        other = rewritten({KEY + "tokens": changed, tokenizer.TEMPLATE: "Other"}, path=name)
        return open_model(path, use={"tokenizer": str(Source.find(other).path)})

    assert opened_with("a.gguf", ["renamed", *tokens[1:]]).tokenizer.chat_template == "Other"
    with pytest.raises(JobError, match="another vocabulary than llama"):
        opened_with("b.gguf", [*tokens[255::-1], *tokens[256:]])


def test_sentencepiece_merges_by_score_and_falls_back_to_bytes():
    tokens = ["<unk>", "<s>", "</s>", "<0x0A>", "▁", "a", "b", "ab", "▁a"]
    values = {"model": "llama", "tokens": tokens, "scores": [0] * 7 + [-2, -1]}
    values |= {"token_type": [2, 3, 3, 6] + [1] * 5}
    found = tokenizer.build_tokenizer(Settings(GgufFile({KEY + k: values[k] for k in values}, {})))
    assert found.encode("ab\nab</s>") == [1, 8, 6, 3, 7, 2]
    assert found.decode([8, 6, 3, 7]) == "ab\nab"


def test_a_file_is_converted_again_only_when_it_changes(capsys):
    first = Source.find(path := rewritten(path="sha256-0a1b"))
    assert "Converting" in capsys.readouterr().err
    assert Source.find(path) == first
    assert not capsys.readouterr().err
    assert Source.find(rewritten(family="qwen3", path=path)).path != first.path
    (entry,) = cached_models()
    entry.remove()
    check_logits(coterie.load(path), "qwen3")


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["removed", "truncated", "overwritten"])
@pytest.mark.parametrize("name", ["model-00001-*", "generation_config.json"])
def test_a_damaged_folder_is_converted_again(name, damage):
    (file,) = Source.find(path := extracted()).path.glob(name)
    data = file.read_bytes()
    file.unlink()
    if damage != "removed":
        file.write_bytes(data[:-20] + (b"\1" * 20 if damage == "overwritten" else b""))
        os.utime(file, (1, 1))  # A coarse clock may not have advanced yet.
    Source.find(path)
    assert file.read_bytes() == data


def test_rounded_weights_are_cached_under_the_name_of_the_file():
    open_model(rewritten(dtype=np.float32), bits=8)
    assert {each.name for each in cached_models()} == {"new", "8-bit/new"}


def test_a_folder_lists_its_files_whatever_the_case_of_their_suffix():
    Path("models").mkdir()
    with pytest.raises(JobError, match=r"FILE: m\.GGUF$"):
        Source.find(extracted().rename("models/m.GGUF").parent)


def test_any_part_opens_a_model_on_disk_or_on_the_hub(hub, monkeypatch):
    Path("base").mkdir()
    rewritten(path="base/m.gguf", split_max_tensors=8)
    first, second, third = sorted(Path("base").iterdir())
    for source in (second, f"org/base/Q8_0/{first.name}"):
        assert Source.find(source).name == "m"
        check_logits(coterie.load(source))
    monkeypatch.setattr(gguf_files, "repository_files", lambda _: [first.name, second.name])
    for source, cause in {
        "base": f"FILE: {first.name}$",
        "org/base/other.gguf": f"has no file other.gguf.*{first.name}$",
        third.rename("renamed.gguf"): "is part 3 of 3",
        first: f"{third.name} does not exist",
    }.items():
        with pytest.raises(JobError, match=cause):
            Source.find(source)


@pytest.mark.parametrize(
    ("settings", "tensors", "cause"),
    [
        ({"general.architecture": "clip"}, {}, "image or audio encoder"),
        ({"general.type": "adapter"}, {}, "LoRA adapter"),
        ({"general.architecture": "rwkv7"}, {}, "architecture 'rwkv7'"),
        ({"llama.pooling_type": 1}, {}, "embedding"),
        ({"llama.attention.scale": 0.5}, {}, "attention.scale = 0.5"),
        ({"llama.attention.causal": False}, {}, "causal = False"),
        ({"llama.rope.dimension_count": 8}, {}, "dimension_count = 8"),
        ({"llama.rope.scaling.factor": 2.0}, {}, "additional tensor rope_freqs"),
        ({"llama.attention.head_count": 0}, {}, "not valid"),
        ({"llama.context_length": None}, {}, "no setting context_length"),
        ({"llama.feed_forward_length": 32}, {}, "the shape"),
        ({KEY + "pre": "new"}, {}, "pre = 'new'"),
        ({KEY + "pre": None}, {}, "pre-tokenizer"),
        ({}, {"output.bias": np.ones(260)}, "additional tensor output.bias"),
        ({}, {"blk.1.attn_v.weight": None}, "no tensor blk.1.attn_v"),
        ({}, {"rope_freqs.weight": np.arange(1, 9)}, "RoPE scaling"),
        ({}, {"output_norm.weight": np.full(32, np.nan)}, "not finite"),
    ],
)
def test_nothing_in_a_file_is_ignored(settings, tensors, cause):
    with pytest.raises(JobError, match=cause):
        Source.find(rewritten(settings, tensors))
    assert not cached_models()


def test_broken_files_are_named_as_such():
    data = (path := extracted()).read_bytes()
    for content, cause in {
        **{data[:size]: "truncated" for size in (0, 6, 30, 3000, len(data) - 40)},
        data[:24] + b"\xff" * 8 + data[32:]: "truncated",
        data[:32] + b"\xff" + data[33:]: "damaged",
        b"GGUF\0\0\0\3" + data[8:]: "big-endian",
        b"version https://git-lfs.github.com/spec/v1\n": "git lfs pull$",
        b"<!DOCTYPE html>": "not a GGUF file.*compressed.$",
    }.items():
        path.write_bytes(content)
        with pytest.raises(JobError, match=cause):
            Source.find(path)


def test_a_download_that_has_reserved_its_space_is_incomplete():
    data = (path := extracted()).read_bytes()
    path.write_bytes(data[:-15_000] + bytes(15_000))
    with pytest.raises(JobError, match=r"is incomplete.*only zeros"):
        Source.find(path)
    assert not has_weights(str(path), ServeSettings())


def test_a_matrix_of_zeros_causes_only_a_warning(capsys):
    Source.find(rewritten(tensors={"blk.1.ffn_down.weight": np.zeros((32, 64))}))
    assert "only zeros in blk.1.ffn_down.weight" in capsys.readouterr().err


def test_a_server_waits_for_an_incomplete_file_but_not_for_an_unusable_one():
    Path("m.gguf").write_bytes(b"GGUF")
    assert not has_weights("m.gguf", ServeSettings())
    with pytest.raises(JobError, match="LoRA"):
        has_weights(rewritten({"general.type": "adapter"}), ServeSettings())


def test_a_full_disk_is_noticed_before_the_conversion(monkeypatch):
    full = shutil.disk_usage(".")._replace(free=100)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: full)
    with pytest.raises(JobError, match=r"it needs .* MB.*coterie cache clear"):
        Source.find(extracted())


@pytest.mark.slow
def test_a_file_is_evaluated_with_a_reward():
    Path("asked.csv").write_text("prompt\nHi\n")
    words = [str(extracted()), "asked.csv", "--reward=regex:.*", "--max-new-tokens=2", "--json"]
    assert '"reward": 1.0' in CliRunner().invoke(app, ["evaluate", *words]).stdout


def test_commands_use_the_file_or_name_a_remedy():
    def run(command):
        return " ".join(CliRunner().invoke(app, command.split()).output.split())

    assert coterie.generate(extracted(), "Hi", max_tokens=4)
    Path("data.jsonl").write_text('{"text": "Hi"}\n')
    assert "Remove --bits" in run("chat llama.gguf Hi --bits 4")
    assert "coterie export llama.gguf" in run("finetune llama.gguf data.jsonl")
    run("export llama.gguf --to huggingface --out exported")
    check_logits(coterie.load("exported").float())


@pytest.mark.slow
@pytest.mark.parametrize("family", ["llama", "qwen3_moe", "gpt2"])
def test_a_split_model_gives_the_same_response(family):
    whole = coterie.generate(path := extracted(family), "Hi", max_tokens=8)
    assert coterie.generate(path, "Hi", max_tokens=8, agents=2, stages=2) == whole


def test_a_machine_without_the_file_builds_its_shard_from_received_tensors():
    source = ModelSource.named(folder := Source.find(extracted()).path)
    stored, listing = open_weights(source), tensor_listing(source)
    source.cache.write_listing(listing)
    for name, place in stored.places.items():
        source.cache.path(name).write_bytes(b"".join(place.blocks()))
    shutil.rmtree(folder)
    _open_unchanged.cache_clear()
    shard = build_shard(source, Shard(0, 2, True), open_weights(source), ShardOptions(16)).model
    whole = coterie.load("llama.gguf")
    assert all(each.equal(whole.get_parameter(name)) for name, each in shard.named_parameters())
