"""Models whose blocks need more than a hidden state are split at valid cuts, and planned truly."""

from __future__ import annotations

import json

import pytest
import torch
import torch.nn.functional as F
from typer.testing import CliRunner

from coterie.cli import app
from coterie.config.language_model import LoraSpec
from coterie.data.pretrained.weights import ModelSource, open_weights
from coterie.errors import JobError
from coterie.llm.models.description import blocks_of
from coterie.llm.models.size import model_size
from coterie.llm.models.skeleton import empty_model, new_model
from coterie.llm.quantization.frozen import FrozenWeight
from coterie.model_split import Shard
from coterie.split.shards import check
from coterie.split.shards.causal_lm import ShardOptions, build_shard, stored_names
from coterie.split.shards.flow import trace_flow
from coterie.split.shards.split_size import split_size
from coterie.split.shards.traits import traits_of
from coterie.split.training.codecs import LOSSY_CODECS, decode, encode
from tests.libraries.families import FAMILIES, save_family, save_full_size_config, transformers
from tests.support.llm.split_families import whole_model

pytest.importorskip("peft")
LORA = LoraSpec(rank=2)
TOKENS, POSITIONS = torch.arange(246, 258), torch.arange(12)


def tiny(name, folder, dtype=torch.float32):
    return ModelSource.named(save_family(name, folder, dtype))


def full_size(name, folder):
    return ModelSource.named(save_full_size_config(name, folder))


def three_shards(source, **options):
    *_, middle, last = traits_of(source).flow.cuts
    split = Shard(0, middle, False), Shard(middle, last, False), Shard(last, last, True)
    weights = open_weights(source)
    return [build_shard(source, each, weights, ShardOptions(**options)) for each in split]


def split_loss(shards, **options):
    hidden = shards[-1].embed(TOKENS, POSITIONS)
    for shard in shards:
        assert hidden.shape == (1, len(TOKENS), shard.columns.width(shard.shard.start))
        hidden = shard.run_blocks(hidden, POSITIONS, **options)
    return shards[-1].summed_loss(hidden, POSITIONS, TOKENS.roll(1))


def whole_loss(model):
    return F.cross_entropy(model(TOKENS[None]).logits[0], TOKENS.roll(1), reduction="sum")


def plan(folder, *options):
    return CliRunner().invoke(app, ["plan", "--model", str(folder), *options])


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("name", FAMILIES)
def test_all_gradients_equal_those_of_transformers(name, tmp_path):
    shards, whole = three_shards(tiny(name, tmp_path), trains_all=True), whole_model(name, tmp_path)
    torch.autograd.backward([loss := split_loss(shards, recomputes=True), whole_loss(whole)])
    torch.testing.assert_close(loss, whole_loss(whole))
    found = {n: p.grad for each in shards for n, p in each.trained_parameters().items()}
    expected = {n: p.grad for n, p in whole.named_parameters() if p.grad is not None}
    found = {name: gradient for name, gradient in found.items() if gradient is not None}
    torch.testing.assert_close(found, expected, rtol=1e-3, atol=1e-3)


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("name", FAMILIES)
def test_weights_in_16_bits_stay_compact(name, dtype, tmp_path, monkeypatch):
    source = tiny(name, tmp_path, torch.bfloat16)
    shards = three_shards(source, bits=16, lora=LORA, dtype=dtype)
    dense, copied = FrozenWeight.dense, [0]
    monkeypatch.setattr(FrozenWeight, "dense", lambda w: copied.append(w.numel()) or dense(w))
    for shard in shards:
        shard.model.train()
    (loss := split_loss(shards)).backward()
    tolerance = 1e-4 if dtype == torch.float32 else 0.05
    assert loss.item() == pytest.approx(whole_loss(whole_model(name, tmp_path)).item(), tolerance)
    assert max(copied) <= 8 * 32  # a router


@pytest.mark.parametrize("codec", LOSSY_CODECS)
def test_token_ids_survive_lossy_codecs(codec, tmp_path):
    source = tiny("qwen4", tmp_path)
    shard = build_shard(source, Shard(4, 4, True), open_weights(source), ShardOptions())
    sent = encode(shard.embed(TOKENS, POSITIONS), codec, shard.num_exact_channels)
    assert shard.columns.read_tokens(decode(sent, "cpu")).equal(TOKENS)


def test_shards_do_not_read_encoders_or_cut_shared_keys(tmp_path):
    source = tiny("gemma4-e", tmp_path)
    weights, size = open_weights(source), model_size(source, None)
    assert all(
        ".language_model." in name for name in stored_names(source, size.whole, weights.index)
    )
    assert size.params + size.encoder_params == empty_model(source).num_parameters() > size.params
    with pytest.raises(JobError, match="share state with other blocks"):
        build_shard(source, Shard(0, 3, False), weights, ShardOptions())


def test_the_trace_finds_state_that_is_passed_outside_of_arguments(tmp_path):
    model, stash = new_model(tiny("llama3.2", tmp_path)), torch.zeros(4, dtype=torch.long)
    blocks = blocks_of(model)

    def write(module, inputs, output):
        stash[1:].add_(output.argmax())

    blocks[1].mlp.register_forward_hook(write)
    blocks[2].mlp.register_forward_hook(lambda module, inputs, output: output * int(stash[2]))
    flow = trace_flow(model, blocks)
    assert (flow.cuts, flow.needs_tokens, any(flow.side_inputs)) == ((1, 3, 4), False, False)


@pytest.mark.slow
def test_the_check_covers_cuts_in_the_middle(tmp_path, monkeypatch):
    source, original = tiny("llama3.2", tmp_path), transformers.LlamaModel.forward

    def forward(self, **options):
        """Let block 2 depend on whether block 1 has run, which no tensor shows."""
        ran, layers = [], [getattr(each, "mlp", torch.nn.Identity()) for each in self.layers]
        with (
            layers[1].register_forward_hook(lambda *_: ran.append(1)),
            layers[2].register_forward_hook(lambda module, inputs, output: output * len(ran)),
        ):
            return original(self, **options)

    monkeypatch.setattr(transformers.LlamaModel, "forward", forward)
    with pytest.raises(JobError, match="differs from the whole one"):
        check.check_architecture(source, generates=True)
    assert plan(tmp_path, "--agents", "2", "--stages", "2", "--serve").exit_code == 2
    found = json.loads(
        plan(tmp_path, "--agents", "2", "--memory", "2GB", "--serve", "--json").stdout
    )
    assert {len(stages) for stages in found["pipelines"]} == {1}
    assert "cannot be split" in found["notes"][0]


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("name", FAMILIES)
def test_full_size_configurations_are_planned(name, tmp_path):
    assert traits_of(full_size(name, tmp_path)).tiny.config != full_size(name, tmp_path).config
    options = "--agents", "4", "--stages", "4", "--memory", "2000GB", "--json"
    training, serving = (json.loads(plan(tmp_path, *options, *o).stdout) for o in ([], ["--serve"]))
    assert (training["fits"], serving["fits"]) == (True, True)
    assert 0 == serving["trained_parameters"] < training["trained_parameters"] < 2e8
    assert "this machine has only" in training["notes"][0]


@pytest.mark.slow
def test_cuts_of_a_full_size_model_have_their_true_width(tmp_path):
    size = split_size(full_size("gemma4-e", tmp_path), None, generates=True)
    assert size.cuts == {cut: 1536 + 256 * (35 - cut) for cut in (*range(14), 35)}
    cached = [block.cached_values(4096) for block in size.blocks]
    assert (cached[3], cached[4], cached[15]) == ((0, 512 * 512), (1024, 0), (0, 0))


@pytest.mark.parametrize(("name", "fraction"), [("gemma4-moe", 0.12), ("gpt-oss", 0.04)])
def test_only_the_chosen_experts_are_active(name, fraction, tmp_path):
    block = model_size(full_size(name, tmp_path), None).blocks[0]
    assert block.active_params / block.params == pytest.approx(fraction, abs=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["granite4", "qwen3.5"])
def test_the_activations_of_recurrent_layers_are_predicted(name, tmp_path):
    source, storages = tiny(name, tmp_path), {}
    shard = build_shard(source, Shard(0, 1, False), open_weights(source), ShardOptions(lora=LORA))

    def record(tensor):
        storages[tensor.untyped_storage()] = tensor.untyped_storage().nbytes() / 4
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(record, lambda tensor: tensor):
        shard.run_blocks(shard.random_input(512).requires_grad_(), torch.arange(512))
    predicted = model_size(source, LORA).blocks[0].saved_values
    assert predicted == pytest.approx(sum(storages.values()) / 512, rel=0.15)
