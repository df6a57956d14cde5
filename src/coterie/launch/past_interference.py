"""Measures which tasks of one model help or harm one another, on a run's last checkpoint."""

from __future__ import annotations

from pathlib import Path

import torch

from coterie.config.job import Job
from coterie.machine.torch_device import best_device
from coterie.runs import checkpoint
from coterie.tasks.interference import Interference, interference
from coterie.tasks.multitask import MultiTask
from coterie.training.job_setup import setup_from_job
from coterie.training.learner import ModelLearner
from coterie.training.snapshot import Snapshot


def measure_interference(run_folder: Path, job: Job) -> Interference:
    """The effect of a training step of each task on the losses of the others.

    Raises CoterieError if there is no checkpoint, or the job now builds another model.
    """
    snapshot = Snapshot.from_files(checkpoint.load(run_folder).files, member="")
    learner = ModelLearner(setup_from_job(job, best_device()))
    learner.restore(snapshot.weights, snapshot.private)
    assert isinstance(learner.task, MultiTask)
    return interference(learner.task, learner.model, torch.Generator().manual_seed(job.seed))
