"""`coterie evaluate` and the closing comparison agree with what a run has measured itself."""

from __future__ import annotations

import json
import math
import shlex
from pathlib import Path

import pytest
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.config.job import dump_job
from coterie.launch.evaluation.closing import Closing
from coterie.llm.generation.request import Output
from coterie.runs.checkpoints.best_weights import BEST_FILE, SCORING_FILE, read_score
from coterie.serving.models.language_model import LanguageModel
from tests.support.llm.chats import write
from tests.support.llm.post_training import (
    DISTILLATION,
    GRPO,
    LR,
    WITH_TOOLS,
    job_of,
    save_model,
    train,
)
from tests.support.llm.post_training import root as root
from tests.support.llm.post_training import threads as threads

CHATS = [{"prompt": f"{n}?", "completion": "ab" * (1 + n % 3)} for n in range(40)]
SYSTEM = {"default_system_prompt": "Be brief."}
TASKS = {
    "grpo": {"grpo": GRPO | {"rewards": ["rewards.py:share", "regex:.."]}},
    "dpo": {"dpo": {}},
    "distillation": {"distillation": DISTILLATION},
    "sft": {"train": "chats.jsonl", "bits": 32, "evaluate_start": True},
}


@pytest.fixture(autouse=True)
def folder(root, monkeypatch):
    monkeypatch.chdir(root)
    write(root, *CHATS)


def evaluate(*words):
    done = CliRunner().invoke(app, ["evaluate", *map(str, words), "--json"])
    assert isinstance(done.exception, SystemExit | None), done.exception
    return json.loads(done.stdout)


@pytest.mark.slow
@pytest.mark.parametrize("objective", TASKS)
def test_a_run_is_measured_by_its_own_objective(root, threads, objective):
    data = {"dpo": "pairs.jsonl", "sft": "chats.jsonl"}.get(objective, "prompts.jsonl")
    task = TASKS[objective] | {"validation": data, "template_options": SYSTEM}
    # Commands refuse weights that a high rate has made worse than their base model.
    rate = 0.01 if objective == "distillation" else LR
    optimizer = {"call": "torch.optim:SGD", "with": {"lr": rate}}
    run = train(root, task, until={"steps": 2}, optimizer=optimizer).folder
    report = evaluate("base", run, data)
    before, after = report["models"].values()
    own = read_score(run / BEST_FILE).metrics
    assert {name: after[name] for name in own} == pytest.approx(own, abs=1e-4)
    assert before != after
    closing = Closing.logged(run)
    for model, logged in zip((before, after), closing.comparison.models.values(), strict=True):
        assert logged.means() == pytest.approx({n: model[n] for n in logged.values}, abs=1e-4)
    if objective == "dpo":
        assert before["test_loss"] == pytest.approx(math.log(2))
        assert "perplexity" in evaluate(run, "chats.jsonl")
    if objective == "grpo":
        assert "perplexity" in evaluate(run, "chats.jsonl", "--loss")
        (run / SCORING_FILE).write_text(json.dumps({"since_s": math.inf}))
        assert Closing.logged(run) is None


@pytest.mark.slow
def test_any_model_gets_rewards_and_its_responses_are_saved():
    options = "--reward=rewards.py:share", "--max-new-tokens=3", "--out=out.jsonl"
    report = evaluate("base", "teacher", "prompts.jsonl", *options)
    rows = [*map(json.loads, Path("out.jsonl").read_text().splitlines())]
    assert [(row["prompt"], row["model"]) for row in rows[:2]] == [
        ("0?", "base"),
        ("0?", "teacher"),
    ]
    difference = sum(row["reward"] for row in rows[1::2]) - sum(row["reward"] for row in rows[::2])
    [pair] = report["differences"]
    assert pair["metrics"]["reward"]["value"] == pytest.approx(difference / 7)
    assert max(row["response_tokens"] for row in rows) == 3


@pytest.mark.slow
def test_a_later_stage_is_compared_with_the_one_before_it(threads):
    def stage(model, data, name, *more):
        options = f"--name={name}", "--steps=1", "--agents=1", f"--validation={data}", "--lr=0.02"
        done = CliRunner().invoke(app, ["finetune", model, data, *options, *more, "--json"])
        return json.loads(done.stdout)["comparison"]["models"]

    first = stage("base", "chats.jsonl", "first")
    assert stage("first", "chats.jsonl", "again")["before"] == pytest.approx(first["after"])
    second = stage("first", "pairs.jsonl", "second")
    models = evaluate("first", "second", "pairs.jsonl")["models"]
    assert models["first"]["test_loss"] == pytest.approx(math.log(2), abs=1e-5)
    assert models["second"] == pytest.approx(second["after"], abs=1e-4)


@pytest.mark.slow
def test_a_job_file_ends_with_the_comparison_or_its_command(root, threads):
    def run(task, *options):
        Path("job.yaml").write_text(dump_job(job_of(root, task, until={"steps": 1})))
        done = CliRunner().invoke(app, ["train", "job.yaml", *options])
        assert done.exit_code == 0, done.output
        return done.stdout

    models = json.loads(run(TASKS["dpo"], "--json"))["comparison"]["models"]
    assert models["before"]["test_loss"] == pytest.approx(math.log(2), abs=1e-5)
    shown = run(TASKS["sft"] | {"validation": "chats.jsonl", "evaluate_start": False})
    words = shlex.split(shown.partition("coterie evaluate ")[2].splitlines()[0])
    assert len(evaluate(*words)["models"]) == 2


@pytest.mark.slow
def test_the_advice_for_a_reward_without_a_file_can_be_followed(threads, capsys):
    options = {"name": "own", "steps": 1, "agents": 1, "max_new_tokens": 2, "group_size": 2}
    coterie.finetune("base", "prompts.jsonl", reward=lambda prompts: [1] * len(prompts), **options)
    advice = "coterie train" in capsys.readouterr().out, evaluate("own", "prompts.jsonl")["error"]
    assert (advice[0], "--reward" in advice[1]) == (False, True)
    assert evaluate("own", "prompts.jsonl", "--reward=regex:.*")["reward"] == 1


@pytest.mark.slow
def test_a_model_may_call_tools(root, monkeypatch):
    save_model(root / "agent", WITH_TOOLS)
    call = '<tool_call>{"name": "double", "arguments": {"number": 21}}</tool_call><end>'

    def scripted(model, requests):
        texts = (model.tokenizer.decode(each.prompt) for each in requests)
        turns = ("Done<end>" if "42" in text else call for text in texts)
        return [[Output(n, "") for n in model.tokenizer(turn)["input_ids"]] for turn in turns]

    monkeypatch.setattr(LanguageModel, "run_requests", scripted)
    options = "--reward=rewards.py:turns", "--tool=rewards.py:double"
    assert evaluate("agent", "prompts.jsonl", *options)["reward"] == 3


@pytest.mark.slow
def test_losses_on_different_tokens_are_not_compared(root):
    save_model(root / "plain", template=None)
    assert "same tokens" in evaluate("base", "plain", "chats.jsonl")["error"]


@pytest.mark.parametrize(
    ("words", "problem"),
    [
        ("base teacher", "Name a file of records"),
        ("base base chats.jsonl", "named twice"),
        ("base chats.jsonl --out=a.jsonl", "a loss needs none"),
        ("base chats.jsonl --reward=exact --out=chats.jsonl", "overwrite the input"),
        ("base chats.jsonl --reward=exact --out=a.csv", "Name a .jsonl file"),
        ("base chats.jsonl --max-new-tokens=3", "Add --reward"),
        ("base chats.jsonl --reward=exact --loss", "cannot be combined"),
        ("base --reward=exact", "only if a labelled file"),
    ],
)
def test_options_without_an_effect_are_refused(words, problem):
    assert problem in evaluate(*words.split())["error"]
