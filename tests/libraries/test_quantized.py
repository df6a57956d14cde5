"""Checkpoints that are already quantized keep their values and their size."""

from __future__ import annotations

import json
from contextlib import suppress

import pytest
import torch
from safetensors.torch import load_file, save_file
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.config.language_model import LanguageModelSpec, LoraSpec
from coterie.data.pretrained.weights import ModelSource, open_weights
from coterie.data.pretrained.whole_model import load_model
from coterie.errors import JobError
from coterie.llm.models.description import blocks_of
from coterie.llm.models.model import adapter_weights, initialize_adapter, load_base
from coterie.llm.models.skeleton import empty_model
from coterie.llm.quantization import frozen
from coterie.llm.quantization.frozen import FrozenWeight
from coterie.llm.quantization.quantized import Quantization
from coterie.llm.quantization.quantized_files import packed_weights
from coterie.llm.quantization.quantized_model import stored_bits
from coterie.llm.training.lora_targets import with_adapter
from coterie.model_split import Shard
from coterie.split.shards.causal_lm import ShardOptions, build_shard, stored_names
from tests.libraries.families import save_family, transformers
from tests.libraries.quantized_checkpoints import dequantized, fp8, quantize, save_quantized

functional = pytest.importorskip("bitsandbytes.functional")

TOKENS = torch.arange(10, 22)[None]
CASES = [
    *[("qwen3", kind) for kind in ("nf4", "nf4-double", "fp4", "int8", "fp8-block", "fp8-tensor")],
    ("qwen3-moe", "fp8-block"),
    ("qwen3.5", "fp8-block"),
    ("gpt-oss", "mxfp4"),
]


def spec_of(folder, **keys):
    return LanguageModelSpec(model=str(folder), train="-", **keys)


def adapted(base):
    model = with_adapter(base, LoraSpec(rank=2))
    initialize_adapter(model, 0)
    return model


def gradients(model):
    loss = model(input_ids=TOKENS, labels=TOKENS).loss
    return loss, torch.autograd.grad(loss, [*adapter_weights(model).values()])


def read(tensors, method, **settings):
    (weight,) = packed_weights(tensors, Quantization(method, settings)).values()
    return weight.read(tensors.get)


@pytest.mark.slow
@pytest.mark.parametrize(("family", "kind"), CASES)
def test_whole_and_split_models_have_the_values_and_gradients_of_transformers(
    family, kind, tmp_path, monkeypatch
):
    monkeypatch.setattr(frozen, "CPU_SLICE_VALUES", 1000)
    monkeypatch.setattr(frozen, "_scratch", type(frozen._scratch)())
    expected = dequantized(save_quantized(family, kind, tmp_path))
    model, source = load_base(spec_of(tmp_path), "."), ModelSource.named(tmp_path)
    weights = open_weights(source)
    whole = Shard(0, len(blocks_of(model)), True)
    shard = build_shard(source, whole, weights, ShardOptions(16)).model
    bits = stored_bits(source, empty := empty_model(source))
    assert bits
    for name, tensor in empty.named_parameters():
        found, values = model.get_parameter(name), expected.get_parameter(name)
        assert torch.equal(found, values), name
        assert isinstance(found, FrozenWeight) == (tensor in bits)
        if tensor in bits:
            assert torch.equal(shard.get_parameter(name), values), name
            assert bits[tensor] <= 8 * found.stored_bytes / found.numel() <= bits[tensor] + 1.5
    needed = stored_names(source, whole, weights.index)
    assert all(name in needed for name in weights.index if ".layers." in name and "mtp" not in name)
    monkeypatch.delattr(FrozenWeight, "dense")
    tuned = adapted(model.to("cpu", torch.float64).float())
    tuned.state_dict()
    torch.testing.assert_close(gradients(tuned), gradients(adapted(expected)), atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize("kind", ["nf4", "int8"])
def test_bitsandbytes_stores_the_layers_of_gpt2_transposed(kind, tmp_path):
    config = transformers.GPT2Config(vocab_size=64, n_embd=64, n_layer=1, n_head=2, n_positions=16)
    original = transformers.GPT2LMHeadModel(config)
    original.save_pretrained(tmp_path)
    model = load_base(spec_of(quantize(tmp_path, kind)), ".")
    assert isinstance(model.transformer.h[0].attn.c_proj.weight, FrozenWeight)
    for name, values in original.named_parameters():
        assert (model.get_parameter(name) - values).abs().max() < 0.015


@pytest.mark.slow
@pytest.mark.parametrize("shape", [(5, 96), (3, 7), (300, 64)])
def test_blocks_of_four_bits_run_on_into_the_next_row(shape):
    values = torch.randn(shape).half()
    codes, state = functional.quantize_4bit(values, quant_type="nf4", compress_statistics=True)
    parts = {f"a.weight.{name}": each for name, each in state.as_dict(packed=True).items()}
    found = read({"a.weight": codes, **parts}, "bitsandbytes")
    state.dtype = torch.float32
    assert torch.equal(found, functional.dequantize_4bit(codes, state))


def test_the_last_blocks_in_fp8_may_be_partial():
    values = torch.randn(24, 40)
    codes, scales = fp8(values, (16, 16))
    found = read(
        {"a.weight": codes, "a.weight_scale_inv": scales}, "fp8", weight_block_size=[16, 16]
    )
    assert torch.equal(found[16:, 32:], codes[16:, 32:].float() * scales[1, 2])
    assert torch.equal(found[15, :16], codes[15, :16].float() * scales[0, 0])


def test_each_expert_of_a_stack_in_fp8_has_its_own_scale():
    codes, scales = fp8(torch.randn(3, 8, 4), None)
    found = read({"a.up_proj": codes, "a.up_proj_scale_inv": scales}, "fp8")
    assert torch.equal(found, codes.float() * scales)


def test_a_table_in_several_parts_is_looked_up_without_a_copy(monkeypatch):
    parts = {f"a.shard_{n}.weight": torch.randn(3, 4).to(torch.float8_e4m3fn) for n in range(2)}
    tensors = {**parts, "a.weight_scale": torch.tensor([0.3])}
    packed = packed_weights(tensors, Quantization("fp8", {}))
    monkeypatch.delattr(FrozenWeight, "dense")
    table = torch.cat([each.read(tensors.get) for each in packed.values()])
    expected = torch.cat([each.float() for each in parts.values()]) * 0.3
    tokens = torch.tensor([[5, 0, 3]])
    assert torch.equal(torch.nn.functional.embedding(tokens, table), expected[tokens])


@pytest.mark.parametrize("bits", [4, 8])
def test_a_table_that_a_run_has_quantized_is_looked_up_without_a_copy(bits, monkeypatch):
    monkeypatch.setattr(frozen, "CPU_SLICE_VALUES", 200)
    table = frozen.freeze(torch.randn(20, 32), bits, torch.float32, torch.device("cpu"))
    tokens, expected = torch.tensor([[19, 0, 7, 6]]), table.dense()
    monkeypatch.delattr(FrozenWeight, "dense")
    assert torch.equal(torch.nn.functional.embedding(tokens, table), expected[tokens])
    assert torch.equal(table[-1, :], expected[-1])


def test_peft_can_merge_into_compact_weights(tmp_path):
    model = adapted(load_base(spec_of(save_quantized("qwen3", "fp8-block", tmp_path)), "."))
    for weight in adapter_weights(model).values():
        weight.data.normal_(std=0.1)
    expected = model(TOKENS).logits
    torch.testing.assert_close(model.merge_and_unload()(TOKENS).logits, expected, atol=1e-4, rtol=0)


@pytest.mark.parametrize(
    ("method", "message"), [("new", "cannot read on this machine"), ("gptq", "another package")]
)
def test_a_format_that_transformers_cannot_run_is_not_served(method, message, tmp_path):
    file = save_family("qwen3", tmp_path) / "config.json"
    settings = {"quantization_config": {"quant_method": method, "bits": 4}}
    file.write_text(json.dumps({**json.loads(file.read_text()), **settings}))
    with pytest.raises(JobError, match=message):
        coterie.load(tmp_path)


def test_scales_that_transformers_ignores_are_noticed(tmp_path):
    save_quantized("qwen3.5-moe", "fp8-block", tmp_path)
    expected = load_base(spec_of(tmp_path), ".")(TOKENS).logits
    with suppress(JobError):
        found = load_model(tmp_path, dtype=torch.float32)(TOKENS).logits
        torch.testing.assert_close(found, expected, atol=1e-3, rtol=0)


def test_codes_without_their_scales_are_refused(tmp_path):
    file = save_quantized("qwen3", "fp8-block", tmp_path) / "model.safetensors"
    save_file(
        {n: each.clone() for n, each in load_file(file).items() if "up_proj.weight_" not in n}, file
    )
    with pytest.raises(JobError, match=r"up_proj\.weight in 8 bits or fewer"):
        load_base(spec_of(tmp_path), ".")


@pytest.mark.parametrize(
    ("settings", "option", "message"),
    [
        ({"quant_method": "fp8"}, "--full", "Train a LoRA adapter"),
        ({"load_in_4bit": True}, "--bits=8", "Remove --bits"),
        ({"quant_method": "gptq", "bits": 4}, "--steps=1", "gptq, which cannot be fine-tuned"),
        ({"quant_method": "new"}, "--steps=1", "new, which cannot be fine-tuned"),
    ],
)
def test_what_a_format_does_not_allow_is_refused_early(
    settings, option, message, tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    file = save_family("qwen3", "base") / "config.json"
    file.write_text(json.dumps({**json.loads(file.read_text()), "quantization_config": settings}))
    (tmp_path / "data.jsonl").write_text('{"prompt": "a", "completion": "b"}\n' * 4)
    result = CliRunner().invoke(app, ["finetune", "base", "data.jsonl", option])
    assert message in " ".join(result.output.split()), result.exception
    assert not (tmp_path / "runs").exists()
