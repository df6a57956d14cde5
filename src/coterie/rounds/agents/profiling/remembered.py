"""Stores the step times of a machine and model, so that the next run need not measure them.

A record is used only if a short check takes about as long as it did before. Free memory and links
are never remembered.
"""

from __future__ import annotations

import socket
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import torch

import coterie
from coterie.cluster.transport.control.message_base import (
    Count,
    LayerFields,
    Positive,
    PositiveCount,
    WireMessage,
)
from coterie.machine.files.records import digest, read_record, records_folder, write_record
from coterie.training.learner import ModelLearner

SUFFIX = ".step-times"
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
        folder = records_folder()
        return None if folder is None else cls(folder, scope)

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
        return self.folder / f"{digest(repr(key))}{SUFFIX}"


def recall(path: Path, check_s: float) -> StepTimes | None:
    """Return a record, unless it is missing, damaged, old or contradicted by the check."""
    with suppress(ValueError):
        times = StepTimes.model_validate_json(read_record(path))
        if 1 / MAX_CHECK_RATIO < check_s / times.check_s < MAX_CHECK_RATIO:
            return times
    return None


def remember(path: Path, times: StepTimes) -> None:
    """Store a record and delete old ones, if the folder can be written."""
    write_record(path, times.model_dump_json())
