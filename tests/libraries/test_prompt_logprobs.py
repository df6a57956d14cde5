"""The log-probabilities of a prompt's tokens equal those of transformers on every path."""

import copy

import pytest
import torch

from coterie.llm.generation import engine as engine_module
from coterie.llm.generation import scheduler, whole_model
from coterie.llm.generation.engine import Engine, EngineOptions
from coterie.llm.generation.request import Request
from tests.support.llm.generation import GREEDY, run_together, tiny, transformers, words
from tests.support.llm.generation_paths import random_tokens
from tests.support.llm.split_generation import Cluster, generate, saved
from tests.support.llm.split_generation import _small as _small

peft = pytest.importorskip("peft")

MAX_SCORED = 7
PROMPTS = [random_tokens(40, 0), (5,), random_tokens(20, 1)]


@pytest.fixture(autouse=True)
def _few_scored(monkeypatch):
    monkeypatch.setattr(scheduler, "MAX_SCORED_TOKENS", MAX_SCORED)
    monkeypatch.setattr(engine_module, "MAX_SCORED_TOKENS", MAX_SCORED)


def scoring(prompt, max_tokens=2):
    return Request(prompt, GREEDY, max_tokens, ignore_eos=True, prompt_logprobs=2)


@torch.no_grad()
def check(reference, prompt, outputs):
    ids = torch.tensor([prompt])
    logits = reference(input_ids=ids, attention_mask=torch.ones_like(ids)).logits
    expected, scores = logits[0, -len(prompt) :].log_softmax(-1), outputs[0].prompt_logprobs
    assert tuple(each.token for each in scores) == prompt[1:]
    for row, each in zip(expected, scores, strict=False):
        found = [each.logprob, *(logprob for _, logprob in each.top)]
        assert found == pytest.approx(
            [row[each.token].item(), *row.topk(2).values.tolist()], abs=1e-3
        )
    assert outputs[0].token == expected[-1].argmax()
    assert not any(each.prompt_logprobs for each in outputs[1:])


def build(path, monkeypatch):
    if path == "packed":
        return tiny()
    if path == "uncached":
        config = peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=3)
        return peft.get_peft_model(tiny(), config).eval()
    if path == "whole prompts":
        choices = whole_model.lockstep_choices
        monkeypatch.setattr(whole_model, "lockstep_choices", lambda part: [*choices(part)][1:])
    return tiny("gemma2", final_logit_softcapping=0.5)


@pytest.mark.parametrize("path", ["packed", "lockstep", "whole prompts", "uncached"])
def test_cached_prompts_are_scored_with_few_logits_at_once(path, monkeypatch):
    model = build(path, monkeypatch)
    reference, engine, num_rows = copy.deepcopy(model), Engine(model, words()), []
    assert engine.path == path
    engine.generate([Request(PROMPTS[0], GREEDY, 1)])
    head = model.get_output_embeddings()
    head.register_forward_hook(lambda _, inputs, output: num_rows.append(output.shape[1]))
    plain, *responses = run_together(engine, [Request((3, 4), GREEDY, 9), *map(scoring, PROMPTS)])
    for prompt, outputs in zip(PROMPTS, responses, strict=True):
        check(reference, prompt, outputs)
    assert not plain[0].prompt_logprobs
    assert max(num_rows) <= MAX_SCORED + 1 + len(PROMPTS)


def test_a_prompt_that_is_preempted_while_it_is_scored_has_each_score_once(monkeypatch):
    model = tiny(max_position_embeddings=512)
    reference, layout = copy.deepcopy(model), Engine(tiny(), words())._runner.layout
    engine = Engine(model, words(), EngineOptions(cache_bytes=layout.num_bytes(256)))
    preempt, progress = scheduler.Scheduler._preempt, []

    def record(self, sequence):
        progress.append(sequence.num_computed)
        preempt(self, sequence)

    monkeypatch.setattr(scheduler.Scheduler, "_preempt", record)
    growing = Request(random_tokens(126, 2), GREEDY, 6, ignore_eos=True)
    check(reference, PROMPTS[0], run_together(engine, [growing, scoring(PROMPTS[0])])[1])
    assert 0 < progress[0] < len(PROMPTS[0])


def test_a_split_model_scores_prompts_across_the_loss_of_a_stage(tmp_path):
    reference = transformers.AutoModelForCausalLM.from_pretrained(saved(tmp_path / "m")).float()
    with Cluster(tmp_path / "m", "abc").running(num_stages=2) as cluster:
        generate(cluster.engine, [Request(PROMPTS[0], GREEDY, 1)])
        victim = cluster.engine.pipelines[0].agents[0].name
        faults = [{(victim, "forward"): "dies"}]

        def lose_a_stage(num_outputs):
            if any(each.scores for each in cluster.engine._responses.values()) and faults:
                cluster.faults |= faults.pop()

        outputs = generate(cluster.engine, [*map(scoring, PROMPTS)], lose_a_stage)
        assert victim not in cluster.workers.agents
    for index, prompt in enumerate(PROMPTS):
        check(reference, prompt, outputs[2 * index : 2 * index + 2])
