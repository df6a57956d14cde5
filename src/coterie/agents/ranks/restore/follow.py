"""Follows the training of the script that runs in this rank."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

from torch.optim.optimizer import register_optimizer_step_post_hook

from coterie.agents.ranks.contract import RankLink, RankProgress, SnapshotSettings
from coterie.runs.limits import PROGRESS_INTERVAL_S


@contextlib.contextmanager
def following_training(link: RankLink, settings: SnapshotSettings) -> Iterator[None]:
    """Report the progress of the script that runs within the block."""
    num_steps, due_s = 0, 0.0

    def report() -> None:
        link.report_progress(RankProgress(num_steps, why_not_restorable="No state is saved."))

    def count(*_: object) -> None:
        nonlocal num_steps, due_s
        num_steps += 1
        if time.monotonic() >= due_s:
            due_s = time.monotonic() + PROGRESS_INTERVAL_S
            report()

    with register_optimizer_step_post_hook(count):
        try:
            yield
        finally:
            report()
