"""The engine chooses its path by inspecting a model, and stays exact beyond its short check."""

import copy
from collections import Counter

import pytest
import torch
from torch import nn

from coterie.llm.generation import linear, whole_model
from coterie.llm.generation.engine import Engine, EngineOptions
from coterie.llm.generation.request import Request
from coterie.llm.models.cache_size import CacheSize, cache_sizes, tensors_in
from tests.support.llm.generation import GREEDY, tiny, transformers, words
from tests.support.llm.generation_paths import (
    EXPERTS,
    JAMBA,
    LOCAL,
    families,
    family,
    random_tokens,
    respond,
)


def started(model, **options):
    reference = copy.deepcopy(model)
    return Engine(model, words(), EngineOptions(max_batch_tokens=23, **options)), reference


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "changes", "path"),
    [
        ("mistral", LOCAL, "packed"),
        ("gemma3_text", LOCAL, "packed"),
        ("gemma2", {**LOCAL, "attn_logit_softcapping": 50.0}, "lockstep"),
        ("gpt_oss", {**LOCAL, **EXPERTS}, "lockstep"),
        (
            "llama4_text",
            {**EXPERTS, "attention_chunk_size": 20, "intermediate_size_mlp": 8},
            "lockstep",
        ),
        ("jamba", {**JAMBA, "num_experts_per_tok": 1}, "lockstep"),
    ],
)
def test_long_conversations_are_exact_and_reuse_their_history(kind, changes, path):
    engine, reference = started(tiny(kind, **changes))
    assert engine.path == path
    prompt = random_tokens(60, 0)
    first, _ = respond(engine, reference, [prompt, random_tokens(3, 1)], num_tokens=75)
    kept = (*prompt, *(output.token for output in first), *random_tokens(9, 2))
    rewritten = (*prompt[:-3], *random_tokens(9, 2))
    second = respond(engine, reference, [rewritten, kept])
    assert [outputs[0].num_cached_tokens for outputs in second] == [16, 128]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["qwen3.5-moe", "gemma4-e", "nemotron-h"])
def test_a_step_reads_each_weight_once(name, monkeypatch):
    engine, counts = Engine(family(name), words()), Counter()
    assert (engine.path, engine.slow_path) == ("lockstep", "")
    for kind in {type(each) for each in engine.module.modules() if _has_matrices(each)}:

        def forward(module, *arguments, original=kind.forward):
            counts[module] += 1
            return original(module, *arguments)

        monkeypatch.setattr(kind, "forward", forward)
    for seed in range(3):
        engine.add(Request(random_tokens(2 + seed, seed), GREEDY, ignore_eos=True))
    for num_steps in (1, 2):
        engine.step()
        assert len(counts) > 10
        assert set(counts.values()) == {num_steps}


def _has_matrices(module):
    is_experts = type(module).__name__.endswith("Experts")
    return is_experts or isinstance(module, linear.FastLinear | nn.Linear)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["qwen3.5", "gemma3", "gpt-oss", "deepseek-v3"])
def test_caches_and_snapshots_stay_within_the_budget(name):
    layout = Engine(family(name), words())._runner.layout
    cache_bytes = 2 * layout.num_bytes(256, [128])
    engine, reference = started(family(name), cache_bytes=cache_bytes)
    step, held_bytes = engine.step, []

    def measured_step():
        outputs = step()
        held_bytes.append(sum(each.nbytes for each in tensors_in(engine._runner._caches)))
        return outputs

    engine.step = measured_step
    respond(engine, reference, [random_tokens(120, seed) for seed in range(4)], num_tokens=12)
    assert cache_bytes / 3 < max(held_bytes) <= cache_bytes


def test_a_state_that_is_not_continued_is_noticed_however_little_it_matters(monkeypatch, caplog):
    monkeypatch.setattr(whole_model, "free_bytes", lambda device: 0)
    engine = Engine(tiny("mamba", initializer_range=0.001).bfloat16(), words())
    assert engine.path == "lockstep"
    assert "MambaMixer layers can continue their state only one token at a time" in caplog.text


class Leaking(nn.Module):
    """Rounds all rows of a call if one is large, much as quantized activations share a scale."""

    def __init__(self, layer):
        super().__init__()
        self.weight = layer.weight

    def forward(self, rows):
        is_loud = rows.abs().max() > 40
        return nn.functional.linear(rows.round() if is_loud else rows, self.weight)


def test_a_layer_that_mixes_the_rows_of_a_call_is_not_shared():
    model = tiny("gemma2")
    mlp = model.model.layers[0].mlp
    mlp.up_proj = Leaking(mlp.up_proj)
    engine, reference = started(model)
    assert engine.path == "lockstep"
    assert "do not share this model's Leaking layers" in engine.slow_path
    assert not {mlp, mlp.up_proj} & engine._runner._lockstep.joints.keys()
    respond(engine, reference, [random_tokens(30, 0), random_tokens(3, 1)])


def test_a_window_that_only_the_cache_applies_rules_out_chunks(caplog):
    engine = Engine(tiny("llama", sliding_window=20), words())
    assert engine.path == "whole prompts"
    assert "reads each prompt at once" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("glm4.7-flash", {CacheSize(512 + 64): 47}),
        ("lfm2", {CacheSize(state_values=3 * 2048): 10, CacheSize(2 * 8 * 64): 6}),
        ("gemma4-e", {CacheSize(0, 2 * 256, 512): 12, CacheSize(2 * 512): 3, CacheSize(): 20}),
    ],
)
def test_caches_are_measured_without_weights(name, expected):
    config = families.family_config(name, full_size=True)
    with torch.device("meta"):
        model = getattr(transformers, config.architectures[0])._from_config(
            config, experts_implementation="eager"
        )
    assert Counter(cache_sizes(model)) == expected
