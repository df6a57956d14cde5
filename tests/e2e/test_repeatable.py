"""Two runs of real processes with `deterministic: true` end with the same bytes."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

pytestmark = [pytest.mark.processes, pytest.mark.slow]

WET = """
from torch import nn


def net():
    return nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.2), nn.ReLU(), nn.Linear(16, 4))
"""


@pytest.mark.parametrize("strategy", ["diloco-int8(4)"])
def test_the_same_job_twice_leaves_the_same_bytes(desk: Any, strategy: str) -> None:
    """Both run at once, so that neither has the machine to itself."""
    (desk.folder / "wet.py").write_text(WET)
    task = {"model": "wet:net", "train": "shop:from_disk", "test": "shop:samples"}
    keys = {"task": task, "deterministic": True, "agents": 2, "until": {"steps": 60}}
    jobs = [desk.job(name, name=name, strategy=strategy, **keys) for name in ("one", "two")]
    runs = [desk.start("train", job, "--json", "--runs", desk.runs) for job in jobs]
    weights = []
    for finished in map(desk.finish, runs):
        assert finished.code == 0, finished.err
        weights.append(Path(finished.answer["checkpoint"], "model.safetensors").read_bytes())
    assert weights[0] == weights[1]
    assert len({e["seq"] for e in desk.events("one") if e["kind"] == "decision"}) == 1
