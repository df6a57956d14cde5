"""Stores the step times of a machine and model, so that the next run need not measure them.

A record is used only if a short check takes about as long as it did before. Free memory and links
are never remembered.
"""

from __future__ import annotations

import hashlib
import os
import socket
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import torch

import coterie
from coterie.machine.atomic_file import atomic_write
from coterie.runs.folder.liveness import file_age_s
from coterie.training.learner import ModelLearner
from coterie.transport.control.message_base import (
    Count,
    LayerFields,
    Positive,
    PositiveCount,
    WireMessage,
)

FOLDER_VARIABLE = "COTERIE_MEASUREMENTS"
SUFFIX = ".step-times"
MAX_AGE_S = 7 * 24 * 3600
MAX_CHECK_RATIO = 1.3


class StepTimes(WireMessage):
    """The part of a step profile that takes long to measure."""

    timings: tuple[tuple[PositiveCount, Positive], ...]
    saved_bytes: dict[PositiveCount, Count]  # by batch size
    chain: tuple[LayerFields, ...]
    check_s: Positive


@dataclass(frozen=True)
class StepRecords:
    """The records of one agent of one job, which `scope` describes."""

    folder: Path
    scope: str

    @classmethod
    def of_user(cls, scope: str) -> StepRecords | None:
        """Return the records in the user's cache, or None if they are turned off."""
        if chosen := os.environ.get(FOLDER_VARIABLE):
            is_off = chosen.lower() in ("off", "0", "false", "no")
            return None if is_off else cls(Path(chosen), scope)
        try:
            cache = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
        except RuntimeError:  # A container's user may have no home.
            return None
        return cls(Path(cache, "coterie", "measurements"), scope)

    def path(self, learner: ModelLearner, *conditions: object) -> Path:
        """Return the file for this machine and model, and for any further conditions."""
        machine = socket.gethostname(), torch.get_num_threads(), learner.setup.device
        model = [
            (n, p.shape, p.dtype, p.requires_grad) for n, p in learner.model.named_parameters()
        ]
        work = (
            type(learner.optimizer).__name__,
            learner.task.num_train,
            sum(learner.sample_costs or ()),
        )
        key = self.scope, coterie.__version__, torch.__version__, machine, model, work, conditions
        return self.folder / f"{_digest(repr(key))}{SUFFIX}"


def recall(path: Path, check_s: float) -> StepTimes | None:
    """Return a record, unless it is missing, damaged, old or contradicted by the check."""
    with suppress(OSError, ValueError):
        digest, _, text = path.read_text(encoding="utf-8").partition("\n")
        if digest == _digest(text) and not _is_old(path):
            times = StepTimes.model_validate_json(text)
            if 1 / MAX_CHECK_RATIO < check_s / times.check_s < MAX_CHECK_RATIO:
                return times
    return None


def remember(path: Path, times: StepTimes) -> None:
    """Store a record and delete old ones, if the folder can be written."""
    with suppress(OSError):
        path.parent.mkdir(parents=True, exist_ok=True)
        text = times.model_dump_json()
        with atomic_write(path) as temporary:
            temporary.write_text(f"{_digest(text)}\n{text}", encoding="utf-8")
        for old in filter(_is_old, path.parent.glob(f"*{SUFFIX}")):
            old.unlink()


def _is_old(path: Path) -> bool:
    return abs(file_age_s(path)) > MAX_AGE_S


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:32]
