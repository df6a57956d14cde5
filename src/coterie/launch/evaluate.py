"""Tests the agent of a run on fresh episodes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import safetensors.torch
import torch
from torch import nn

from coterie.config.job import Job, load_job
from coterie.config.reinforcement_specs import ReinforcementSpec
from coterie.config.task_specs import SeparateSpec
from coterie.errors import JobError
from coterie.machine.torch_device import best_device
from coterie.runs import checkpoint
from coterie.runs.best_weights import best_file
from coterie.runs.find_run import EVENTS_FILE
from coterie.tasks.interference import Interference, interference
from coterie.tasks.kinds import from_spec
from coterie.tasks.multitask import MultiTask
from coterie.tasks.reinforcement.base import ReinforcementTask
from coterie.training.job_setup import setup_from_job
from coterie.training.learner import ModelLearner
from coterie.training.snapshot import MODEL_FILE, Snapshot

USUAL_SCORES = ("return", "spread", "success", "length")


@dataclass(frozen=True)
class TrainedAgent:
    """The best networks of a run, or the newest ones if none were tested yet."""

    task: ReinforcementTask
    model: nn.Module
    weights: Path

    @classmethod
    def of(cls, folder: Path, name: str = "") -> TrainedAgent:
        """The agent of a run's folder, or of one of its tasks; JobError for other kinds of runs."""
        job = load_job(folder / "job.yaml")
        name, spec = _choose_task(job, name)
        if not isinstance(spec, ReinforcementSpec):
            raise JobError(
                f"expected a run of kind reinforcement, found {getattr(spec, 'kind', 'a script')}; "
                f"its scores are in {folder / EVENTS_FILE}"
            )
        task = from_spec(name or job.name, spec.as_stored(), job.root)
        assert isinstance(task, ReinforcementTask)
        weights = folder / best_file(name)
        if weights.is_file():
            state = safetensors.torch.load_file(weights)
        else:
            weights = checkpoint.newest_checkpoint(folder) or folder
            file = f"{name}/{MODEL_FILE}" if name else MODEL_FILE
            state = safetensors.torch.load(checkpoint.load(folder).files[file])
        model = task.build()
        model.load_state_dict(state)
        return cls(task, model, weights)

    def test(self, num_episodes: int, seed: int) -> Mapping[str, float | None]:
        """Mean return, its spread, the part of successes if known, and the mean length."""
        scores = self.task.play(self.model, num_episodes, seed).scores()
        return {**dict.fromkeys(USUAL_SCORES), **scores}

    def record(self, path: Path, seed: int) -> int:
        """Write the first of these episodes as an animated image; the number of its images."""
        return self.task.record(self.model, seed, path)


def _choose_task(job: Job, name: str) -> tuple[str, object]:
    """The task of this name, or the only one; its name is empty unless tasks are separate."""
    if not isinstance(job.task, SeparateSpec):
        if name:
            raise JobError("expected a run of separate tasks, found another; leave --task out")
        return "", job.task
    tasks = job.task.tasks
    name = name or (next(iter(tasks)) if len(tasks) == 1 else "")
    if name not in tasks:
        raise JobError(f"expected --task with one of {', '.join(tasks)}, found {name or 'none'}")
    return name, tasks[name]


def measure_interference(run_folder: Path, job: Job) -> Interference:
    """The effect of a training step of each task on the losses of the others.

    Raises CoterieError if there is no checkpoint, or the job now builds another model.
    """
    snapshot = Snapshot.from_files(checkpoint.load(run_folder).files, member="")
    learner = ModelLearner(setup_from_job(job, best_device()))
    learner.restore(snapshot.weights, snapshot.private)
    assert isinstance(learner.task, MultiTask)
    return interference(learner.task, learner.model, torch.Generator().manual_seed(job.seed))
