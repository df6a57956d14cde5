"""DPO, GRPO and distillation give the weights of a plain loop, on any agents and despite losses."""

from __future__ import annotations

from collections import Counter
from functools import partial

import pytest
import torch
import torch.nn.functional as F
from typer.testing import CliRunner

from coterie.cli import app
from coterie.config.post_training import GrpoSpec
from coterie.errors import CoterieError, JobError
from coterie.launch.split_needs import predict_stage_needs
from coterie.llm.generation.engine import Engine
from coterie.llm.generation.linear import FastLinear
from coterie.llm.generation.request import Output
from coterie.llm.models.model import adapter_weights, initialize_adapter
from coterie.llm.post_training.episodes import Episode
from coterie.llm.post_training.prompts import Prompt
from coterie.llm.training_data.chat_examples import IGNORED
from coterie.runs.folder.requests import send_request
from coterie.runs.log.audit import audit
from coterie.runs.log.event_log import StoredEvents
from coterie.split.post_training.generator import GeneratorService
from coterie.split.post_training.judges import grpo_sample
from coterie.split.post_training.preferences import PreferenceTask
from coterie.tasks.fine_tuning import LanguageModel
from coterie.training.sharded_state import trained_tensors
from tests.support.llm.chats import byte_tokenizer, transformers
from tests.support.llm.post_training import (
    DISTILLATION,
    GRPO,
    LR,
    NUM_STEPS,
    WITH_TOOLS,
    dpo_loss,
    grpo_loss,
    job_of,
    load,
    log_softmax,
    logprobs,
    peft,
    save_model,
    train,
)
from tests.support.llm.post_training import root as root
from tests.support.llm.post_training import threads as threads
from tests.support.llm.split_training import events_of
from tests.support.refusals import refusal


def assert_like_plain_loop(root, result, steps, loss_of, name="base", has_adapter=True):
    """Repeat a run's steps with PEFT, one whole sequence at a time."""
    assert result.exit_code == 0, result.summary
    model, found = load(root / name), trained_tensors(result.folder, NUM_STEPS)
    if has_adapter:
        config = peft.LoraConfig(r=2, lora_alpha=4, target_modules="all-linear")
        initialize_adapter(model := peft.get_peft_model(model, config), 0)
    weights = adapter_weights(model)
    before = {name: each.detach().clone() for name, each in weights.items()}
    optimizer = torch.optim.SGD(weights.values(), LR)
    for number in range(1, NUM_STEPS + 1):
        loss_of(model, steps[number]).backward()
        optimizer.step()
        optimizer.zero_grad()
    assert max((weights[name] - each).abs().max() for name, each in before.items()) > 0.01
    for name, expected in weights.items():
        torch.testing.assert_close(found.read(name), expected.detach(), atol=1e-4, rtol=1e-3)
    audited = audit(StoredEvents(result.folder / "events.jsonl"))
    assert (audited.epochs, audited.is_exact) == ((0, 1), True)


@pytest.mark.slow
@pytest.mark.parametrize(("num_stages", "lora"), [(1, 2), (3, 2), (2, None)])
def test_dpo_trains_like_a_plain_loop_despite_a_loss(root, threads, num_stages, lora):
    threads.faults["step", 2 * num_stages + 1] = threads.add
    result = train(root, {"dpo": {}, "stages": num_stages, "lora": lora})
    loss = dpo_loss(load(root / "base"))
    assert_like_plain_loop(root, result, threads.steps, loss, has_adapter=bool(lora))
    assert result.summary["kills_survived"] == 1
    names = {"test_loss", "preference_accuracy", "margin", "chosen_logprob"}
    assert result.summary["metrics"].keys() == names


@pytest.mark.parametrize("lr", [1.0, pytest.param(1e-9, marks=pytest.mark.slow)])
def test_dpo_warns_if_the_chosen_responses_become_unlikely(root, threads, lr):
    # This loss lowers the probability of every response.
    (root / "harmful.py").write_text("def loss(logprobs_L, **_):\n    return logprobs_L.sum()\n")
    task = {"dpo": {"loss": "harmful:loss"}, "validation": 0, "max_grad_norm": 1.0}
    optimizer = {"call": "torch.optim:SGD", "with": {"lr": lr}}
    result = train(root, task, optimizer=optimizer, until={"steps": 2})
    warnings = " ".join(each["text"] for each in events_of(result, "warning"))
    assert ("chosen responses has fallen" in warnings) == (lr == 1)
    if lr < 1:
        pairs = PreferenceTask(job_of(root, task)).data.records.validation
        expected = torch.cat([logprobs(load(root / "base"), each.chosen[0]) for each in pairs])
        found = result.summary["metrics"]["chosen_logprob"]
        assert found == pytest.approx(expected.mean().item(), abs=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "changes"),
    [
        ("Mistral", {"sliding_window": 5}),
        ("Lfm2", {"layer_types": ["conv", "full_attention", "conv"]}),
    ],
)
def test_dpo_is_exact_with_windows_and_without_packing(root, threads, kind, changes):
    save_model(root / kind, kind=kind, **changes)
    result = train(root, {"dpo": {}, "model": kind, "lora": None})
    assert_like_plain_loop(root, result, threads.steps, dpo_loss(load(root / kind)), kind, False)


def test_a_resumed_dpo_run_of_all_weights_keeps_the_base_model_as_its_reference(root, threads):
    first = train(root, {"dpo": {}, "lora": None}, until={"steps": 1})
    result = train(root, {"dpo": {}, "lora": None}, first.folder)
    loss = dpo_loss(load(root / "base"))
    assert_like_plain_loop(root, result, threads.steps, loss, has_adapter=False)
    with pytest.raises(JobError, match="objective cannot change"):
        train(root, {"lora": None}, first.folder)


def tokens_of(steps):
    return {n: [s.examples[0]["input_ids"].tolist() for s in each] for n, each in steps.items()}


@pytest.mark.slow
def test_exact_grpo_is_the_same_on_one_agent_and_on_several_that_are_lost(root, threads):
    result = train(root, {"grpo": GRPO})
    assert_like_plain_loop(root, result, threads.steps, grpo_loss)
    for sample in threads.steps[1][:4]:
        assert sample.inputs["advantages_L"].abs().max() < 1
    assert abs(sum(each.inputs["advantages_L"][0] for each in threads.steps[1][:4])) < 1e-6
    assert all(each["loss"] is None for each in events_of(result, "progress"))
    assert [each["steps"] for each in events_of(result, "scores")] == [0, NUM_STEPS]
    explained = CliRunner().invoke(app, ["explain", str(result.folder)]).output
    assert "agent-0 learns; agent-0 generates" in explained
    assert "before      reward" in CliRunner().invoke(app, ["logs", str(result.folder)]).output
    predicted = CliRunner().invoke(app, ["predict", str(result.folder), "--use", "max_tokens=3"])
    assert predicted.exit_code == 0, predicted.output

    expected = tokens_of(threads.steps)
    threads.counts.clear()
    faults = [
        ("generator.generate", 2),
        ("generator.generate", 5),
        ("step", 3),
        ("read_weights", 2),
    ]
    threads.faults = dict.fromkeys(faults, threads.add)
    result = train(root, {"grpo": GRPO, "stages": 2}, agents=3, exact=True)
    assert_like_plain_loop(root, result, threads.steps, grpo_loss)
    assert tokens_of(threads.steps) == expected
    assert {each["lag"] for each in events_of(result, "responses")} == {0}


@pytest.mark.slow
@pytest.mark.parametrize("num_stages", [1, 2])
def test_grpo_applies_its_temperature_and_kl_penalty_after_a_resume_too(root, threads, num_stages):
    reference = load(root / "base")

    def loss(model, samples):
        total = 0
        for each in samples:
            own, base = (logprobs(m, each.examples[0], 0.7) for m in (model, reference))
            torch.testing.assert_close(own, each.inputs["sampled_L"], atol=1e-3, rtol=0)
            gaps = base.detach() - own
            terms = 0.3 * (gaps.exp() - gaps - 1) - each.inputs["advantages_L"]
            total += ((own - own.detach()).exp() * terms).sum()
        return total / sum(each.num_labels for each in samples)

    task = {"grpo": GRPO | {"temperature": 0.7, "kl_penalty": 0.3}, "stages": num_stages}
    first = train(root, task, until={"steps": 2}, exact=True)
    result = train(root, task, first.folder, exact=True)
    assert_like_plain_loop(root, result, threads.steps, loss)
    divergences = [each["kl"] for each in events_of(result, "responses")]
    assert divergences[0] < 1e-6 < 1e-3 < divergences[-1]


@pytest.mark.parametrize(("is_cut_off", "weight"), [(True, 0), (False, 2)])
def test_a_skipped_response_is_neither_trained_on_nor_counted(is_cut_off, weight):
    settings = GrpoSpec(rewards=["exact"], skip_cut_off=True, kl_penalty=0.1)
    prompt = Prompt("", (1,), "", {})
    episode = Episode(prompt, 0, [2, 3], [True] * 2, [-1.0] * 2, is_cut_off=is_cut_off)
    sample = grpo_sample(episode, 0.0, settings)
    assert (sample.weight, sample.has_gradient) == (weight, not is_cut_off)


@pytest.mark.slow
def test_a_step_whose_responses_are_all_skipped_is_reported(root, threads):
    settings = {"skip_cut_off": True, "kl_penalty": 0.1, "max_new_tokens": 1}
    result = train(root, {"grpo": GRPO | settings}, until={"steps": 1})
    assert "so none is trained on" in events_of(result, "warning")[0]["text"]
    assert (result.exit_code, threads.counts["loss"]) == (0, 0)


@pytest.mark.slow
def test_the_loss_corrects_for_lag_and_a_stuck_generator_stalls_nobody(root, threads):
    threads.stuck.add(("agent-2", "generator.generate"))
    result = train(root, {"grpo": GRPO | {"max_lag": 2}}, agents=3)
    assert_like_plain_loop(root, result, threads.steps, lambda *a: grpo_loss(*a, is_fresh=False))
    responses = events_of(result, "responses")
    assert max(each["lag"] for each in responses) <= 2
    num_groups = sum((Counter(each["generators"]) for each in responses), Counter())
    assert (num_groups.total(), num_groups["agent-2"]) == (3 * NUM_STEPS, 0)


@pytest.mark.slow
def test_a_queued_job_is_not_told_to_resume_its_frozen_reward(root, threads):
    task, broken = {"grpo": GRPO | {"rewards": ["rewards.py:fragile"]}}, root / "rewards.py.broken"
    broken.touch()
    failed = train(root, task, agents={"local": 1, "in_pool": True})
    broken.unlink()
    assert "Correct the function, and submit the job again." in failed.summary["error"]


@pytest.mark.slow
def test_a_reward_that_raises_stops_the_run_so_that_it_can_be_resumed(root, threads):
    task, broken = {"grpo": GRPO | {"rewards": ["rewards.py:fragile"]}}, root / "rewards.py.broken"
    broken.touch()
    failed = train(root, task)
    assert failed.exit_code == 1
    assert "The reward rewards.py:fragile raised KeyError: 'oops'" in failed.summary["error"]
    assert 'rewards.py", line 10, in fragile' in failed.summary["error"]
    assert "step-2" in failed.summary["error"]
    broken.unlink()
    assert_like_plain_loop(root, train(root, task, failed.folder), threads.steps, grpo_loss)


@pytest.mark.slow
def test_equal_rewards_and_cut_responses_are_reported_before_the_first_step(root, threads):
    task = {"grpo": GRPO | {"rewards": ["rewards.py:same"], "max_new_tokens": 1}}
    result = train(root, task, until={"steps": 2})
    cut, equal = (each["text"] for each in events_of(result, "warning"))
    assert "All responses of step 1 were cut off" in cut
    assert "In step 1, all responses to each prompt had the same reward" in equal
    assert (result.exit_code, threads.counts["loss"]) == (0, 0)


@pytest.mark.slow
@pytest.mark.parametrize("reward", ["falling", "same"])
def test_a_run_that_does_not_improve_the_model_says_so(root, threads, reward):
    task = {"grpo": GRPO | {"rewards": [f"rewards.py:{reward}"]}, "validation": 0.3}
    result = train(root, task, until={"steps": 1})
    warnings = " ".join(each["text"] for each in events_of(result, "warning"))
    assert ("The base model has a better `reward`" in warnings) == (reward == "falling")
    (entry,) = result.summary["baseline"]
    assert "no better than the base model: its `reward`" in entry["warning"]


@pytest.mark.smoke
def test_a_resumed_run_is_still_compared_with_the_base_model(root, threads):
    task = {"grpo": GRPO | {"rewards": ["rewards.py:falling"]}, "validation": 0.3}
    first = train(root, task, until={"steps": 1})
    (entry,) = train(root, task, first.folder, until={"steps": 2}).summary["baseline"]
    assert "no better than the base model: its `reward`" in entry["warning"]


@pytest.mark.slow
def test_a_generator_that_misses_the_adapter_stops_the_run(root, threads, monkeypatch):
    read = FastLinear.read_adapter
    monkeypatch.setattr(FastLinear, "read_adapter", lambda own: hasattr(own, "_up_RO") or read(own))
    optimizer = {"call": "torch.optim:SGD", "with": {"lr": 50.0}}
    result = train(root, {"grpo": GRPO}, optimizer=optimizer)
    assert "generator and the learner differ" in result.summary["error"]


@pytest.mark.slow
def test_an_interrupt_ends_the_wait_for_responses(root, threads):
    def show(event):
        if event["kind"] == "responses" and event["steps"] == 2:
            threads.stuck.add(("agent-0", "generator.generate"))
        if event["kind"] == "run":
            stop = partial(send_request, root / event["folder"], "stop")
            threads.faults["generator.complete", 3] = lambda name: stop()

    result = train(root, {"grpo": GRPO}, show=show)
    assert (result.exit_code, result.summary["steps"]) == (130, 2)


@pytest.mark.slow
@pytest.mark.parametrize(("divergence", "teacher_stages"), [("forward", 1), ("reverse", 2)])
def test_distillation_minimises_the_divergence_despite_a_loss(
    root, threads, divergence, teacher_stages
):
    teacher = load(root / "teacher")

    def loss(model, samples):
        pairs = [[log_softmax(m, s.examples[0])[0] for m in (model, teacher)] for s in samples]
        own, other = (torch.cat(each) for each in zip(*pairs, strict=True))
        first, second = (other.detach(), own) if divergence == "forward" else (own, other.detach())
        return F.kl_div(second, first, log_target=True, reduction="batchmean")

    threads.faults["teach.score", 3] = threads.add
    settings = DISTILLATION | {"divergence": divergence, "teacher_stages": teacher_stages}
    result = train(root, {"distillation": settings}, agents=2)
    assert_like_plain_loop(root, result, threads.steps, loss)
    assert threads.counts["teach.load"] > teacher_stages


@pytest.mark.smoke
def test_a_quantised_teacher_scores_nearly_like_the_exact_one(root, threads):
    tasks = ({"distillation": DISTILLATION | {"teacher_bits": bits}} for bits in (None, 8))
    runs = [train(root, each, until={"steps": 1}) for each in tasks]
    exact, rounded = (events_of(run, "scores")[0]["metrics"]["test_loss"] for run in runs)
    assert rounded != exact
    assert rounded == pytest.approx(exact, rel=0.05)


def test_a_teacher_with_another_vocabulary_is_refused(root, threads):
    save_model(root / "other")
    tokenizer = transformers.AutoTokenizer.from_pretrained(root / "base")
    tokenizer.add_tokens(["<new>"])
    tokenizer.save_pretrained(root / "other")
    with pytest.raises(CoterieError, match=r"another vocabulary.*'<new>'"):
        train(root, {"model": "other", "distillation": DISTILLATION})


@pytest.mark.slow
def test_only_the_models_own_tokens_are_trained_between_tool_calls(root, threads, monkeypatch):
    save_model(root / "agent", WITH_TOOLS)
    tokenizer = byte_tokenizer(WITH_TOOLS)
    call = '<tool_call>{"name": "double", "arguments": {"number": 21}}</tool_call><end>'

    def scripted(service, groups, number):
        def text(request):
            has_result = "<start>tool" in tokenizer.decode(request.prompt)
            return "42<end>" if has_result or request.sampling.seed % 2 else call

        encoded = (tokenizer(text(each))["input_ids"] for group in groups for each in group)
        return [[Output(token, "", logprob=-6.0) for token in tokens] for tokens in encoded]

    monkeypatch.setattr(GeneratorService, "_run", scripted)
    settings = {"rewards": ["rewards.py:turns"], "tools": ["rewards.py:double"]}
    result = train(root, {"model": "agent", "grpo": settings}, until={"steps": 1})
    assert result.exit_code == 0, result.summary
    best = max(threads.steps[1], key=lambda each: each.inputs["advantages_L"][0]).examples[0]
    text = tokenizer.decode(best["input_ids"])
    assert '"description": "Double a number."' in text
    assert text.endswith(f"{call}\n<start>tool\n42<end><end>\n<start>assistant\n42<end>")
    assert tokenizer.decode(best["labels"][best["labels"] != IGNORED]) == f"{call}42<end>"
    end = tokenizer.convert_tokens_to_ids("<end>")
    assert (best["input_ids"] == end).sum() == 4  # The marker in the result stays text.
    with pytest.raises(CoterieError, match="does not support tools"):
        train(root, {"grpo": settings})


@pytest.mark.slow
def test_a_generator_computes_a_shared_prompt_once(root, threads, monkeypatch):
    sizes, step = [], Engine._adapter_of

    def counted(engine, chunk):
        sizes.append((chunk.id, chunk.start, len(chunk.tokens)))
        return step(engine, chunk)

    monkeypatch.setattr(Engine, "_adapter_of", counted)
    train(root, {"grpo": GRPO}, until={"steps": 1})
    # There are three prompts in the step, and one in each of two evaluations.
    assert sum(size > 1 for _, _, size in {*sizes}) == 3 + 2


@pytest.mark.slow
def test_the_users_own_loss_replaces_the_built_in_one(root, threads):
    (root / "own_objective.py").write_text(
        "def loss(logprobs_L, sampled_L, advantages_L, settings, factor):\n"
        "    return -factor * logprobs_L.sum()\n"
    )
    own = {"call": "own_objective:loss", "with": {"factor": 0.5}}
    result = train(root, {"grpo": GRPO | {"loss": own, "rewards": ["rewards.py:same"]}})

    def loss(model, samples):
        return -0.5 * torch.cat([logprobs(model, each.examples[0]) for each in samples]).mean()

    assert_like_plain_loop(root, result, threads.steps, loss)


@pytest.mark.slow
def test_the_command_recognises_pairs_and_writes_each_section(root, monkeypatch):
    monkeypatch.chdir(root)

    def dry_run(*arguments):
        result = CliRunner().invoke(app, ["finetune", "base", *arguments, "--dry-run"])
        return result.output

    assert "Objective: DPO. Pairs: 6 for training and 1 for" in dry_run("pairs.jsonl")
    assert "Objective" not in dry_run(
        "pairs.jsonl", "--columns=response=chosen", "--ignore=rejected"
    )
    assert "Objective: GRPO with 8" in dry_run("prompts.jsonl", "--reward", "regex:a+")
    assert "distillation from teacher" in dry_run("prompts.jsonl", "--teacher", "teacher")
    assert "needs the right answer" in dry_run("prompts.jsonl", "--reward", "number")
    assert "names no function" in dry_run("prompts.jsonl", "--reward", "numbers")
    assert "Add --reward or --teacher" in dry_run("prompts.jsonl", "--group-size", "2")
    assert "applies only to GRPO" in dry_run("pairs.jsonl", "--kl-penalty=0")
    assert "temperature" in dry_run("prompts.jsonl", "--reward=regex:a+", "--temperature=0")
    with pytest.raises(JobError, match=refusal("online/deploy")):
        predict_stage_needs(job_of(root, {"grpo": GRPO}), 1)
    with pytest.raises(JobError, match=refusal("post-training/commands")):
        LanguageModel("run", job_of(root, {"dpo": {}}).task, str(root))
