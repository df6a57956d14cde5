"""Evaluates finished runs: a policy on new episodes, and the interference between tasks."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import nn

from coterie.config.job import Job, load_run_job
from coterie.config.reinforcement_specs import ReinforcementSpec
from coterie.errors import JobError
from coterie.machine.compute.torch_device import best_device
from coterie.runs.checkpoints import checkpoint
from coterie.serving.loading.load import load_trained
from coterie.serving.loading.source import Source
from coterie.tasks.building.kinds import from_spec
from coterie.tasks.multi_task.interference import Interference, interference
from coterie.tasks.multi_task.task import MultiTask
from coterie.tasks.reinforcement.base import ReinforcementTask
from coterie.training.job_setup import setup_from_job
from coterie.training.learner import ModelLearner
from coterie.training.snapshot import Snapshot

USUAL_SCORES = ("return", "spread", "success", "length")


@dataclass(frozen=True)
class TrainedAgent:
    """A run's best policy, or its newest one if none has been evaluated yet."""

    task: ReinforcementTask
    model: nn.Module
    weights: Path

    @classmethod
    def of(cls, folder: Path, name: str = "", step: str = "best") -> TrainedAgent:
        """Load the policy of a run or of one of its tasks. Raise JobError if it has none."""
        job = load_run_job(folder)
        name, spec = _choose_task(job, name)
        if not isinstance(spec, ReinforcementSpec):
            raise JobError(
                "Only reinforcement learning runs can be evaluated on episodes, and this run is "
                f"of kind {getattr(spec, 'kind', 'script')}. Name labelled data to evaluate it on, "
                "as in: coterie evaluate RUN FILE"
            )
        task = from_spec(name or job.name, spec, job.root)
        assert isinstance(task, ReinforcementTask)
        source = Source(folder, job.name, job, learner=name, task=name)
        model = load_trained(source, step, device="cpu", model=task).module
        return cls(task, model, source.weights(step).path)

    def test(self, num_episodes: int, seed: int) -> Mapping[str, float | None]:
        """Play episodes, and return the mean return, its spread, success rate and length."""
        scores = self.task.play(self.model, num_episodes, seed).scores()
        return {**dict.fromkeys(USUAL_SCORES), **scores}

    def record(self, path: Path, seed: int) -> int:
        """Record one episode as an animated image, and return the number of frames."""
        return self.task.record(self.model, seed, path)


def _choose_task(job: Job, name: str) -> tuple[str, object]:
    """Return the named task or the only one. Its name is "" unless tasks are separate."""
    if not job.has_separate_tasks:
        if name:
            raise JobError("This run has no separate tasks. Remove --task.")
        return "", job.task
    tasks = job.named_tasks
    name = name or (next(iter(tasks)) if len(tasks) == 1 else "")
    if name not in tasks:
        raise JobError(f"--task must be one of {', '.join(tasks)}, but it is {name or 'missing'}.")
    return name, tasks[name]


def measure_interference(run_folder: Path, job: Job) -> Interference:
    """Measure how a training step of each task changes the losses of the others.

    Raises:
        CoterieError: If the run has no checkpoint, or the job now builds a different model.
    """
    snapshot = Snapshot.from_files(checkpoint.load(run_folder).files, member="")
    learner = ModelLearner(setup_from_job(job, best_device()))
    learner.restore(snapshot.weights, snapshot.private)
    assert isinstance(learner.task, MultiTask)
    return interference(learner.task, learner.model, torch.Generator().manual_seed(job.seed))
