"""Every way to start training asks a task's questions once, before the first step."""

import json
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import coterie
from coterie.errors import CoterieError, JobError
from coterie.tasks.learning_check import check_learning
from coterie.tasks.supervised import Supervised

PAIRS = TensorDataset(torch.eye(4), torch.tensor([0, 1, 0, 1]))
SGD = partial(torch.optim.SGD, lr=0.1)
STARTS = {
    "train": lambda task, **options: coterie.train(task, SGD, 2, {"steps": 3}, **options),
    "federate": lambda task, **options: coterie.federate(task, SGD, 1, {"rounds": 2}, 2, **options),
}


def task_that(monkeypatch, answer):
    monkeypatch.setattr(Supervised, "check_learning", answer, raising=False)
    return Supervised("eye", lambda: nn.Linear(4, 2), PAIRS, PAIRS)


@pytest.mark.parametrize("start", STARTS)
def test_a_line_of_the_check_is_shown_once(start, monkeypatch, tmp_path):
    task = task_that(monkeypatch, lambda self, model: ["Missing targets are masked."])
    result = STARTS[start](task, runs=tmp_path, show=lambda event: None)
    assert result.exit_code == 0
    lines = (result.folder / "events.jsonl").read_text().splitlines()
    assert [json.loads(each)["kind"] for each in lines if "are masked." in each] == ["note"]


@pytest.mark.parametrize("start", STARTS)
def test_a_stop_of_the_check_leaves_no_run(start, monkeypatch, tmp_path):
    def refuse(self, model):
        raise JobError("Pass --decide.")

    with pytest.raises(CoterieError, match="Pass --decide"):
        STARTS[start](task_that(monkeypatch, refuse), runs=tmp_path, show=lambda event: None)
    assert not [*tmp_path.glob("*/events.jsonl")]


def test_a_dry_run_builds_a_model_and_keeps_the_random_state(monkeypatch):
    task = task_that(monkeypatch, lambda self, model: [type(model).__name__])
    before = torch.get_rng_state()
    assert check_learning(task) == ["Linear"]
    assert torch.equal(torch.get_rng_state(), before)
