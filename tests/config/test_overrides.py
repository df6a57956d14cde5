"""Overrides reach into sections that a file writes in their short form."""

from __future__ import annotations

import pytest

from coterie.config.overrides import with_overrides
from coterie.errors import JobError


def test_short_forms_become_long_ones() -> None:
    data = {"agents": 3, "optimizer": "torch.optim:SGD", "best": "f1", "batch": 8}
    overrides = ["agents.speeds=[4, 2, 1]", "optimizer.with.lr=0.1", "best.mode=min"]
    changed = with_overrides(data, overrides)
    assert changed == {
        "agents": {"local": 3, "speeds": [4, 2, 1]},
        "optimizer": {"call": "torch.optim:SGD", "with": {"lr": 0.1}},
        "best": {"metric": "f1", "mode": "min"},
        "batch": 8,
    }
    assert data["agents"] == 3
    with pytest.raises(JobError, match="`batch` is 8, which has no keys"):
        with_overrides(data, ["batch.size=9"])
