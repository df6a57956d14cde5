"""Checks of the stored runs of format versions 3 to 5, some of which need optional libraries."""

import json
import shutil
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from coterie.cli import app

COMPAT = Path(__file__).parents[1] / "compat"


def copy_project(project, folder):
    [stored] = COMPAT.glob(f"version_[345]/{project}")
    shutil.copytree(stored, folder, dirs_exist_ok=True)


def enter_project(project, folder, monkeypatch):
    copy_project(project, folder)
    monkeypatch.chdir(folder)
    monkeypatch.setattr(sys, "path", list(sys.path))


def enter_version(version, folder, monkeypatch):
    shutil.copytree(COMPAT / version, folder, dirs_exist_ok=True)
    monkeypatch.chdir(folder)
    monkeypatch.setattr(sys, "path", list(sys.path))


def check_all_columns(run, inputs):
    _call("predict", f"runs/{run}", inputs, "--out", "again.json")
    stored, new = (json.loads(Path(f"{name}.json").read_text()) for name in (run, "again"))
    for stored_row, new_row in zip(stored, new, strict=True):
        for column, value in stored_row.items():
            if isinstance(value, str):
                assert new_row[column] == value
            else:
                assert new_row[column] == pytest.approx(value, rel=1e-4, abs=1e-6)


def check_predictions(run, inputs, *options):
    _call("predict", f"runs/{run}", inputs, "--out", "again.json", *options)
    stored, new = (json.loads(Path(f"{name}.json").read_text()) for name in (run, "again"))
    for stored_row, new_row in zip(stored, new, strict=True):
        if isinstance(stored_row["output"], str):
            assert new_row["output"].strip() == stored_row["output"].strip()
        else:
            assert new_row["prediction"] == stored_row["prediction"]
            assert new_row["output"] == pytest.approx(stored_row["output"], abs=1e-4)


def check_resuming(run, limit, num_steps):
    # Under load, `auto` may choose local steps, of which an epoch has another number.
    strategy = ["--set", "strategy=all-reduce"] if limit.startswith("until.epochs") else []
    out = _call("train", f"{run}.yaml", "--resume", "--set", limit, *strategy, "--json")
    assert json.loads(out.splitlines()[-1])["steps"] == num_steps
    assert "exactly once" in _call("audit", f"runs/{run}")


def _call(*words):
    done = CliRunner().invoke(app, words)
    assert done.exit_code == 0, done.output[-2000:]
    return done.stdout
