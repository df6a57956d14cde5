"""Gives the model of a new run the weights of its starting point."""

from __future__ import annotations

from pathlib import Path

from safetensors.torch import load_file
from torch import nn

from coterie.config.job import Job
from coterie.errors import CoterieError
from coterie.launch.in_process.single_device import AGENT_NAME, checkpoint_files
from coterie.launch.start.starting_point import StartingPoint
from coterie.runs.checkpoints import checkpoint
from coterie.runs.epoch_record import EpochRecord
from coterie.runs.folder.run_folder import RunRefused
from coterie.tasks.kept_environments import close_environments
from coterie.training.job_setup import setup_from_job
from coterie.training.learner import ModelLearner
from coterie.training.start_weights import load_start_weights


def load_first_weights(job: Job, start: StartingPoint, model: nn.Module) -> None:
    """Load the weights of a starting point into a model that has not trained yet."""
    weights = {n: v for path in start.weights().paths for n, v in load_file(path).items()}
    tasks = (before.task if (before := start.job) else None, job.task)
    old_classes, new_classes = (getattr(task, "classes", None) or () for task in tasks)
    load_start_weights(model, weights, old_classes, new_classes)


def load_into_learner(job: Job, start: StartingPoint, learner: ModelLearner) -> None:
    """Load the weights of a starting point into the model of a new learner."""
    load_first_weights(job, start, learner.model)


def write_first_checkpoint(job: Job, start: StartingPoint, run_folder: Path) -> None:
    """Write the checkpoint of step 0, which brings the weights to every agent as a resume does."""
    try:
        learner = ModelLearner(setup_from_job(job, "cpu"))
        try:
            load_into_learner(job, start, learner)
            record = EpochRecord(job, learner.task.num_train, AGENT_NAME)
            meta = record.checkpoint_meta(learner.layout, learner.order_digest)
            checkpoint.save(run_folder, 0, checkpoint_files(learner, 0), meta)
        finally:
            close_environments(learner.task)
    except CoterieError as error:
        raise RunRefused(str(error)) from None
