"""Fits the learning-rate decay that Coterie wrote into a job to the limit of a resumed run."""

from __future__ import annotations

import math
from pathlib import Path

from coterie.config.job import Job
from coterie.runs.changed_settings import job_of
from coterie.runs.checkpoints.manifest import read_meta
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.log.event_log import FREQUENT_KINDS, StoredEvents

LINEAR_LR = "torch.optim.lr_scheduler:LinearLR"
LENGTH = "total_iters"


def with_stretched_schedule(job: Job, checkpoint_folder: Path) -> Job:
    """Let a linear decay that ended with the earlier limit end with the new one.

    A length that the run has never had is the user's own choice, and stays.
    """
    meta = read_meta(checkpoint_folder)[1]
    before = job_of(meta)
    num_train = meta.get("num_train")
    if not (before and job.scheduler and isinstance(num_train, int)):
        return job
    length = _length(before)
    num_steps = _num_steps(job, num_train)
    is_fitted = length == _num_steps(before, num_train) and math.isfinite(num_steps)
    if not (is_fitted and _length(job) in (length, *_earlier_lengths(checkpoint_folder))):
        return job
    kwargs = {**job.scheduler.kwargs, LENGTH: int(num_steps)}
    return job.model_copy(update={"scheduler": job.scheduler.model_copy(update={"kwargs": kwargs})})


def _length(job: Job) -> object:
    scheduler = job.scheduler
    if scheduler and (scheduler.call, scheduler.every) == (LINEAR_LR, "step"):
        return scheduler.kwargs.get(LENGTH) if scheduler.kwargs.get("start_factor") == 1 else None
    return None


def _num_steps(job: Job, num_train: int) -> float:
    in_epochs = job.until.get("epochs", math.inf) * math.ceil(num_train / job.batch)
    num_steps = min(in_epochs, job.until.get("steps", math.inf))
    return math.ceil(num_steps) if math.isfinite(num_steps) else num_steps


def _earlier_lengths(checkpoint_folder: Path) -> list[object]:
    log = checkpoint_folder.absolute().parents[1] / EVENTS_FILE
    events = StoredEvents(log, FREQUENT_KINDS) if log.is_file() else ()
    changes = (event["settings"] for event in events if event["kind"] == "changed")
    return [each[key][0] for each in changes if (key := f"scheduler.with.{LENGTH}") in each]
