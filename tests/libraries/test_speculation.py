"""Speculative decoding changes the number of passes, but never a response."""

import copy
import json
from dataclasses import replace
from urllib.request import Request as HttpRequest
from urllib.request import urlopen

import pytest
import torch

import coterie
from coterie.errors import JobError
from coterie.launch.inference.serve_settings import ServeSettings
from coterie.llm.generation.engine import Engine, EngineOptions
from coterie.llm.generation.request import Draft, Request, Sampling
from coterie.llm.generation.speculation.draft_model import DraftModel
from coterie.llm.generation.speculation.speculator import Speculator
from coterie.serving.http.app import ServingApp
from tests.libraries.random_responses import byte_level_tokenizer
from tests.support.http_server import serving
from tests.support.llm import adapters, constraints
from tests.support.llm.generation import run_together, tiny, words
from tests.support.llm.generation_paths import EXPERTS, JAMBA, family
from tests.support.llm.speculation import (
    PENALTIES,
    PLAIN,
    REPEATING,
    REQUESTS,
    check_conversations,
    check_same,
    draft_from,
)
from tests.support.llm.speculation import _free_drafts as _free_drafts
from tests.support.llm.split_generation import Cluster, generate, in_turn, saved
from tests.support.llm.split_generation import _small as _small

SHORT = {"max_position_embeddings": 150}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "changes"),
    [
        ("llama", {}),
        ("gemma3_text", {}),
        ("gemma2", {"sliding_window": 100}),
        ("bloom", {}),
        ("qwen3_moe", {}),
        ("gpt_oss", {"sliding_window": 100, **EXPERTS}),
    ],
)
def test_responses_and_their_cached_prefixes_stay_the_same(monkeypatch, kind, changes):
    check_conversations(monkeypatch, tiny(kind, **changes))


@pytest.mark.slow
@pytest.mark.parametrize(("name", "can_rewind"), [("deepseek-v3", True), ("qwen3.5", False)])
def test_current_families_stay_the_same(monkeypatch, name, can_rewind):
    check_conversations(monkeypatch, family(name), can_rewind)


@pytest.mark.parametrize(
    ("kind", "changes"),
    [("jamba", {**JAMBA, "num_experts_per_tok": 1}), ("llama", {"sliding_window": 20})],
)
def test_a_cache_that_cannot_rewind_gets_no_drafts(kind, changes):
    outputs = Engine(tiny(kind, **changes), words()).stream(replace(REPEATING, max_tokens=12))
    assert not any(output.num_drafted_tokens for output in outputs)


def test_stop_strings_end_tokens_and_preemption(monkeypatch):
    plain = Engine(tiny("gpt2", **SHORT), words(), PLAIN)
    requests = [Request((3, n), Sampling(3, seed=n), stop=("w9",)) for n in range(8)] + REQUESTS
    draft_from(monkeypatch, requests, expected := run_together(plain, requests))
    options = EngineOptions(cache_bytes=plain._runner.layout.num_bytes(256))
    found = run_together(Engine(tiny("gpt2", **SHORT), words(), options), requests)
    check_same(found, expected)
    assert any(outputs[-1].was_drafted for outputs in found)


def test_a_rejected_token_that_is_not_finite_does_no_harm(monkeypatch):
    expected = run_together(Engine(tiny(), words(), PLAIN), [REPEATING])
    engine = Engine(tiny(), words())
    engine.module.get_input_embeddings().weight.data[31] = torch.nan
    draft_from(monkeypatch, [REPEATING], expected, wrong=[31])
    check_same(run_together(engine, [REPEATING]), expected)


def test_a_grammar_holds_in_whole_and_split_models(monkeypatch, tmp_path):
    tokenizer = byte_level_tokenizer()
    requests, model = constraints.requests_for(tokenizer), constraints.padded_model(tokenizer)
    for each in (model, tokenizer):
        each.save_pretrained(tmp_path)
    expected = run_together(Engine(copy.deepcopy(model), tokenizer, PLAIN), requests)
    draft_from(monkeypatch, requests, expected, range(model.config.vocab_size))
    assert all(check_same(run_together(Engine(model, tokenizer), requests), expected))
    with Cluster(tmp_path, "ab").running(num_stages=2) as cluster:
        assert all(check_same([generate(cluster.engine, requests)], expected))


def test_several_adapters_verify_their_drafts_in_one_pass(monkeypatch, tmp_path):
    engine = adapters.together(adapters.save_all(tmp_path)).engine
    requests = [replace(REQUESTS[2], adapter=name, max_tokens=20) for name in adapters.NAMES]
    engine._speculator.is_enabled = False
    draft_from(monkeypatch, requests, expected := run_together(engine, requests))
    engine._speculator.is_enabled = True
    assert all(check_same(run_together(engine, requests), expected))


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind",
    ["gpt2", "gemma3_text", "bloom"],
)
def test_a_split_model_survives_preemption_and_the_loss_of_a_stage(monkeypatch, tmp_path, kind):
    expected = run_together(Engine(tiny(kind, **SHORT), words(), PLAIN), REQUESTS)
    draft_from(monkeypatch, REQUESTS, expected)
    with Cluster(saved(tmp_path, kind, **SHORT), "abc").running(num_stages=3) as cluster:
        (pipeline,) = cluster.engine.pipelines
        pipeline.batch_tokens = 256
        pipeline.budgets = tuple(layout.budget(256, 2) for layout, _ in pipeline.budgets)
        fault = {(cluster.keeper.plan.stages[-1].agent, "forward"): "dies"}
        on_step = in_turn((lambda num: num >= 130, lambda: cluster.faults.update(fault)))
        assert all(check_same([generate(cluster.engine, REQUESTS, on_step)], expected))
        assert len(cluster.keeper.plan.stages) == 2


def test_a_draft_that_continues_another_needs_no_call_for_its_embeddings(tmp_path):
    expected = run_together(Engine(tiny("gpt2"), words(), PLAIN), [REPEATING])
    with Cluster(saved(tmp_path, "gpt2"), "ab").running(num_stages=2) as cluster:
        check_same([generate(cluster.engine, [REPEATING])], expected)
    assert [command for _, command in cluster.calls].count("embed") == 2
    assert cluster.calls.count(("a", "forward")) < 20


def test_the_text_of_another_request_is_never_drafted():
    engine = Engine(tiny(), words())
    different = Sampling(0, frequency_penalty=2, presence_penalty=2, repetition_penalty=100)
    for _ in range(2):
        outputs = [*engine.stream(Request((3,), different, 16, ignore_eos=True))]
        assert len({3, *(output.token for output in outputs)}) == 17
        assert not any(output.num_drafted_tokens for output in outputs)


@pytest.mark.slow
@pytest.mark.usefixtures("_free_drafts")
@pytest.mark.parametrize("kind", ["gemma3_text", "bloom"])
def test_a_draft_model_draws_the_same_random_numbers_and_recovers_from_rejections(
    monkeypatch, kind
):
    expected = run_together(Engine(tiny(kind, **SHORT), words(), PLAIN), REQUESTS)
    engine = Engine(tiny(kind, **SHORT), words(), EngineOptions(draft=DraftModel(tiny(kind))))
    # Drafts are cut short, so the draft model has always computed too many.
    monkeypatch.setattr(Speculator, "_from_model", lambda _, key, tokens: Draft(tokens[:2]))
    num_accepted, num_drafted = check_same(run_together(engine, REQUESTS), expected)
    assert num_accepted == num_drafted > 80


@pytest.mark.slow
@pytest.mark.usefixtures("_free_drafts")
@pytest.mark.parametrize("vocab_size", [24, 40])
def test_a_draft_model_may_have_other_limits_or_fail(monkeypatch, caplog, vocab_size):
    draft = DraftModel(tiny("gpt2", vocab_size=vocab_size, max_position_embeddings=20))
    requests = [replace(REQUESTS[2], sampling=replace(PENALTIES, logit_bias=((30, 2),)))]
    expected = run_together(Engine(tiny(), words(), PLAIN), requests)
    engine = Engine(tiny(), words(), EngineOptions(draft=draft))
    assert check_same(run_together(engine, requests), expected)[1]
    assert "draft model failed" not in caplog.text
    monkeypatch.setattr(draft._runner, "run", lambda batch: 1 / 0)
    check_same(run_together(engine, requests), expected)
    assert caplog.text.count("draft model failed") == 1


@pytest.mark.filterwarnings("ignore:.*cut off")
def test_generate_takes_a_draft_model_and_refuses_an_unfit_one(tmp_path):
    model, other = saved(tmp_path / "model"), saved(tmp_path / "other")
    expected = coterie.generate(model, "w2", max_tokens=20, speculation=False)
    assert coterie.generate(model, "w2", max_tokens=20, draft=other) == expected
    byte_level_tokenizer().save_pretrained(other)
    for options, problem in [
        ({"draft": other}, "another vocabulary"),
        ({"draft": other, "stages": 2}, "another vocabulary"),
        ({"draft": saved(tmp_path / "mamba", "mamba")}, "cannot drop rejected tokens"),
        ({"draft": model, "speculation": False}, "needs speculation"),
    ]:
        with pytest.raises(JobError, match=problem):
            coterie.generate(model, "w2", **options)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("speculation", [True, False])
def test_a_server_counts_drafted_and_accepted_tokens(tmp_path, speculation):
    options = ServeSettings(speculation=speculation)
    app = ServingApp(options.open_models([str(saved(tmp_path))]), options.limits)
    body = json.dumps({"prompt": [5], "max_tokens": 40, "logit_bias": {"5": 100}}).encode()
    with serving(app.model) as (port, _):
        url, headers = f"http://127.0.0.1:{port}", {"Content-Type": "application/json"}
        urlopen(HttpRequest(f"{url}/v1/completions", body, headers)).close()
        with urlopen(f"{url}/metrics") as page:
            lines = page.read().decode().splitlines()
    names = ("coterie_drafted_tokens_total", "coterie_accepted_tokens_total")
    drafted, accepted = (float(line.split()[-1]) for line in lines if line.startswith(names))
    assert drafted == accepted > 20 if speculation else drafted == accepted == 0
