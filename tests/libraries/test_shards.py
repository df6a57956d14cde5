"""Shards of causal language models give the results of the whole model in transformers."""

from __future__ import annotations

import dataclasses
import json
import sys

import pytest
import torch
import torch.nn.functional as F

from coterie.config.language_model import LoraSpec
from coterie.data.pretrained.weights import ModelSource, open_weights
from coterie.errors import JobError
from coterie.llm.models.model import adapter_weights, initialize_adapter, with_adapter
from coterie.llm.models.size import model_size, trained_layout
from coterie.llm.models.tiny_copy import tiny_copy
from coterie.llm.quantization.frozen import FrozenWeight, freeze
from coterie.model_split import Shard
from coterie.split.planning.memory import WEIGHT_BYTES
from coterie.split.shards import causal_lm
from coterie.split.shards.causal_lm import ShardOptions, build_shard, stored_names
from coterie.split.shards.check import check_architecture
from coterie.split.shards.traits import traits_of
from tests.libraries.tiny_models import transformers
from tests.support.llm.shards import FAMILIES, SPLIT, TOKENS, built, saved
from tests.support.llm.split_families import sweep

WHOLE = (Shard(0, 3, True),)
LORA = LoraSpec(rank=2)
LENGTHS = [5, 7]
LABELS = TOKENS.flip(0)
POSITIONS = torch.cat([torch.arange(length) for length in LENGTHS])


def trained(shards):
    return {name: value for shard in shards for name, value in shard.trained_parameters().items()}


def split_loss(shards, seed=0, **options):
    hidden = shards[-1].embed(TOKENS, POSITIONS, seed=seed)
    for shard in shards:
        hidden = shard.run_blocks(hidden, POSITIONS, example_lengths=LENGTHS, seed=seed, **options)
    return shards[-1].summed_loss(hidden, torch.arange(len(TOKENS)), LABELS)


def whole_loss(model):
    logits = torch.cat([model(tokens[None]).logits[0] for tokens in TOKENS.split(LENGTHS)])
    return F.cross_entropy(logits, LABELS, reduction="sum")


def train(parameters, compute_loss):
    """Take two steps, because half of an adapter has no gradient in the first."""
    optimizer = torch.optim.SGD(parameters.values(), lr=0.02)
    for _ in range(2):
        optimizer.zero_grad()
        (loss := compute_loss()).backward()
        optimizer.step()
    return {"loss": loss, **parameters}


@pytest.mark.slow
@pytest.mark.parametrize("lora", [LORA, None], ids=["lora", "full"])
@pytest.mark.parametrize("family", FAMILIES)
def test_training_equals_that_of_the_whole_model(family, lora, tmp_path, monkeypatch):
    monkeypatch.setattr(causal_lm, "CHUNK_LOGITS", 0)
    monkeypatch.setattr(causal_lm, "MIN_CHUNK_TOKENS", 5)
    source, whole = saved(family, tmp_path)
    if lora:
        initialize_adapter(whole := with_adapter(whole, lora).eval(), 7)
    shards = built(source, bits=16, lora=lora, trains_all=not lora, seed=7)
    expected = train(adapter_weights(whole), lambda: whole_loss(whole))
    found = train(trained(shards), lambda: split_loss(shards, recomputes=True))
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("family", sweep(FAMILIES, representative="gemma3_text"))
def test_the_check_accepts_known_families(family, tmp_path):
    source, _ = saved(family, tmp_path)
    check_architecture(source)
    check_architecture(source, generates=True)
    assert traits_of(source).can_pack


@pytest.mark.parametrize(
    ("leak", "message"),
    [(lambda x: x, "its logits"), (lambda x: (x - x.detach()).nan_to_num(), "the gradient of")],
)
def test_the_check_refuses_a_connection_around_the_blocks(leak, message, tmp_path, monkeypatch):
    source, _ = saved("llama", tmp_path)
    original = transformers.LlamaModel.forward

    def forward(self, input_ids, inputs_embeds, **options):
        embedded = inputs_embeds if input_ids is None else self.embed_tokens(input_ids)
        outputs = original(self, inputs_embeds=embedded, **options)
        outputs.last_hidden_state = outputs.last_hidden_state + leak(embedded)
        return outputs

    monkeypatch.setattr(transformers.LlamaModel, "forward", forward)
    with pytest.raises(JobError, match=f"cannot be split.*{message}"):
        check_architecture(source)


def test_dropout_depends_on_the_seed_but_not_on_the_split(tmp_path):
    source, _ = saved("gpt2", tmp_path)

    def run(split, **options):
        shards = built(source, split, lora=LoraSpec(rank=2, dropout=0.3))
        for shard in shards:
            shard.model.train()
        return train(trained(shards), lambda: split_loss(shards, **options))

    expected = run(WHOLE, seed=1)
    torch.testing.assert_close(run(SPLIT, seed=1, recomputes=True), expected)
    assert abs(run(WHOLE, seed=2)["loss"] - expected["loss"]) > 1e-3


def test_each_stored_tensor_is_read_by_one_shard(tmp_path):
    source, _ = saved("qwen3_moe", tmp_path)
    stored, reads = open_weights(source), []

    class Recorded:
        index = stored.index

        def read(self, name):
            reads.append(name)
            return stored.read(name)

    for shard in SPLIT:
        start = len(reads)
        build_shard(source, shard, Recorded(), ShardOptions())
        assert sorted(reads[start:]) == sorted(stored_names(source, shard, stored.index))
    assert sorted(reads) == sorted(stored.index)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["llama", "gpt2", "qwen3_moe"])
def test_sizes_match_what_a_shard_holds_and_saves(family, tmp_path):
    source, whole = saved(family, tmp_path, intermediate_size=64)
    size, (shard,) = model_size(source, LORA), built(source, WHOLE, lora=LORA, bits=16)
    assert (size.params, size.stored_bits) == (whole.num_parameters(), 16)
    assert trained_layout(source, LORA).names == tuple(shard.trained_parameters())
    num_adapted = sum(parameter.numel() for parameter in shard.trained_parameters().values())
    assert sum(part.adapter_params for part in size.blocks) == num_adapted
    storages = {}

    def record(tensor):
        storages[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(record, lambda tensor: tensor):
        shard.run_blocks(torch.randn(1, 400, 16, requires_grad=True), torch.arange(400) % 16)
    saved_values = sum(storage.nbytes() for storage in storages.values()) / 4 / 400
    assert sum(part.saved_values for part in size.blocks) == pytest.approx(saved_values, rel=0.15)


@pytest.mark.slow
@pytest.mark.parametrize(("bits", "dtype"), [(8, "float32"), (4, "float32"), (16, "bfloat16")])
def test_lower_precision_trains_without_copies_of_experts(bits, dtype, tmp_path, monkeypatch):
    if bits < 16:
        pytest.importorskip("bitsandbytes")
    source, whole = saved("qwen3_moe", tmp_path)
    shards = built(source, bits=bits, lora=LORA, dtype=getattr(torch, dtype))
    dense, copied = FrozenWeight.dense, set()
    monkeypatch.setattr(FrozenWeight, "dense", lambda w: copied.add(w.shape) or dense(w))
    first = split_loss(shards).item()
    assert first == pytest.approx(whole_loss(whole).item(), rel=0.03)
    assert train(trained(shards), lambda: split_loss(shards))["loss"] < first
    assert copied <= {whole.model.layers[0].mlp.gate.weight.shape}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"tie_word_embeddings": True}, "tied to"),
        ({"intermediate_size": 8}, "has the shape"),
        ({"mlp_bias": True}, "has no weights for"),
        ({"quantization_config": {"quant_method": "gptq"}}, "already quantized"),
    ],
)
def test_unusable_files_are_refused(change, message, tmp_path):
    source, _ = saved("llama", tmp_path, tie_word_embeddings=False)
    changed = dataclasses.replace(source, config={**source.config, **change})
    with pytest.raises(JobError, match=message):
        build_shard(changed, WHOLE[0], open_weights(source), ShardOptions())


def test_without_conversion_rules_only_plain_files_load(tmp_path, monkeypatch):
    (plain, whole), (fused, _) = (saved(name, tmp_path / name) for name in ("llama", "qwen3_moe"))
    monkeypatch.setitem(sys.modules, "transformers.conversion_mapping", None)
    torch.testing.assert_close(split_loss(built(plain, WHOLE)), whole_loss(whole))
    with pytest.raises(JobError, match="has no weights for"):
        built(fused, WHOLE)


@pytest.mark.slow
@pytest.mark.parametrize(("bits", "max_error"), [(8, 0.015), (4, 0.11)])
@pytest.mark.parametrize("shape", [(1100, 1024), (67, 99)])
def test_quantized_weights_have_the_planned_size(bits, max_error, shape):
    pytest.importorskip("bitsandbytes")
    values = torch.randn(shape)
    weight = freeze(values, bits, torch.float32, torch.device("cpu"))
    assert weight.stored_bytes == pytest.approx(WEIGHT_BYTES[bits] * values.numel(), rel=0.01)
    assert (weight.dense() - values).std() < max_error


MODEL_CODE = """
from transformers import LlamaConfig, LlamaForCausalLM

class Config(LlamaConfig):
    model_type = "shipped"

class Model(LlamaForCausalLM):
    config_class = Config
"""


def test_a_model_with_its_own_code_is_split(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "transformers.dynamic_module_utils.HF_MODULES_CACHE", str(tmp_path / "code")
    )
    source, whole = saved("llama", tmp_path, intermediate_size=64)
    classes = {"AutoConfig": "shipped.Config", "AutoModelForCausalLM": "shipped.Model"}
    config = {**source.config, "model_type": "shipped", "auto_map": classes}
    (tmp_path / "config.json").write_text(json.dumps(config))
    (tmp_path / "shipped.py").write_text(MODEL_CODE)
    source = ModelSource.named(tmp_path, trust_remote_code=True)
    assert tiny_copy(source)[1].config.intermediate_size < 64
    check_architecture(source)
    torch.testing.assert_close(split_loss(built(source)), whole_loss(whole))


def test_parameters_that_are_created_outside_the_meta_device_are_loaded(tmp_path):
    source, whole = saved("diffllama", tmp_path, num_key_value_heads=2, head_dim=8)
    shards = built(source, trains_all=True)
    torch.testing.assert_close(trained(shards), dict(whole.named_parameters()))
