"""`coterie finetune` writes a job that follows its options, trains it, and shows a response."""

from __future__ import annotations

from pathlib import Path
from statistics import fmean

import pytest
from typer.testing import CliRunner

from coterie.cli import app
from coterie.config.job import load_job
from coterie.errors import JobError
from coterie.runs.log.event_log import read
from coterie.runs.time_account import TimeAccount
from coterie.serving.loading.source import Source
from coterie.training.job_setup import setup_from_job
from tests.support.llm.finetuning import base_model as base_model
from tests.support.llm.finetuning import finetune
from tests.support.simulate import simulate
from tests.support.simulated_jobs import world
from tests.support.timed_rounds import of_kind


@pytest.mark.slow
def test_a_base_model_learns_to_respond_and_to_stop():
    summary, screen = finetune("--full", "--lr", "0.02", "--name", "yup", "--agents", "1")
    sample = summary["sample"]
    assert sample["after"] == sample["expected"] == "Yup" != sample["before"]
    assert "39 for training and 2 for validation. The longest has" in screen
    assert " tokens/s" in screen
    before, after = summary["comparison"]["models"].values()
    assert before["test_loss"] > after["test_loss"]
    assert after["test_loss"] == pytest.approx(summary["best"][0]["value"], abs=1e-3)
    assert "2 held-out examples is too small to tell" in screen
    assert "--validation 0 --epochs" in screen
    assert f"coterie chat {Path('runs/yup')}" in screen


@pytest.mark.slow
def test_a_comparison_is_optional_and_fails_only_a_run_that_needs_it(monkeypatch):
    monkeypatch.setattr("coterie.launch.evaluation.probes.probe_result", lambda *_: 1 / 0)
    summary, screen = finetune("--steps=1", "--agents=1")
    assert (summary["steps"], "The comparison has failed" in screen) == (1, True)
    error = finetune("--steps=1", "--agents=1", "--full")[0]["error"]
    assert "may be worse than its starting point" in error
    monkeypatch.setattr("coterie.launch.evaluation.probes.probe_start", lambda *_: 1 / 0)
    summary, screen = finetune("--steps=1", "--agents=1", "--no-compare")
    assert (summary["steps"], "compar" in screen.replace(str(Path.cwd()), "")) == (1, False)


@pytest.mark.slow
@pytest.mark.parametrize("placement", ["--agents=1", "--agents=2", "--agents=1 --stages=1"])
def test_a_harmful_run_stops_early_and_says_so(placement):
    options = "--set", "optimizer.with.maximize=true", "--set", "until.patience=1"
    summary, screen = finetune(*placement.split(), *options)
    assert (summary["epochs"], "no better than the base model" in screen) == (2, True)
    before, _ = summary["comparison"]["models"].values()
    assert summary["baseline"][0]["value"] == pytest.approx(before["test_loss"], abs=1e-3)


@pytest.mark.slow
def test_agents_that_train_all_weights_deliver_no_model_that_is_worse_than_its_base():
    options = "--full --agents=2 --steps=5 --lr=0.02 --set optimizer.with.maximize=true"
    summary, screen = finetune(*options.split())
    assert "no better than the base model" in screen
    with pytest.raises(JobError, match="The base model is better"):
        Source.find(Path(summary["folder"])).weights()


def test_an_adapter_is_compared_without_further_passes_over_the_data(monkeypatch):
    monkeypatch.setattr("coterie.llm.training.loss.mean_loss", lambda *_, **__: 1 / 0)
    summary, _ = finetune("--steps=2", "--agents=1")
    assert summary["comparison"]["models"]["after"] == pytest.approx(summary["metrics"])
    account = TimeAccount(read(Path(summary["folder"], "events.jsonl"))).by_agent()["agent-0"]
    assert all(account[part] for part in ("start", "computing", "evaluation", "comparison"))


def test_agents_divide_the_evaluation_of_an_adapter_and_of_its_start():
    options = "--dry-run --steps=2 --validation=0.3 --strategy=all-reduce --set agents.use_all=true"
    job = load_job(finetune(*options.split())[0]["job"])
    result = simulate(job, setup_from_job(job, "cpu"), world("ab"))
    [scores], [records] = (of_kind(result, kind) for kind in ("scores", "record_scores"))
    assert scores["helpers"]
    trained = result.workers["b"].learner
    for key, model in (("values", trained.model), ("start", trained.task.build())):
        mean = fmean(records[key]["test_loss"], records["weights"]["test_loss"])
        assert mean == pytest.approx(trained.task.score(model)["test_loss"])


@pytest.mark.slow
def test_a_finished_lora_run_continues_with_more_steps():
    first, _ = finetune("--steps", "2", "--agents", "1")
    second, _ = finetune("--steps", "4", "--agents", "1", "--resume")
    assert (first["steps"], second["steps"], second["folder"]) == (2, 4, first["folder"])
    assert second["metrics"]["test_loss"] < first["metrics"]["test_loss"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "until", "num_decay_steps"),
    [
        ("", {"epochs": 10}, 50),
        ("--batch 1", {"epochs": 3}, 117),
        ("--set batch=1 --epochs 2", {"epochs": 2}, 78),
        ("--steps 500", {"steps": 500}, 500),
        ("--steps 500 --epochs 1", {"steps": 500, "epochs": 1}, 5),
        ("--set until.minutes=5", {"minutes": 5}, None),
    ],
)
def test_the_learning_rate_decays_until_the_first_limit(options, until, num_decay_steps):
    job = load_job(finetune("--dry-run", *options.split())[0]["job"])
    assert job.until == until
    assert (job.scheduler and job.scheduler.kwargs["total_iters"]) == num_decay_steps
    assert not Path("runs").exists()


def test_a_file_with_fewer_records_than_the_default_batch_is_accepted():
    Path("faq.csv").write_text("question,answer\nA?,a\nB?,b\nC?,c\n")
    result, _ = finetune("--dry-run", "--validation", "0", arguments="base faq.csv")
    assert load_job(result["job"]).batch == 3


def test_options_reach_the_job_and_an_edited_job_is_kept():
    Path("chats.yaml").write_text("mine")
    options = "--lora 4 --lr 1e-5 --max-length 32 --validation 0.5 --trust-remote-code"
    result, screen = finetune("--dry-run", *options.split())
    job = load_job(result["job"])
    assert (job.task.lora.rank, job.task.max_length, job.task.trust_remote_code) == (4, 32, True)
    assert (job.optimizer.kwargs["lr"], job.task.validation) == (1e-5, 0.5)
    assert "21 for training and 20 for validation" in screen
    assert Path("chats.yaml").read_text() == "mine"


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ("base chats.jsonl --full --lora 4", "cannot be combined"),
        ("base chats.jsonl --max-length 65", "exceeds the model's context"),
        ("base chats.jsonl --lr 0", "positive number"),
        ("base chats.jsonl --validation 10", "fraction below 1"),
        ("base missing.jsonl", "Cannot read missing.jsonl"),
        ("chats.jsonl base", "The model comes first"),
    ],
)
def test_bad_input_is_refused_before_anything_is_written(arguments, problem):
    assert problem in finetune(arguments=arguments)[0]["error"]
    assert sorted(path.name for path in Path().iterdir()) == ["base", "chats.jsonl"]


@pytest.mark.slow
@pytest.mark.parametrize("keys", ["agents: 1", "agents: 2"])
@pytest.mark.parametrize("lora", ["8", "null"])
def test_a_job_file_delivers_no_model_that_is_worse_than_its_base(keys, lora, monkeypatch):
    monkeypatch.setattr("coterie.training.baseline.MAX_COPIED_VALUES", 0)
    Path("own.yaml").write_text(
        "name: own\n"
        f"task: {{kind: language_model, model: base, train: chats.jsonl, lora: {lora}}}\n"
        "optimizer: {call: 'torch.optim:AdamW', with: {lr: 0.02, maximize: true}}\n"
        f"batch: 8\nuntil: {{steps: 10}}\n{keys}\n"
    )
    result = CliRunner().invoke(app, ["train", "own.yaml"])
    assert "no better than the base model" in result.output
    with pytest.raises(JobError, match="The base model is better"):
        Source.find(Path("runs/own")).weights()
