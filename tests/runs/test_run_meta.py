"""A run is resumed only from a checkpoint that says what a run needs to know."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from coterie.errors import CheckpointError
from coterie.runs.checkpoints.checkpoint import LoadedCheckpoint
from coterie.runs.folder.run_folder import check_run_meta

GROUP = {"round": 3, "num_steps": 3, "num_epochs": 0, "num_train": 9, "free": {"0": [[3, 9]]}}
SEPARATE = {"round": 3, "steps": {"greek": 3}, "elapsed_s": 1.5}


def check(meta: dict[str, Any], is_separate: bool) -> None:
    check_run_meta(LoadedCheckpoint(Path("runs/x/checkpoints/step-3"), 3, meta, {}), is_separate)


def test_metas_of_both_kinds_of_runs_are_accepted() -> None:
    check({**GROUP, "later": "key"}, is_separate=False)
    check(SEPARATE, is_separate=True)


@pytest.mark.parametrize(
    ("meta", "is_separate", "where"),
    [
        ({}, False, "round"),
        (SEPARATE, False, "num_steps"),
        (GROUP, True, "steps"),
        ({**GROUP, "round": -1}, False, "round"),
        ({**GROUP, "free": {"zero": []}}, False, "free"),
        ({**GROUP, "free": {"0": [[3]]}}, False, "free"),
        ({**GROUP, "num_train": "9"}, False, "num_train"),
    ],
    ids=str,
)
def test_others_are_refused_with_the_key(
    meta: dict[str, Any], is_separate: bool, where: str
) -> None:
    with pytest.raises(CheckpointError, match=rf"step-3 is not .* invalid at {where}.* Resume"):
        check(meta, is_separate)
