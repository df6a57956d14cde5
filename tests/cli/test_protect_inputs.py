"""No command replaces one of its inputs with its output."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file
from typer.testing import CliRunner

from coterie.cli import app

STORED_RUN = next((Path(__file__).parents[1] / "compat/version_1/digits/runs").iterdir())
MODULE = """
import json, torch

def net():
    return torch.nn.Linear(2, 2)

def rows():
    return torch.utils.data.TensorDataset(torch.eye(2), torch.arange(2))

def scale(row):
    with open("scale.json") as file:
        return row * json.load(file)
"""
JOB = """
name: a
task: {model: "protected:net", train: "protected:rows", test: "protected:rows"}
optimizer: torch.optim:SGD
batch: 2
until: {steps: 1}
"""
MODEL = "net.safetensors --model protected:net"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    Path("protected.py").write_text(MODULE)
    Path("scale.json").write_text("2")
    Path("rows.csv").write_text("1,2\n")
    Path("images").mkdir()
    Path("images/a.png").write_bytes(b"pixels")
    Path("job").mkdir()
    Path("job/job.yaml").write_text(JOB)
    Path("job/config.yaml").write_text(JOB)
    Path("job/protected.py").write_text(MODULE)
    save_file(torch.nn.Linear(2, 2).state_dict(), "net.safetensors")
    shutil.copytree(STORED_RUN, "runs/old")
    os.link("rows.csv", "hard.csv")
    links = {"soft": "rows.csv", "image": "images/a.png", "weights": "net.safetensors"}
    for name, target in {**links, "job": "runs/old/job.yaml"}.items():
        Path(f"{name}.csv").symlink_to(target)
    yield
    sys.modules.pop("protected", None)


def contents():
    files = (path for path in Path().rglob("*") if "__pycache__" not in path.parts)
    return {path: path.read_bytes() for path in files if path.is_file()}


@pytest.mark.parametrize(
    "command",
    [
        f"predict {MODEL} rows.csv --out rows.csv",
        f"predict {MODEL} rows.csv --out images/../rows.csv",
        f"predict {MODEL} rows.csv --out missing/../rows.csv",
        f"predict {MODEL} rows.csv --out hard.csv",
        f"predict {MODEL} rows.csv --out soft.csv",
        f"predict {MODEL} soft.csv --out rows.csv",
        f"predict {MODEL} images --out image.csv",
        f"predict {MODEL} rows.csv --out weights.csv",
        f"predict {MODEL} rows.csv --use content=numbers --use transform=protected:scale "
        "--out scale.json",
        "predict old rows.csv --out runs/old/events.jsonl",
        f"export {MODEL} --to safetensors",
        f"export {MODEL} --to torch-export --out weights.csv",
        "deploy slurm job/job.yaml --out job --force --memory 1Gi",
        "deploy kubernetes job/config.yaml --out job --force --memory 1Gi --code files",
        "plot old --out job.csv",
        "graph old --out runs/old/events.jsonl",
    ],
)
def test_an_input_is_not_overwritten(command):
    before = contents()
    done = CliRunner().invoke(app, command.split())
    assert done.exit_code == 2
    assert "would overwrite the input" in done.stderr
    assert contents() == before


def test_an_earlier_output_is_replaced():
    for command in (f"predict {MODEL} rows.csv", "plot old"):
        Path("runs/old/out.csv").write_text("earlier")
        done = CliRunner().invoke(app, [*command.split(), "--out", "runs/old/out.csv"])
        assert done.exit_code == 0, done.output
        assert "earlier" not in Path("runs/old/out.csv").read_text()
