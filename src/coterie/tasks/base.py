"""The interfaces of tasks, and the base class of the built-in tasks that train on datasets."""

from __future__ import annotations

import abc
import dataclasses
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Sized
from typing import Any, ClassVar, Protocol, runtime_checkable

import torch
from torch import Tensor, nn

from coterie.tasks.mixed_precision import MixedPrecision
from coterie.types import Batch

MAX_COSTS = 1_000_000  # The costs of more samples would not fit into one message.

Weights = Mapping[str, Tensor]


@runtime_checkable
class Task(Protocol):
    """A model together with its loss and its evaluation.

    >>> from coterie.tasks.supervised import Supervised
    >>> pairs = [(torch.ones(2), torch.tensor(0)), (torch.zeros(2), torch.tensor(1))]
    >>> isinstance(Supervised("two", nn.Linear(2, 2), pairs, pairs), Task)
    True
    """

    @property
    def name(self) -> str:
        """The name of the task in events and metrics."""

    def build(self) -> nn.Module:
        """Create a new model on the CPU, in training mode."""

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Compute the loss. It must be a batch mean, because agents are weighted by samples."""

    def score(self, model: nn.Module) -> dict[str, float]:
        """Evaluate the model and return its metrics. Higher is better, except for `test_loss`."""


@runtime_checkable
class IndexedTask(Task, Protocol):
    """A task with indexed samples, so that each one is used exactly once per epoch.

    >>> from coterie.tasks.supervised import Supervised
    >>> pairs = [(torch.ones(2), torch.tensor(0)), (torch.zeros(2), torch.tensor(1))]
    >>> isinstance(Supervised("two", nn.Linear(2, 2), pairs, pairs), IndexedTask)
    True
    """

    @property
    def num_train(self) -> int:
        """The number of training samples."""

    def fetch(self, indices: Sequence[int]) -> Batch:
        """Collate the training samples at `indices` into a batch, in that order."""


@runtime_checkable
class WeightedTask(IndexedTask, Protocol):
    """A task whose loss may be averaged over units other than samples, such as tokens."""

    @property
    def is_weighted(self) -> bool:
        """Whether the loss is averaged over other units. If not, `weight` is never called."""

    def weight(self, model: nn.Module, batch: Batch) -> float:
        """Return the number of units that the batch's loss is averaged over, which may be 0."""


def as_weighted(task: IndexedTask) -> WeightedTask | None:
    """Return the task if it implements `WeightedTask`, and None otherwise."""
    return task if isinstance(task, WeightedTask) else None


@runtime_checkable
class AccumulatingTask(IndexedTask, Protocol):
    """A task that splits batches into micro-batches, so that memory does not grow with a batch."""

    def partial_losses(self, model: nn.Module, batch: Batch) -> Iterator[Tensor]:
        """Yield the terms of the batch's mean loss. Each is backpropagated before the next."""


@runtime_checkable
class ShrinkingTask(AccumulatingTask, Protocol):
    """A task that can compute the same loss with less memory."""

    def use_less_memory(self) -> bool:
        """Prepare to repeat a batch that ran out of memory, or return False if nothing helps."""


@runtime_checkable
class DivisibleTask(IndexedTask, Protocol):
    """A task whose test batches can be evaluated on different agents."""

    @property
    def is_divisible(self) -> bool:
        """Whether the two methods below give the result of `score`."""

    @property
    def num_test(self) -> int:
        """The number of test samples."""

    @property
    def score_batch_size(self) -> int:
        """The size of the test batches, or 0 if only an evaluation shows it."""

    def score_batches(
        self, model: nn.Module, bounds: Sequence[int] = ()
    ) -> Iterator[tuple[int, Any]]:
        """Yield the size and the output of each test batch, for a model in evaluation mode.

        `bounds` selects the batches between these indices. By default, all are evaluated.
        """

    def combine_scores(self, outputs: Iterable[Any]) -> dict[str, float]:
        """Compute the metrics from the outputs of all batches."""


@runtime_checkable
class NamedTask(IndexedTask, Protocol):
    """A task that a job file can describe, so that other processes can build it."""

    kind: ClassVar[str]  # `task.kind` in a job file

    @property
    def args(self) -> Mapping[str, Any]:
        """The arguments that recreate this task from a job. Omitted arguments are None."""


@runtime_checkable
class StagedTask(IndexedTask, Protocol):
    """A task that can run in a pipeline.

    Its batches are (inputs, targets). The first stage receives the inputs and the last stage the
    targets, and the loss depends only on the outputs and targets.
    """

    @property
    def criterion(self) -> Callable[[Any, Any], Tensor]:
        """The function that computes the mean loss from outputs and targets."""

    @property
    def is_pipeline_safe(self) -> bool:
        """Whether micro-batches passed through stages give the same loss."""


@runtime_checkable
class MultiSourceTask(IndexedTask, Protocol):
    """Several tasks whose samples are indexed consecutively, one data source after another.

    If the tasks have owners, an agent may train on only some of the sources.
    """

    @property
    def has_owners(self) -> bool:
        """Whether tasks are assigned to agents."""

    @property
    def source_sizes(self) -> tuple[tuple[tuple[str, ...], int], ...]:
        """The task names and the number of samples of each source."""

    def source_of(self, parameter: str) -> int | None:
        """Return the only source that updates a parameter or buffer, or None if it is shared."""


@runtime_checkable
class RemarkingTask(IndexedTask, Protocol):
    """A task that reports problems with its data during training."""

    def remarks(self, model: nn.Module) -> Sequence[str]:
        """Return the warnings so far. Their wording must be stable, so that each is shown once."""


@runtime_checkable
class ValidatingTask(NamedTask, Protocol):
    """A task whose evaluation runs other code of the user than its loss does."""

    def try_validation(self, model: nn.Module) -> None:
        """Evaluate on a few samples before a run, and raise JobError if training would fail."""


@runtime_checkable
class HeadTask(NamedTask, Protocol):
    """A task that can share a trunk, because its model is a head that reads features.

    Its batches are (inputs, targets), and the trunk reads only the inputs.
    """

    @property
    def train(self) -> Any:
        """The training data."""

    def under(self, model: Any) -> NamedTask:
        """Return a task with the same data and loss, but another model or model factory."""

    def judge(self, predictions: Any, targets: Any, device: torch.device) -> Tensor:
        """Compute the mean loss of the head's predictions on a device."""


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class DatasetTask(MixedPrecision, abc.ABC):
    """The base class of the built-in tasks with indexed samples, which are frozen dataclasses.

    `use` describes how the trained model reads raw input, with the keys of `task.use` in a job
    file. Fields with `init=False` are set once, by `_set_fields`.
    """

    __dataclass_fields__: ClassVar[dict[str, dataclasses.Field[Any]]]
    args: Mapping[str, Any] = dataclasses.field(init=False, repr=False)  # as in `NamedTask`
    train_samples: Sized = dataclasses.field(init=False, repr=False)
    use: Mapping[str, Any] | None = None
    precision: str = "auto"

    @property
    def num_train(self) -> int:
        """The number of training samples."""
        return len(self.train_samples)

    @abc.abstractmethod
    def fetch(self, indices: Sequence[int]) -> Batch:
        """Collate the training samples at `indices` into a batch, in that order."""

    def sample(self, model: nn.Module, rng: torch.Generator, size: int) -> Batch:
        """Draw a batch of `size` training samples with replacement. `model` is not used."""
        return self.fetch(torch.randint(self.num_train, (size,), generator=rng).tolist())

    def _arguments(self) -> dict[str, Any]:
        """Return the constructor's arguments, except for `name`."""
        fields = dataclasses.fields(self)
        return {f.name: getattr(self, f.name) for f in fields if f.init and f.name != "name"}

    def _set_fields(self, **values: Any) -> None:
        for name, value in values.items():
            object.__setattr__(self, name, value)
