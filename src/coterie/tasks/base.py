"""The interfaces of tasks."""

from __future__ import annotations

import abc
import dataclasses
from collections.abc import Callable, Mapping, Sequence, Sized
from typing import Any, ClassVar, Protocol, runtime_checkable

import torch
from torch import Tensor, nn

from coterie.types import Batch


@runtime_checkable
class Task(Protocol):
    """A model, its loss and its scores.

    >>> from coterie.tasks.supervised import Supervised
    >>> pairs = [(torch.ones(2), torch.tensor(0)), (torch.zeros(2), torch.tensor(1))]
    >>> isinstance(Supervised("two", nn.Linear(2, 2), pairs, pairs), Task)
    True
    """

    @property
    def name(self) -> str:
        """The task's name in events and scores."""

    def build(self) -> nn.Module:
        """A new model, on the CPU, in the mode in which it learns."""

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """The scalar to minimise: a mean over the batch, so agents can be weighted by samples."""

    def score(self, model: nn.Module) -> dict[str, float]:
        """Held-out scores by name; higher is better, except for `test_loss`."""


@runtime_checkable
class IndexedTask(Task, Protocol):
    """A task whose samples are numbered, so that each is used once per epoch.

    >>> from coterie.tasks.supervised import Supervised
    >>> pairs = [(torch.ones(2), torch.tensor(0)), (torch.zeros(2), torch.tensor(1))]
    >>> isinstance(Supervised("two", nn.Linear(2, 2), pairs, pairs), IndexedTask)
    True
    """

    @property
    def num_train(self) -> int:
        """Number of training samples."""

    def fetch(self, indices: Sequence[int]) -> Batch:
        """The training samples at `indices`, collated in that order."""


@runtime_checkable
class WeightedTask(IndexedTask, Protocol):
    """A task whose loss may be a mean of something else than samples, such as tokens."""

    @property
    def is_weighted(self) -> bool:
        """Whether it is; if not, `weight` is not called."""

    def weight(self, model: nn.Module, batch: Batch) -> float:
        """What the loss on a batch is a mean of; 0 where that is nothing."""


def as_weighted(task: IndexedTask) -> WeightedTask | None:
    """The task, if it says what its loss is a mean of."""
    return task if isinstance(task, WeightedTask) else None


@runtime_checkable
class NamedTask(IndexedTask, Protocol):
    """A task that a job file can describe, so that other processes can build it."""

    kind: ClassVar[str]  # `task.kind` in a job file

    @property
    def args(self) -> Mapping[str, Any]:
        """The arguments as given; None for those that were not."""


@runtime_checkable
class StagedTask(IndexedTask, Protocol):
    """A task that a pipeline can run.

    Its batches are (inputs, targets): the first stage gets the inputs, the last one the targets.
    The loss depends on outputs and targets alone.
    """

    @property
    def criterion(self) -> Callable[[Any, Any], Tensor]:
        """The mean loss of outputs and targets."""

    @property
    def is_pipeline_safe(self) -> bool:
        """Whether micro-batches passed through stages give the same loss."""


@runtime_checkable
class MultiSourceTask(IndexedTask, Protocol):
    """Several tasks whose samples are numbered source after source.

    With owners, agents may learn from the samples of some sources only.
    """

    @property
    def has_owners(self) -> bool:
        """Whether tasks are assigned to agents."""

    @property
    def source_sizes(self) -> tuple[tuple[tuple[str, ...], int], ...]:
        """For each source the tasks that use it, and its number of samples."""

    def source_of(self, parameter: str) -> int | None:
        """The only source that trains a parameter or updates a buffer; None if all do."""


@runtime_checkable
class RemarkingTask(IndexedTask, Protocol):
    """A task that reports problems with its data during training."""

    def remarks(self, model: nn.Module) -> Sequence[str]:
        """The problems found so far, worded the same each time."""


@runtime_checkable
class HeadTask(NamedTask, Protocol):
    """A task that can share a trunk: its model is a head that reads features.

    Its batches are (inputs, targets); the trunk reads only the inputs.
    """

    @property
    def train(self) -> Any:
        """The training data."""

    def under(self, model: Any) -> NamedTask:
        """The same samples and loss with another model or model factory."""

    def judge(self, predictions: Any, targets: Any, device: torch.device) -> Tensor:
        """The mean loss of the head's predictions for a batch, on a device."""


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class DatasetTask(abc.ABC):
    """Base of our tasks: frozen dataclasses whose samples have numbers.

    `use` says how the trained model reads raw input, with the keys of `use` in a job file. Fields
    with `init=False` are set once, by `_set_fields`.
    """

    __dataclass_fields__: ClassVar[dict[str, dataclasses.Field[Any]]]
    train_samples: Sized = dataclasses.field(init=False, repr=False)
    use: Mapping[str, Any] | None = None

    @property
    def num_train(self) -> int:
        """Number of training samples."""
        return len(self.train_samples)

    @abc.abstractmethod
    def fetch(self, indices: Sequence[int]) -> Batch:
        """The training samples at `indices`."""

    def sample(self, model: nn.Module, rng: torch.Generator, size: int) -> Batch:
        """`size` training samples drawn with replacement; `model` is not used."""
        return self.fetch(torch.randint(self.num_train, (size,), generator=rng).tolist())

    def _arguments(self) -> dict[str, Any]:
        """The arguments that the task was built with, except its name."""
        fields = dataclasses.fields(self)
        return {f.name: getattr(self, f.name) for f in fields if f.init and f.name != "name"}

    def _set_fields(self, **values: Any) -> None:
        for name, value in values.items():
            object.__setattr__(self, name, value)
