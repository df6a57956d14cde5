"""DPO and GRPO train other architectures and quantised models as plain PEFT does."""

from __future__ import annotations

import shutil

import numpy as np
import pytest
import torch

from coterie.data.pretrained.weights import ModelSource, open_weights
from coterie.llm.models.model import adapter_weights, initialize_adapter
from coterie.llm.objectives import dpo, grpo
from coterie.llm.post_training.samples import pack_samples
from coterie.llm.training.token_tree import BAND_QUERIES
from coterie.split.shards.causal_lm import CausalShard, ShardOptions, build_shard
from coterie.split.shards.objective import ObjectiveShard
from coterie.split.shards.split_size import split_size
from coterie.split.shards.traits import traits_of
from coterie.training.sharded_state import trained_tensors
from tests.libraries.families import FAMILIES, VOCABULARY_SIZE, save_family, save_random
from tests.support.llm import post_training as plain
from tests.support.llm.chats import transformers
from tests.support.llm.post_training import GRPO, peft
from tests.support.llm.split_families import sweep, whole_model
from tests.support.llm.token_trees import random_samples

root, threads = plain.root, plain.threads

LR, NUM_STEPS = 0.1, 2
OBJECTIVES = {"dpo": {}, "grpo": GRPO | {"max_lag": 0}}


def save_base(name, folder):
    """Save a tiny checkpoint, and return it as transformers loads it."""
    shutil.rmtree(folder, ignore_errors=True)
    if name != "gpt2":
        return whole_model(name, save_family(name, folder))
    sizes = {"vocab_size": VOCABULARY_SIZE, "n_embd": 32, "n_layer": 2, "n_head": 2}
    config = transformers.GPT2Config(**sizes, bos_token_id=1, eos_token_id=2)
    save_random(transformers.GPT2LMHeadModel, config, folder)
    return plain.load(folder)


def train(folder, objective, **task):
    optimizer = {"call": "torch.optim:SGD", "with": {"lr": LR}}
    task = {objective: OBJECTIVES[objective], **task}
    result = plain.train(folder, task, optimizer=optimizer, until={"steps": NUM_STEPS})
    assert result.exit_code == 0, result.summary
    return trained_tensors(result.folder, NUM_STEPS)


def with_adapter(model, names):
    layers = {name.removeprefix("base_model.model.").partition(".lora_")[0] for name in names}
    is_gpt2 = model.config.model_type == "gpt2"
    config = peft.LoraConfig(r=2, lora_alpha=4, target_modules=[*layers], fan_in_fan_out=is_gpt2)
    initialize_adapter(model := peft.get_peft_model(model, config).eval(), 0)
    return model


@pytest.mark.slow
@pytest.mark.sweep
@pytest.mark.parametrize("objective", OBJECTIVES)
@pytest.mark.parametrize("name", [*FAMILIES, "gpt2"])
def test_a_family_trains_and_generates_like_peft(root, threads, name, objective):
    model, reference = (save_base(name, root / name) for _ in range(2))
    assert_like_peft(model, reference, train(root, objective, model=name), threads, objective)


@pytest.mark.slow
@pytest.mark.parametrize("objective", OBJECTIVES)
@pytest.mark.parametrize("modules", [["q_proj", "lm_head"], ["embed_tokens", "down_proj"]], ids=str)
def test_the_ends_of_a_model_may_have_an_adapter(root, threads, objective, modules):
    found = train(root, objective, lora={"rank": 2, "modules": modules})
    assert_like_peft(
        plain.load(root / "base"), plain.load(root / "base"), found, threads, objective
    )


def assert_like_peft(model, reference, found, threads, objective):
    weights = adapter_weights(model := with_adapter(model, found.index))
    # The loss of GRPO also compares the generator's log-probabilities with those of PEFT.
    loss_of = plain.dpo_loss(reference) if objective == "dpo" else plain.grpo_loss
    optimizer = torch.optim.SGD(weights.values(), LR)
    for number in range(1, NUM_STEPS + 1):
        loss_of(model, threads.steps[number]).backward()
        optimizer.step()
        optimizer.zero_grad()
    changes = [(found.read(n), each.detach()) for n, each in weights.items() if "lora_B" in n]
    own, expected = (torch.cat([*map(torch.flatten, each)]) for each in zip(*changes, strict=True))
    assert (own - expected).norm() < 1e-3 * expected.norm()


@pytest.mark.slow
@pytest.mark.parametrize("bits", [8, 4])
@pytest.mark.parametrize("objective", ["dpo", "grpo"])
def test_a_quantised_learner_agrees_with_its_generator_and_its_reference(
    root,
    threads,
    monkeypatch,
    objective,
    bits,
):
    module, differences = {"dpo": dpo, "grpo": grpo}[objective], []
    loss = module.loss

    def recorded(logprobs_L, **inputs):
        if logprobs_L.requires_grad:
            other_L = inputs["sampled_L" if objective == "grpo" else "reference_L"]
            differences.append(float((logprobs_L.detach() - other_L).abs().max()))
        return loss(logprobs_L, **inputs)

    monkeypatch.setattr(module, "loss", recorded)
    plain.save_model(root / "wide", hidden_size=64, intermediate_size=128, initializer_range=0.15)
    train(root, objective, model="wide", bits=bits)
    assert max(differences if objective == "grpo" else differences[:1]) < 1e-3


@pytest.mark.parametrize("name", sweep(FAMILIES, representative="gemma3"))
def test_a_long_row_equals_separate_sequences(tmp_path, monkeypatch, name):
    monkeypatch.setattr(CausalShard, "logit_tokens", 50)
    model, source = save_base(name, tmp_path), ModelSource.named(tmp_path)
    options, whole = ShardOptions(trains_all=True), split_size(source, None).whole
    shard = ObjectiveShard(build_shard(source, whole, open_weights(source), options), None)
    samples = random_samples(np.random.default_rng(0), max_length=60)
    [row] = pack_samples(samples, 10_000, traits_of(source).can_share)
    tokens_T, positions_T, *targets = row.tensors()
    assert len(tokens_T) > BAND_QUERIES
    hidden = shard.run_blocks(shard.embed(tokens_T, positions_T), positions_T, recomputes=True)
    found = shard.logprobs(hidden, *targets)
    examples = [each for number in row.numbers for each in samples[number].examples]
    expected = torch.cat([plain.logprobs(model, each) for each in examples])
    torch.testing.assert_close(found, expected, atol=1e-3, rtol=0)
    torch.autograd.backward([found.mean(), expected.mean()])
    for key, own in shard.trained_parameters().items():
        torch.testing.assert_close(own.grad, model.get_parameter(key).grad, atol=1e-3, rtol=1e-3)
