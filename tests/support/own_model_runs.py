"""Trains the models of `tests/split/own_models.py`, whole or split."""

from __future__ import annotations

from pathlib import Path

import pytest
import torch

import coterie
from coterie.config.job import parse_job
from coterie.launch.start.choose_trainer import launch
from coterie.runs.log.event_log import StoredEvents

TAGGER = {
    "model": "own_models:Tagger",
    "train": "own_models:tagged",
    "test": "own_models:tagged",
    "metrics": {"confidence": "own_models:confidence"},
}
POINTS = {
    "model": "own_models:perceptron",
    "train": "own_models:points",
    "test": "own_models:points",
}


def job_of(task, **keys):
    values = {
        "name": "run",
        "task": task,
        "optimizer": {"call": "torch.optim:SGD", "with": {"lr": 0.1, "momentum": 0.9}},
        "batch": 5,
        "seed": 3,
        "until": {"epochs": 2},
        "agents": task.get("stages", 1),
        "root": str(Path(__file__).parents[1] / "split"),
    }
    return parse_job(values | keys)


def train(folder, task, resume=None, **keys):
    result = launch(job_of(task, **keys), folder, resume, lambda event: None)
    assert result.exit_code == 0, result.summary
    return result


def assert_same(found, expected):
    torch.testing.assert_close(*(coterie.load(r.folder).state_dict() for r in (found, expected)))
    assert found.summary["metrics"] == pytest.approx(expected.summary["metrics"], rel=1e-4)


def events_of(result, kind):
    return [e for e in StoredEvents(result.folder / "events.jsonl") if e["kind"] == kind]
