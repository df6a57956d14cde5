"""Checks what a restarted script has loaded before it trains on."""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from coterie.scripts.ranks.contract import SnapshotSettings
from coterie.scripts.ranks.restore.capture import is_dense, sampled_digest
from coterie.scripts.ranks.restore.earlier_files import EarlierFiles
from coterie.scripts.ranks.restore.loops import outermost_index
from coterie.scripts.ranks.restore.observe import Training
from coterie.scripts.ranks.restore.origin import Loaded, check_agreement
from coterie.scripts.ranks.restore.peers import exchange

PATIENCE_S = 60.0  # A rank that only generates data never takes a step.


class Restart:
    """One rank of an attempt that follows a failure or a resume."""

    def __init__(self, settings: SnapshotSettings, kept_folder: Path, training: Training) -> None:
        self.files = EarlierFiles(settings, kept_folder)
        self.is_starting = True
        self.origin = ""  # differs between attempts that have loaded different checkpoints
        self._outdated = {os.path.abspath(each): each for each in settings.outdated_files}
        self._restore_from = settings.restore_from
        self._training = training

    def before_first_step(self, optimizer: Optimizer, is_model_shared: bool) -> None:
        """Let a script train from what it has loaded itself.

        Raises:
            OwnCheckpointFailed: If the ranks have loaded different states.
        """
        own = Loaded(self.files.newest_read(), outermost_index(), _count_steps(optimizer))
        if is_model_shared:
            own = replace(own, weights=self._training.weights_digest())
        for path in (own_reads := self.files.newest_reads()):
            if path in self._outdated:
                own = replace(own, outdated_file=self._outdated[path])
            elif not own.current_file:
                own = replace(own, current_file=os.path.basename(path))
        report = vars(own), own_reads
        found = (
            exchange("coterie/loaded", report, PATIENCE_S) if dist.is_initialized() else {0: report}
        )
        check_agreement(
            {rank: Loaded(**each[0]) for rank, each in found.items()}, self._restore_from
        )
        reads = {path: at_s for _, paths in found.values() for path, at_s in paths.items()}
        self.files.begin_training(reads)
        self.is_starting = False
        if reads:
            state = own.loop_index, own.optimizer_steps, own.weights or _sample_weights(optimizer)
            self.origin = hashlib.sha256(repr(state).encode()).hexdigest()[:16]


def _count_steps(optimizer: Optimizer) -> float | None:
    """Return the steps in an optimizer's state. One that has a state but no counter has 1."""
    if not any(group["params"] for group in optimizer.param_groups):
        return None
    with suppress(Exception):  # Optimizers of other libraries may keep anything there.
        steps = (float(each.get("step", 1)) for each in optimizer.state.values() if each)
        return max(steps, default=0.0)
    return None


def _sample_weights(optimizer: Optimizer) -> list[str]:
    tensors: list[Tensor] = [each for group in optimizer.param_groups for each in group["params"]]
    shards = (getattr(each, "to_local", each.detach)() for each in tensors[-8:])
    return [sampled_digest(each) for each in shards if is_dense(each)]
