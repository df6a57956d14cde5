"""Runs and files that users stored, which every later release has to open.

`version_1/` holds five folders: `digits` (two agents, all defaults), `scripts` (three tasks that
share knowledge), `loop` (a script with its own training loop), `drill` (unequal speeds, an agent
that is killed and returns) and `files` (job and cluster files). `version_2/` adds best weights,
input descriptions, policies, a federation and its privacy ledger. `version_3/` adds adapters,
sharded checkpoints, fitted preprocessing and the state of scripts. `version_4/` adds DPO, GRPO and
distillation runs, typed tables and real ranks. `version_5/` adds the pool's queue, a sweep, chained
adapters and Keras. `version_5_queue_2/` adds workspaces, a chain of jobs, forecasts, ratings and an
unfinished batch job. `version_5_modules/` adds timed rounds, combined forecasts, the files of a
base model, and a job with former module paths. `version_5_names/` adds jobs with former recipes,
arguments and classes. The stored runs are never changed. When the format changes, a migration that
was tested on them has to open them.
"""

from __future__ import annotations

import gzip
import json
import shutil
import sys
from pathlib import Path

import pytest
from typer.testing import CliRunner

from coterie.cli import app

VERSION_1 = Path(__file__).parent / "version_1"


@pytest.fixture
def old(tmp_path, monkeypatch):
    """A folder with copies of all that is stored; it is the working directory."""
    monkeypatch.chdir(copy_to(tmp_path))
    monkeypatch.setattr(sys, "path", list(sys.path))  # where a job's modules are is added to it
    yield tmp_path
    sys.modules.pop("tiny_task", None)


@pytest.fixture
def coterie():
    """Calls a command in this process; returns its JSON with `--json`, else what it printed."""
    return call


@pytest.fixture(scope="module")
def copy():
    """Copies all that is stored to a folder."""
    return copy_to


def copy_to(folder):
    shutil.copytree(VERSION_1, folder, dirs_exist_ok=True)
    for packed in folder.rglob("*.gz"):  # a long log
        packed.with_suffix("").write_bytes(gzip.decompress(packed.read_bytes()))
        packed.unlink()
    return folder


def call(*words):
    sys.modules.pop("tiny_task", None)  # each folder has its own
    done = CliRunner().invoke(app, [str(word) for word in words])
    assert done.exit_code == 0, done.output[-2000:]
    return json.loads(done.stdout.splitlines()[-1]) if "--json" in words else done.stdout
