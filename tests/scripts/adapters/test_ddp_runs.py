"""With shared batches, a DDP script gives the result that it has on a real process group."""

import pytest
import torch

from tests.support.unchanged_runs import UnchangedRuns

pytestmark = [pytest.mark.processes, pytest.mark.slow]
EXACT = ("--exact", "--ranks", 2, "--script-mode", "shared-batches")


def plain_run(folder, **options):
    runs = UnchangedRuns(folder, "with_ddp.py", **options)
    runs.run_plain(num_ranks=2)
    return runs


@pytest.mark.parametrize("num_agents", [3, 1])
def test_weights_metrics_and_early_stopping_equal_those_of_two_ranks(tmp_path, num_agents):
    runs = plain_run(tmp_path, patience=2)
    equal_shares = ("--strategy", "all-reduce", "--set", "deterministic=true")
    screen = runs.run_shared(*EXACT, *equal_shares, num_agents=num_agents)
    assert "global batch size of 24" in screen
    assert "the script reduces itself" in screen
    runs.assert_equal("weights", "epoch", "evaluated", "trained")
    assert torch.load(runs.shared / "result.pt")["epoch"] < 7


@pytest.mark.parametrize(
    "options",
    [
        {"reduction": "sum", "max_norm": 99},
        {"new_optimizers": True, "accumulate": 1},
        {"kills": ["1.2", "3.evaluation"]},
        {"kills": ["1.4", "3.0"]},
        {"kills": ["1.1", "7.2"], "accumulate": 1},
    ],
    ids=["summed", "new-optimizers", "killed", "killed-at-edges", "killed-unaccumulated"],
)
def test_variants_give_the_weights_of_two_ranks(tmp_path, options):
    runs = plain_run(tmp_path, **options)
    runs.run_shared(*EXACT)
    assert runs.num_kills == len(options.get("kills", []))
    runs.assert_equal("weights", "epoch", "evaluated")


@pytest.mark.parametrize("snapshots", [False, True])
def test_an_agent_that_has_returned_saves_the_result(tmp_path, snapshots):
    runs = plain_run(tmp_path, kills=["1.2", "7.1"], returns=True, snapshots=snapshots)
    runs.run_shared(*EXACT, num_agents=2, num_restarts=1)
    assert runs.num_kills == 2
    runs.assert_equal("weights", "epoch", "evaluated")


@pytest.mark.parametrize("num_steps", [6, 7])
def test_a_run_resumes(tmp_path, num_steps):
    runs = plain_run(tmp_path)
    runs.run_shared(*EXACT, "--set", f"until.steps={num_steps}")
    runs.run_shared(*EXACT, "--resume", "--set", "until.steps=99", num_agents=2)
    runs.assert_equal("weights", "epoch", "evaluated")


def test_reductions_do_not_block_local_steps(tmp_path):
    runs = plain_run(tmp_path)
    assert "is an estimate" in runs.run_shared("--ranks", 2, "--strategy", "diloco(2)")
    runs.assert_equal("epoch")
