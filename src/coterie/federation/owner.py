"""The owner's side of the model: evaluation, personal parameters and FLTrust's trusted update."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from coterie.config.federation import NO_DATA
from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.named_code import THIS_PROCESS
from coterie.config.table_spec import TableSpec
from coterie.config.use_spec import UseSpec
from coterie.config.user_code import digests, read_sources
from coterie.data.tables.csv_table import CsvTable
from coterie.errors import JobError, TrainingError
from coterie.federation.aggregation import Aggregation, FederationState
from coterie.federation.chats import FederatedChats
from coterie.federation.frozen_weights import differing, fingerprints
from coterie.federation.local_training import LocalTrainer, MakeOptimizer
from coterie.federation.noise_forecast import guest_noise_warning
from coterie.federation.schedule import MakeScheduler, Schedule
from coterie.federation.split_history import SplitHistory
from coterie.federation.terms import Target, Terms, sent_scores
from coterie.runs.signature import InputTensor, Signature
from coterie.serving.inputs.raw_tables import federated_task, transform_of, transformed
from coterie.tasks.base import NamedTask
from coterie.tasks.building.kinds import from_spec_on, validate_task
from coterie.tasks.building.references import instantiate
from coterie.tasks.building.table_task import read_dataset
from coterie.tasks.datasets.data_signature import INPUT, describe_data, pin_model
from coterie.tasks.datasets.samples import MapStyle
from coterie.tasks.learning_check import check_learning
from coterie.tasks.unstored_weights import check_resumed
from coterie.training.record_privacy import batch_dependence_warning


def on_data(task: NamedTask, train: MapStyle, test: MapStyle | None = None) -> NamedTask:
    """Return a task with the same model, loss and metrics, but other samples."""
    kind: Any = type(task)
    data = {"train": train, "test": train if test is None else test}
    other: NamedTask = kind(task.name, **{**task.args, **data})
    return other


def owner_task(job: Job, history: SplitHistory | None = None) -> NamedTask:
    """Build a job's task. If the owner has no data, one blank sample stands in for them."""
    spec = job.task
    assert spec is not None
    if isinstance(spec, LanguageModelSpec):
        return FederatedChats.of_owner(job, history or SplitHistory())
    if _names_data(job):
        return federated_task(job)
    if isinstance(spec, TableSpec):
        row = [""] * len(spec.inputs) + [spec.classes[0] if spec.classes else "0"]
        table = CsvTable((*spec.column_names, spec.label), [tuple(row)], [1])
        blank = read_dataset(Path(), spec, read=lambda: table)
    else:
        labels = [torch.zeros(1).long()] if _use(job).classes else []
        blank = TensorDataset(torch.zeros(1, 1), *labels)
    return from_spec_on(job.name, spec, job.root, blank, blank)


def _names_data(job: Job) -> bool:
    train = getattr(job.task, "train", "")
    return getattr(train, "call", train) not in ("", NO_DATA)


def _use(job: Job) -> UseSpec:
    return getattr(job.task, "use", None) or UseSpec()


class OwnerAgent:
    """Holds the server's copy of the model, and evaluates it on the owner's test data."""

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
        # A blank sample may stand in for the owner's data. Guests check their own.
        self.check_lines = check_learning(task, self.trainer.model) if _names_data(job) else []
        is_pinned = isinstance(job.task, LanguageModelSpec)
        self.pins = {} if is_pinned else pin_model(task, self.trainer.model)
        self._base_warnings: list[str] = []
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

    def start_from(self, load: Callable[[nn.Module], None]) -> None:
        """Begin with the weights that `load` gives to the model."""
        trainer = self.trainer
        load(trainer.model)
        found = fingerprints(trainer.model, ())
        if names := differing(trainer.frozen, {name: found[name] for name in trainer.frozen}):
            raise JobError(
                "Guests build the frozen weights and buffers themselves, but these differ in the "
                f"run of --from: {names}. Load them where the model is built."
            )
        self.first_values_N = trainer.values.read()
        self.personal = trainer.values.read_personal()

    @property
    def has_train_data(self) -> bool:
        """Whether the job names training data. If not, the test data stand in for them."""
        train, test = (getattr(self.job.task, role, None) for role in ("train", "test"))
        is_unnamed = getattr(train, "call", "").startswith(THIS_PROCESS)
        return _names_data(self.job) and (train != test or is_unnamed)

    def signature(self) -> Signature:
        """Return the model's signature, which only the job can declare if there are no data."""
        if _names_data(self.job) or isinstance(self.job.task, TableSpec | LanguageModelSpec):
            return describe_data(self.task)
        use = _use(self.job)
        shape = use.shape or ([len(use.columns)] if use.columns and not use.transform else [])
        declared = InputTensor(name=INPUT, datatype="FP32", shape=tuple(shape))
        return Signature(inputs=(declared,) if shape else ())

    def terms(self) -> Terms:
        """Return the terms that are offered to guests."""
        terms = Terms.of(self.job)
        names = {k: tuple(v) for k in ("columns", "classes") if (v := getattr(_use(self.job), k))}
        data: Any = self.task.fetch([0]).data if self.task.kind == "supervised" else None
        target = None
        is_pair = isinstance(data, tuple | list) and len(data) == 2
        if is_pair and isinstance(data[1], Tensor):
            target = Target(is_integer=not data[1].is_floating_point(), shape=data[1].shape[1:])
        known = {
            "code": digests(read_sources(terms.job_at(self.job.root))),
            "signature": self.signature().model_copy(update=names),
            "target": target,
            "layout": self.layout.digest,
            "num_values": self.layout.size,
            "frozen": self.trainer.frozen,
        }
        return terms.model_copy(update=known)

    def check_base_model(self, pins: Any) -> None:
        """Compare what the user's code has loaded with the pins of a checkpoint, if it has any."""
        model = self.trainer.model

        def compute() -> None:
            with self._holding(self.trainer.weights()):  # A forward pass may change buffers.
                self.task.loss(model, self.task.fetch([0, 0]))

        if pins and self.pins:
            self._base_warnings = check_resumed(model, pins, self.pins, compute)

    def warnings(self) -> list[str]:
        """Return warnings about the base model and privacy, before any budget is spent."""
        job = self.job
        texts = [
            *self._base_warnings,
            guest_noise_warning(job, self.layout.size),
        ]
        if self.settings.scored_by == "guests" and not sent_scores(job):
            texts.append(
                "Guests send no scores under these terms, so this run is not evaluated. Give the "
                "owner test data, or use `privacy.unit: record`, which allows noisy scores."
            )
        can_compare = _names_data(job) and not isinstance(self.task, FederatedChats)
        if job.privacy and job.privacy.protects_records and can_compare:
            texts.append(batch_dependence_warning(self.task, self.trainer.model, job.batch))
        return [*filter(None, texts)]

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

    def values_of(self, weights: Mapping[str, Tensor]) -> Tensor:
        """Return the shared values in a `state_dict`."""
        with self._holding(weights):
            return self.trainer.values.read()

    def score_of(self, weights: Mapping[str, Tensor]) -> dict[str, float]:
        """Evaluate a `state_dict` on the owner's test data."""
        with self._holding(weights):
            return self.task.score(self.trainer.model)

    @contextmanager
    def _holding(self, weights: Mapping[str, Tensor]) -> Iterator[None]:
        before = self.trainer.weights()
        self.trainer.model.load_state_dict(weights)
        try:
            yield
        finally:
            self.trainer.model.load_state_dict(before)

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
