"""Interference between tasks, measured on the checkpoint of a finished run."""

from __future__ import annotations

import functools
import json
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.nn import functional as F
from typer.testing import CliRunner

import coterie
from coterie.cli import app
from coterie.tasks import digits


def learned(runs: Path, trunk: Any) -> None:
    tasks = [
        coterie.Supervised(
            name,
            functools.partial(nn.Linear, in_features=32, out_features=width),
            digits.train_table,
            digits.test_table,
            loss,
        )
        for name, width, loss in (("digit", 10, F.cross_entropy), ("ink", 1, F.mse_loss))
    ]
    both = coterie.MultiTask("both", trunk, tasks)
    until = {"steps": 2}
    coterie.train(both, torch.optim.SGD, 8, until, runs=runs, show=lambda event: None)


def graph(runs: Path, *words: object) -> Any:
    return CliRunner().invoke(app, ["graph", "both", "--runs", str(runs), *map(str, words)])


def test_the_graph_of_one_model_shows_which_tasks_harm_others(tmp_path: Path) -> None:
    learned(tmp_path, functools.partial(digits.trunk, width=8))
    result = graph(tmp_path, "--out", tmp_path / "hurts.json")
    assert result.exit_code == 0, result.output
    assert "a step for ink" in result.stdout
    saved = json.loads((tmp_path / "hurts.json").read_text())
    assert saved["names"] == ["digit", "ink"]
    assert saved["help_MM"][1][1] > 0  # a step for a task lowers its own loss


def test_a_task_without_importable_names_is_refused(tmp_path: Path) -> None:
    learned(tmp_path, lambda: digits.trunk(width=8))
    refused = graph(tmp_path)
    assert (refused.exit_code, refused.stdout) == (2, "")
    assert "This function existed only in the process" in refused.stderr
