"""Fetches the state of all stages after one step, while the next steps run.

Weights and optimizer state change only in an optimizer step. A stage with spare memory therefore
copies them first, and any other stage delays its next optimizer step until they have been read.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from pathlib import Path

from coterie.cluster.workers.concurrency import run_all
from coterie.errors import CheckpointError
from coterie.split.training.calls import RemoteStage
from coterie.split.training.state import save_stage
from coterie.split.training.task import SplitTask
from coterie.training.sharded_state import ShardedState


class Snapshot:
    """One transfer of a pipeline's state. No optimizer may step until `allows_step` is set."""

    def __init__(self, task: SplitTask, stages: Sequence[RemoteStage], is_awaited: bool) -> None:
        self._task = task
        self._stages = stages
        self._is_awaited = is_awaited
        self._unprotected = set(stages)  # whose state an optimizer step would overwrite
        self.allows_step = asyncio.Event()
        self.seconds = 0.0

    async def fetch(self, folder: Path) -> ShardedState:
        """Return the complete state. Raise CheckpointError if the disk fails."""
        began_s = time.perf_counter()
        try:
            state = ShardedState.create(folder)
            await run_all(self._save(stage, n, state) for n, stage in enumerate(self._stages))
            await asyncio.to_thread(self._add_constants, state)
        except CheckpointError:
            await run_all(stage.call("release_state") for stage in self._stages)
            raise
        finally:
            self.seconds = time.perf_counter() - began_s
            self.allows_step.set()
        return state

    async def _save(self, stage: RemoteStage, number: int, state: ShardedState) -> None:
        copies = stage.planned.copies_state and not self._is_awaited
        described = await stage.call("hold_state", {"copies": copies})
        if copies:
            self._protect(stage)
        transfer = await save_stage(stage, described, number, state, is_urgent=not copies)
        is_alone = self._is_awaited and sum(not each.agent.is_local for each in self._stages) == 1
        stage.agent.add_transfer(*transfer, is_alone)
        await stage.call("release_state")
        self._protect(stage)

    def _protect(self, stage: RemoteStage) -> None:
        self._unprotected.discard(stage)
        if not self._unprotected:
            self.allows_step.set()

    def _add_constants(self, state: ShardedState) -> None:
        for name, tensor in self._task.constants():
            state.add_weight(0, name, tensor)
