"""The precision follows a measurement, and weights in a slow type get a warning."""

from __future__ import annotations

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import coterie
from coterie.machine.compute import precision
from coterie.scripts.user_loop.api import SingleAgent


def measured(monkeypatch: pytest.MonkeyPatch, relative_time: float) -> None:
    monkeypatch.delenv(precision.PRECISION_VARIABLE)
    monkeypatch.setattr(precision, "relative_time", lambda device, dtype: relative_time)
    monkeypatch.setattr(precision, "MIN_WARNED_VALUES", 4)


def test_the_measurement_runs_without_drawing_random_numbers() -> None:
    state = torch.get_rng_state()
    assert precision.relative_time.__wrapped__(torch.device("cpu"), torch.bfloat16) > 0
    assert torch.equal(state, torch.get_rng_state())


@pytest.mark.parametrize(
    ("relative_time", "dtype", "warns"),
    [(0.3, torch.bfloat16, False), (0.9, torch.float32, False), (25.0, torch.float32, True)],
)
def test_the_choice_follows_the_measurement(
    monkeypatch: pytest.MonkeyPatch, relative_time: float, dtype: torch.dtype, warns: bool
) -> None:
    measured(monkeypatch, relative_time)
    assert precision.fastest_dtype("cpu") == dtype
    assert bool(precision.slow_dtype_warning(nn.Linear(2, 2).bfloat16())) == warns
    assert not precision.slow_dtype_warning(nn.Linear(2, 2))


def test_a_job_is_warned_once(monkeypatch: pytest.MonkeyPatch, tmp_path) -> None:
    measured(monkeypatch, 25.0)
    pairs = TensorDataset(torch.eye(2).bfloat16(), torch.tensor([0, 1]))
    task, events = coterie.Supervised("t", nn.Linear(2, 2).bfloat16(), pairs, pairs), []
    coterie.train(task, torch.optim.SGD, 2, {"epochs": 2}, runs=tmp_path, show=events.append)
    assert sum("weights are bfloat16" in str(event) for event in events) == 1


def test_a_script_is_warned(monkeypatch: pytest.MonkeyPatch, capsys) -> None:
    measured(monkeypatch, 25.0)
    model = nn.Linear(2, 2).half()
    SingleAgent().prepare(model, torch.optim.SGD(model.parameters()), DataLoader([0.5]))
    assert "weights are float16" in capsys.readouterr().err
