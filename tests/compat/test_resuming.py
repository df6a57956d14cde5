"""Runs of version 1 resume from their checkpoints, and new events have the old fields."""

from __future__ import annotations

import functools
import json
from pathlib import Path

import pytest
import torch
from safetensors import safe_open

from coterie import Supervised, train
from coterie.config.job import load_job

CLUSTER = """
machines:
  - {name: agent-0, per_sample_ms: 0.4}
  - {name: agent-1, per_sample_ms: 0.8}
links: {default: {mbit_per_s: 1000, latency_ms: 1}}
"""
OF_PROCESSES = {"run", "task", "stopped"}  # events that tell less, or are missing, in simulations


@pytest.fixture(scope="module")
def resumed_runs(shared_desk, copy):
    """A folder in which two runs were resumed at once, on real processes."""
    copy(shared_desk.folder)
    job = "train digits/job.yaml --runs digits/runs --resume --set until.steps=40 --json"
    script = "run --runs loop/runs --agents 1 --resume --json loop/train.py --epochs 4"
    begun = [shared_desk.start(*words.split()) for words in (job, script)]
    ends = [shared_desk.finish(process) for process in begun]
    assert all(end.code == 0 and end.answer["steps"] >= 40 for end in ends), ends
    return shared_desk.folder


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.parametrize(
    ("run", "kinds"),
    [("digits/runs/digits", OF_PROCESSES), ("loop/runs/train", {*OF_PROCESSES, "said"})],
)
def test_a_run_on_agents_resumes(resumed_runs, run, kinds):
    new = events(resumed_runs / run)
    began = max(at for at, event in enumerate(new) if event["kind"] == "run")
    assert new[began]["resumed_from"] == "step 30"
    assert lost_fields(new[:began], new[began:], kinds) == {}


def test_separate_tasks_resume(old, coterie):
    before = events("scripts/runs/scripts")
    words = "--resume --runs scripts/runs --set agents=1 --set until.steps=80 --json"
    end = coterie("train", "scripts/job.yaml", *words.split())
    assert end["steps"] == 3 * 80
    assert load_job("scripts/runs/scripts/job.yaml").task.split == "random"
    new = events("scripts/runs/scripts")[len(before) :]
    assert new[0]["resumed_from"] == "step 180"
    kinds = {"groups", "homes", "learned", "lesson_taken", "lesson_refused", "server"}
    assert lost_fields(before, new, kinds) == {}


def test_a_run_resumes_in_this_process(old, monkeypatch):
    monkeypatch.syspath_prepend("drill")
    from tiny_task import accuracy, model, test_set, train_set

    task = Supervised("drill", model, train_set(), test_set(), metrics={"accuracy": accuracy})
    result = train(
        task,
        functools.partial(torch.optim.SGD, lr=0.05, momentum=0.9),
        128,
        {"steps": 4900},
        scheduler=functools.partial(torch.optim.lr_scheduler.StepLR, step_size=20),
        scheduler_every="epoch",
        agents=1,
        seed=0,
        runs="drill/runs",
        resume="drill/runs/drill",
        checkpoint_every_s=60,
        show=lambda event: None,
    )
    assert (result.exit_code, result.summary["steps"]) == (0, 4900)
    assert result.summary["accuracy"] == pytest.approx(0.8115, abs=0.05)
    old_point, new_point = (result.folder / "checkpoints" / f"step-{n}" for n in (4880, 4900))
    assert state_fields(old_point) - state_fields(new_point) == set()


def test_events_have_the_old_fields(old, coterie):
    """Checked on a simulated run, which writes the same events as a real one."""
    Path("cluster.yaml").write_text(CLUSTER)
    changes = "--set until.steps=100 --set strategy=local-sgd(2) --kill agent-1@0.5"
    coterie("simulate", "digits/job.yaml", "--cluster", "cluster.yaml", *changes.split())
    lost = lost_fields(events("drill/runs/drill"), events("runs/digits"))
    assert lost.keys() <= {*OF_PROCESSES, "window"}  # `window`: of baselines, which take seconds


def lost_fields(before, after, kinds=None):
    """By kind of event: fields that every old one has, and no new one."""
    old, new = {}, {}
    for event in before:
        found = set(fields(event))
        old[event["kind"]] = old.get(event["kind"], found) & found
    for event in after:
        new.setdefault(event["kind"], set()).update(fields(event))
    lost = {kind: old[kind] - new.get(kind, set()) for kind in kinds or old}
    return {kind: names for kind, names in lost.items() if names}


def fields(value, at=""):
    if isinstance(value, dict):
        for key, inner in value.items():
            yield f"{at}.{key}"
            yield from fields(inner, f"{at}.{key}")
    elif isinstance(value, list):
        for inner in value:
            yield from fields(inner, f"{at}[]")


def state_fields(checkpoint):
    """Names of what a member's state file holds, the optimizer's own state left out."""
    file = next(checkpoint.glob("state/*.safetensors"))
    with safe_open(file, "pt") as opened:
        structure = dict(json.loads(opened.metadata()["coterie.structure"])["dict"])
    return {*structure, *(f"private.{key}" for key, _ in structure["private"]["dict"])}


def events(run):
    return [json.loads(line) for line in Path(run, "events.jsonl").read_text().splitlines()]
