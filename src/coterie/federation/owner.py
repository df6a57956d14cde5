"""The owner's side of the model: evaluation, personal parameters and FLTrust's trusted update."""

from __future__ import annotations

import functools
from typing import Any

from torch import Tensor

from coterie.config.job import Job
from coterie.config.named_code import THIS_PROCESS
from coterie.config.user_code import digests, read_sources
from coterie.errors import TrainingError
from coterie.federation.aggregation import Aggregation, FederationState
from coterie.federation.local_training import LocalTrainer, MakeOptimizer
from coterie.federation.schedule import MakeScheduler, Schedule
from coterie.federation.terms import Target, Terms
from coterie.serving.inputs.raw_tables import transform_of, transformed
from coterie.tasks.base import NamedTask
from coterie.tasks.building.kinds import validate_task
from coterie.tasks.building.references import instantiate
from coterie.tasks.datasets.data_signature import describe_data
from coterie.tasks.datasets.samples import MapStyle
from coterie.training.record_privacy import batch_dependence_warning


def on_data(task: NamedTask, train: MapStyle, test: MapStyle | None = None) -> NamedTask:
    """Return a task with the same model, loss and metrics, but other samples."""
    kind: Any = type(task)
    data = {"train": train, "test": train if test is None else test}
    other: NamedTask = kind(task.name, **{**task.args, **data})
    return other


class OwnerAgent:
    """The job's task on the owner's data. No decision relies on a metric from a guest."""

    def __init__(
        self,
        job: Job,
        task: NamedTask,
        optimizer: MakeOptimizer | None = None,
        trusted: MapStyle | None = None,
        scheduler: MakeScheduler | None = None,
    ) -> None:
        self.job = job
        self.task = task
        self.trainer = LocalTrainer(job, task, optimizer)
        self.settings = self.trainer.settings
        self.layout = self.trainer.values.layout
        self.personal = self.trainer.first_personal
        if scheduler is None and job.scheduler is not None:
            scheduler = functools.partial(instantiate, job.scheduler, job.root)
        schedule = Schedule(self.trainer.new_optimizer(), scheduler) if scheduler else None
        self.aggregation = Aggregation(
            self.settings, self.layout, job.batch, self._trusted_update, schedule
        )
        self._set_rates(1)  # an unsuitable schedule fails before the run starts
        self.first_values_N = self.trainer.values.read()
        if trusted is None and self.settings.trusted is not None:
            trusted = instantiate(self.settings.trusted, job.root)
        trusted = transformed(trusted, transform_of(job, task))
        self._last_trusted: tuple[int, Tensor] | None = None
        self._trusted = task if trusted is None else validate_task(on_data(task, trusted))

    @property
    def has_train_data(self) -> bool:
        """Whether the job names training data. If not, the test data stand in for them."""
        train, test = (getattr(self.job.task, role) for role in ("train", "test"))
        return bool(train != test or getattr(train, "call", "").startswith(THIS_PROCESS))

    def terms(self) -> Terms:
        """Return the terms that are offered to guests."""
        terms = Terms.of(self.job)
        use = getattr(self.job.task, "use", None)
        names = {k: tuple(v) for k in ("columns", "classes") if (v := getattr(use, k, None))}
        data = self.task.fetch([0]).data
        target = None
        is_pair = isinstance(data, tuple | list) and len(data) == 2
        if self.task.kind == "supervised" and is_pair and isinstance(data[1], Tensor):
            target = Target(is_integer=not data[1].is_floating_point(), shape=data[1].shape[1:])
        known = {
            "code": digests(read_sources(terms.job_at(self.job.root))),
            "signature": describe_data(self.task).model_copy(update=names),
            "target": target,
            "layout": self.layout.digest,
            "num_values": self.layout.size,
            "frozen": self.trainer.frozen,
        }
        return terms.model_copy(update=known)

    def warnings(self) -> list[str]:
        """Return warnings about the privacy settings, based on checks of the owner's data."""
        if self.job.privacy is None or not self.job.privacy.protects_records:
            return []
        text = batch_dependence_warning(self.task, self.trainer.model, self.job.batch)
        return [text] if text else []

    def follow(self, state: FederationState) -> None:
        """Train the owner's personal parameters, so that the run's model is complete."""
        if self.personal:
            self._load(state)
            self._set_rates(state.round)
            gradients = self.trainer.gradients(self.task, state.round)
            self.trainer.fit_personal(state.values_N, gradients)
            self.personal = self.trainer.values.read_personal()

    def score(self, state: FederationState) -> dict[str, float]:
        """Evaluate the model on the owner's test data."""
        self._load(state)
        return self.task.score(self.trainer.model)

    def weights(self, state: FederationState) -> dict[str, Tensor]:
        """Return the `state_dict` of the complete model."""
        self._load(state)
        return self.trainer.weights()

    def _set_rates(self, round_number: int) -> None:
        if (schedule := self.aggregation.schedule) is not None:
            self.trainer.set_rates(schedule.rates(round_number))

    def _load(self, state: FederationState) -> None:
        self.trainer.values.load(state.values_N)
        self.trainer.values.load_personal(self.personal)

    def _trusted_update(self, state: FederationState) -> Tensor:
        if self._last_trusted is not None and self._last_trusted[0] == state.round:
            return self._last_trusted[1]
        self._load(state)
        self._set_rates(state.round + 1)
        gradients = self.trainer.gradients(self._trusted, state.round)
        update_N, loss = self.trainer.train(state.values_N, gradients)
        if not update_N.isfinite().all():
            raise TrainingError(
                "Training on `federation.trusted` gave an update that is not finite (the loss is "
                f"{loss}). Lower the learning rate, or look for broken samples."
            )
        self._last_trusted = state.round, update_N
        return update_N
