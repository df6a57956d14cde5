"""`coterie run` gives the results of an uninterrupted run after kills and after --resume."""

import json
import os
import subprocess
import sys
from unittest import mock

import pytest
import torch

from tests.support.desk import COTERIE
from tests.support.followed_ranks import Attempt, assert_same_files
from tests.support.warm_start import WARM_RANKS

pytestmark = [pytest.mark.processes, pytest.mark.slow]
KILLS = ["0:3.7", "1:4.4"]  # the rank, the epoch and the batch


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    return Attempt(tmp_path_factory.mktemp("plain") / "cwd", is_followed=False).succeed().cwd


def run(folder, *flags, **options):
    command = [sys.executable, COTERIE, "run", "--agents", "2", *flags]
    command += ["--script-mode", "real-ranks", Attempt.script, json.dumps(options)]
    ended = subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=600)
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout + ended.stderr


def assert_same_results(folder, plain):
    for path in plain.glob("*.pt"):
        torch.testing.assert_close(torch.load(folder / path.name), torch.load(path), rtol=0, atol=0)


def test_a_run_survives_kills_of_rank_0_and_of_another_rank(tmp_path, plain):
    screen = run(tmp_path, kills=KILLS)
    for rank in (0, 1):
        assert f"Rank {rank} on agent-{rank} was killed by signal 9." in screen
    assert "continue from Coterie's checkpoint" in screen
    assert_same_results(tmp_path, plain)


@mock.patch.dict(os.environ, WARM_RANKS)
def test_a_resumed_run_survives_kills_of_its_agents(tmp_path, plain):
    run(tmp_path, "--set", "until.steps=15")
    run(tmp_path, "--resume", "--set", "until.steps=99", kills=KILLS, kills_agent=True, skips=True)
    assert len([*tmp_path.glob("killed *")]) == 2
    assert_same_results(tmp_path, plain)


@mock.patch.dict(os.environ, WARM_RANKS)
def test_a_script_that_cannot_skip_its_steps_repeats_them(tmp_path, plain):
    run(tmp_path, "--set", "until.steps=15")
    screen = run(tmp_path, "--resume", "--set", "until.steps=99", checks_count=True, skips=True)
    assert "repeats 15 steps" in screen
    assert_same_files(tmp_path, plain)
