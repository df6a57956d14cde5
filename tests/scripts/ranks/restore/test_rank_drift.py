"""Ranks on unlike machines are kept together while they differ only by rounding."""

import pytest
import torch

from tests.support.followed_ranks import Attempt, write_script

pytestmark = [pytest.mark.processes, pytest.mark.slow]

LOOP = """
from coterie.scripts.ranks.restore import drift
drift.pause_after_s = lambda cost_s: 0.0
drift.describe_platform = lambda device: str(rank * {are_unlike})
if {is_deterministic}:
    torch.are_deterministic_algorithms_enabled = lambda: True
for epoch in range(3):
    for batch in loader:
        train(batch)
    if rank and not epoch:
        net.weight.data.mul_({factor})
"""
DEFAULTS = {"are_unlike": 1, "is_deterministic": 0, "factor": 1 + 5e-5}


@pytest.mark.parametrize(
    ("settings", "is_realigned", "warning"),
    [
        ({}, True, ""),
        ({"factor": 1.001, "are_unlike": 0}, False, ""),
        ({"is_deterministic": 1}, False, "can drift apart by rounding"),
    ],
)
def test_only_rounding_is_undone(tmp_path, settings, is_realigned, warning):
    script = write_script(tmp_path, LOOP.format(**DEFAULTS | settings))
    attempt = Attempt(tmp_path / "run", script, every_s=0.0).succeed()
    weights = [torch.load(attempt.cwd / f"result-{rank}.pt")["weight"] for rank in (0, 1)]
    assert torch.equal(*weights) == is_realigned
    assert [warning in each for each in {*attempt.reports("warning")}] == [True] * bool(warning)


def test_a_larger_difference_between_unlike_machines_stops_the_run(tmp_path):
    script = write_script(tmp_path, LOOP.format(**DEFAULTS | {"factor": 1.001}))
    attempt = Attempt(tmp_path / "run", script, every_s=0.0).run()
    assert "the weights of rank 1 differ from those of rank 0" in attempt.reports("error")[0]
    assert attempt.reports("snapshot")[-1]["step"] <= 6
