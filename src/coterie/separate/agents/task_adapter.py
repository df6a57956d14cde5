"""Gives each kind of task the held-out samples, features and classes that transfer methods need.

Shape suffixes: B samples of a batch, N samples of a task, S held-out samples, D features,
C classes.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property
from typing import Any, Protocol
from weakref import WeakKeyDictionary

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor, nn

from coterie.combine import nearness
from coterie.data.samples.split import choose_in_order, find_groups
from coterie.errors import JobError, TrainingError
from coterie.knowledge.acceptance import calibrated_log_likelihood
from coterie.machine.dependencies.torch_modules import device_of, eval_mode
from coterie.tasks.base import IndexedTask
from coterie.tasks.datasets.sample_keys import group_duplicates, sample_keys
from coterie.tasks.datasets.samples import to_device
from coterie.tasks.mixed_precision import widened
from coterie.tasks.prototypes import Prototypes
from coterie.tasks.supervised import Supervised
from coterie.types import Batch

MAX_HELD_OUT = 256  # samples for acceptance tests
MAX_EXAMPLES = 2048  # samples from which knowledge updates are computed
HEAD = "head"
MIN_PER_CLASS = 2  # training samples: each is compared with the mean of the others

FeatureCallback = Callable[[Tensor], None]
Groups = NDArray[Any] | None  # the first duplicate of each sample, if duplicates are known

_groups_by_task = WeakKeyDictionary[IndexedTask, Groups]()


class TaskAdapter(Protocol):
    """A learner's task, split into training samples and held-out samples for acceptance tests."""

    @property
    def task(self) -> IndexedTask:
        """The task to train on."""

    @property
    def train_indices(self) -> Sequence[int]:
        """The indices of the training samples in `task`."""

    def head_name(self, model: nn.Module) -> str:
        """Return the name of the module after the trunk, or "" if the whole model is the trunk."""

    def hook_features(self, model: nn.Module, on_features: FeatureCallback) -> Any:
        """Call a function with the trunk's outputs, until the returned handle is removed."""

    def split_batch(self, data: Any) -> tuple[Tensor, Tensor]:
        """Return the inputs of a batch and their class indices."""

    def examples(self, num: int) -> tuple[Tensor, Tensor]:
        """Return the inputs and class indices of the first `num` training samples."""

    def logits(self, model: nn.Module, inputs_B: Tensor) -> Tensor:
        """Return a model's logits, of shape (B, C)."""

    def loss(self, model: nn.Module, inputs_B: Tensor, targets_B: Tensor) -> Tensor:
        """Return a model's mean loss on these samples."""

    def held_out_utility(self, model: nn.Module) -> Tensor:
        """Return a model's utility on each held-out sample, of shape (S,). Higher is better."""

    def class_names(
        self, model: nn.Module, task: str, given_names: tuple[str, ...] = ()
    ) -> tuple[str, ...]:
        """Return the class names in the order of the logits. By default they are unique to the
        task.
        """


def adapter_for(
    task: IndexedTask, held_out_fraction: float, seed: int, keeps_duplicates: bool = False
) -> TaskAdapter:
    """Return the adapter for a task, or raise JobError if its kind has none."""
    first_N = _find_duplicates(task) if keeps_duplicates and held_out_fraction else None
    match task:
        case Supervised():
            return SupervisedAdapter(task, held_out_fraction, seed, first_N=first_N)
        case Prototypes():
            return PrototypeAdapter(task, held_out_fraction, seed, first_N)
    raise JobError(
        f"A task of type {type(task).__name__} cannot be one of several separate tasks. Train it "
        "as the only task of a job."
    )


def _find_duplicates(task: IndexedTask) -> Groups:
    """Group a task's training samples. They are read once for all its learners and scouts."""
    if not isinstance(task, Supervised | Prototypes):
        return None
    if task not in _groups_by_task:
        samples = task.train if isinstance(task, Supervised) else task.train_samples
        keys = sample_keys(samples)
        _groups_by_task[task] = group_duplicates(samples, keys, may_be_table=True) if keys else None
    return _groups_by_task[task]


class SupervisedAdapter:
    """Adapts a supervised task. Unless `head` names another, the last layer is the head.

    >>> pairs = [(torch.zeros(2), torch.tensor(0))] * 10
    >>> task = Supervised("a", nn.Linear(2, 3), pairs, pairs)
    >>> own = SupervisedAdapter(task, held_out_fraction=0.2, seed=0)
    >>> len(own.train_indices), own.held_out_utility(nn.Linear(2, 3)).shape
    (8, torch.Size([2]))
    """

    def __init__(
        self,
        task: Supervised,
        held_out_fraction: float,
        seed: int,
        head: str = "",
        first_N: Groups = None,
    ) -> None:
        self.task = task
        self._head = head
        self._held_out_indices, self.train_indices = split_held_out(
            [0] * task.num_train, held_out_fraction, seed, min_per_class=1, first_N=first_N
        )

    def head_name(self, model: nn.Module) -> str:
        return self._head or find_head_name(model)

    def hook_features(self, model: nn.Module, on_features: FeatureCallback) -> Any:
        head = model.get_submodule(self.head_name(model))
        return head.register_forward_pre_hook(
            lambda _, inputs, named: on_features([*inputs, *named.values()][0]), with_kwargs=True
        )

    def split_batch(self, data: Any) -> tuple[Tensor, Tensor]:
        if isinstance(data, tuple | list) and len(data) == 2:
            inputs, targets = data
            if isinstance(inputs, Tensor) and isinstance(targets, Tensor):
                return inputs, targets
        raise TrainingError(
            "This transfer method needs samples of (input, target) tensors, but the batches of "
            f"{self.task.name} are of type {type(data).__name__}. Share parameters instead."
        )

    def examples(self, num: int) -> tuple[Tensor, Tensor]:
        return self.split_batch(self.task.fetch(self.train_indices[:num]).data)

    def logits(self, model: nn.Module, inputs_B: Tensor) -> Tensor:
        logits_BC: Tensor = model(inputs_B.to(device_of(model)))
        return logits_BC

    def loss(self, model: nn.Module, inputs_B: Tensor, targets_B: Tensor) -> Tensor:
        return self.task.loss(model, Batch([inputs_B, targets_B], len(inputs_B)))

    def held_out_utility(self, model: nn.Module) -> Tensor:
        if not self._held_out_indices:
            return torch.zeros(0)
        with eval_mode(model):
            return self.utility(*self.predict_held_out(model), device_of(model))

    def predict_held_out(self, model: nn.Module) -> tuple[Any, Any]:
        """Return a model's predictions for the held-out samples, and their targets."""
        data = self.task.fetch(self._held_out_indices[:MAX_HELD_OUT]).data
        return self.task.predict(model, to_device(data, device_of(model)))

    def utility(self, predictions: Any, targets: Any, device: torch.device) -> Tensor:
        """Return the calibrated log likelihood for class targets, or else the negative loss."""
        has_logits = isinstance(predictions, Tensor) and predictions.dim() == 2
        if has_logits and are_class_indices(targets, predictions.shape[1]):
            return calibrated_log_likelihood(predictions, targets).float().cpu()
        losses = [
            self.task.judge(predictions[i : i + 1], targets[i : i + 1], device)
            for i in range(len(targets))
        ]
        return -torch.stack(losses).float().cpu()

    def class_names(
        self, model: nn.Module, task: str, given_names: tuple[str, ...] = ()
    ) -> tuple[str, ...]:
        if given_names:
            return given_names
        with eval_mode(model):
            num_classes = self.logits(model, self.examples(1)[0]).shape[-1]
        return tuple(f"{task}/{number}" for number in range(num_classes))


class PrototypeAdapter:
    """Adapts a prototypical network, in which the whole model is the trunk.

    The same number of samples of each class is held out, and compared with the means of training
    samples.

    >>> pairs = [(row, n % 2) for n, row in enumerate(torch.eye(10))]
    >>> model = nn.Linear(10, 3)
    >>> own = PrototypeAdapter(Prototypes("a", model, pairs, pairs), held_out_fraction=0.2, seed=0)
    >>> len(own.train_indices), own.held_out_utility(model).shape, own.head_name(model)
    (8, torch.Size([2]), '')
    """

    def __init__(
        self, task: Prototypes, held_out_fraction: float, seed: int, first_N: Groups = None
    ) -> None:
        class_indices = task.class_index_S.tolist()
        held_out_indices, train_indices = split_held_out(
            class_indices, held_out_fraction, seed, MIN_PER_CLASS, first_N
        )
        self._held_out_samples = (
            task.examples(held_out_indices[:MAX_HELD_OUT]) if held_out_indices else None
        )
        self.task = task.only(train_indices) if held_out_indices else task
        self.train_indices = range(len(train_indices)) if held_out_indices else train_indices

    @cached_property
    def _reference_examples(self) -> tuple[Tensor, Tensor]:
        """The samples from which the class means are computed."""
        return self.examples(MAX_EXAMPLES)

    def head_name(self, model: nn.Module) -> str:
        return ""

    def hook_features(self, model: nn.Module, on_features: FeatureCallback) -> Any:
        return model.register_forward_hook(lambda _, inputs, outputs: on_features(outputs))

    def split_batch(self, data: Any) -> tuple[Tensor, Tensor]:
        """Return the query and support samples together, with their class indices."""
        inputs_B, (query_classes_B, support_classes_B) = data
        return inputs_B, torch.cat([query_classes_B, support_classes_B])

    def examples(self, num: int) -> tuple[Tensor, Tensor]:
        """Return training samples of all classes, as evenly balanced as the data allows."""
        return self.task.examples(self.train_indices[: max(num, len(self.task.labels))])

    def logits(self, model: nn.Module, inputs_B: Tensor) -> Tensor:
        references_B, class_indices_B = to_device(self._reference_examples, device_of(model))
        means_CD = self.task.means(model, references_B, class_indices_B)
        features_BD = model(inputs_B.to(device_of(model))).flatten(1)
        return nearness(features_BD, means_CD, self.task.temperature)

    def loss(self, model: nn.Module, inputs_B: Tensor, targets_B: Tensor) -> Tensor:
        return F.cross_entropy(self.logits(model, inputs_B), targets_B.to(device_of(model)))

    def held_out_utility(self, model: nn.Module) -> Tensor:
        if self._held_out_samples is None:
            return torch.zeros(0)
        inputs_S, class_indices_S = to_device(self._held_out_samples, device_of(model))
        with eval_mode(model):
            return (
                calibrated_log_likelihood(self.logits(model, inputs_S), class_indices_S)
                .float()
                .cpu()
            )

    def class_names(
        self, model: nn.Module, task: str, given_names: tuple[str, ...] = ()
    ) -> tuple[str, ...]:
        labels = self.task.labels
        if given_names and len(given_names) != len(labels):
            raise JobError(
                f"The task {task} has {len(labels)} labels, but `classes` names "
                f"{len(given_names)}. Name each label once, in order, or remove `classes`."
            )
        return given_names or tuple(f"{task}/{label}" for label in labels)


@contextmanager
def capture_features(adapter: TaskAdapter, model: nn.Module) -> Iterator[list[Tensor]]:
    """Collect the trunk's outputs, of shape (B, D), from every forward pass in this context."""
    captured: list[Tensor] = []

    def capture(features: Tensor) -> None:
        captured.append(widened(features.flatten(1) if features.dim() > 2 else features))

    hook = adapter.hook_features(model, capture)
    try:
        yield captured
    finally:
        hook.remove()


def find_head_name(model: nn.Module) -> str:
    """Return "head" if the model has that module, and otherwise the last module with weights.

    >>> find_head_name(nn.Sequential(nn.Linear(2, 2), nn.ReLU(), nn.Linear(2, 2), nn.Softmax(1)))
    '2'
    """
    if HEAD in dict(model.named_children()):
        return HEAD
    names_with_weights: list[str] = [
        n for n, m in model.named_modules() if list(m.parameters(recurse=False))
    ]
    return names_with_weights[-1]


def split_held_out(
    class_indices: Sequence[int],
    held_out_fraction: float,
    seed: int,
    min_per_class: int,
    first_N: Groups = None,
) -> tuple[list[int], list[int]]:
    """Return held-out and training indices, with `min_per_class` of each class kept for training.

    Both lists cycle through the classes, so that any prefix is balanced. The duplicates in
    `first_N` stay on one side, and are trained on if their classes differ.

    >>> [len(each) for each in split_held_out([0] * 10, 0.2, seed=0, min_per_class=1)]
    [2, 8]
    >>> split_held_out([0, 0], 0.0, 0, 1)
    ([], [0, 1])
    >>> held, learned = split_held_out([0, 0, 0, 1, 1, 1, 2, 2], 0.1, seed=0, min_per_class=2)
    >>> sorted(n // 3 for n in held), len(learned)
    ([0, 1], 6)
    """
    if not held_out_fraction:
        return [], list(range(len(class_indices)))
    order = np.random.default_rng(seed).permutation(len(class_indices)).tolist()
    by_class: dict[int, list[int]] = {}
    for number in order:
        by_class.setdefault(class_indices[number], []).append(number)
    first_N = np.arange(len(order)) if first_N is None else first_N
    classes_N = np.array(class_indices)
    differs_N = classes_N != classes_N[first_N]
    mixed = first_N[differs_N]
    is_mixed_N = np.isin(first_N, mixed)
    is_held_N = np.zeros(len(order), bool)
    for numbers in by_class.values():
        max_size = len(numbers) - min_per_class
        size = min(max_size, max(1, round(held_out_fraction * len(numbers))))
        if free := [n for n in numbers if not is_mixed_N[n]]:
            is_chosen = choose_in_order(find_groups(first_N[free]), range(len(free)), size)
            if is_chosen.sum() <= max_size:
                is_held_N[free] = is_chosen
    held_out = [[n for n in numbers if is_held_N[n]] for numbers in by_class.values()]
    trained = [[n for n in numbers if not is_held_N[n]] for numbers in by_class.values()]
    return _interleave(held_out), _interleave(trained)


def _interleave(rows: Sequence[Sequence[int]]) -> list[int]:
    """Take the first element of each row, then the second of each, and so on.

    >>> _interleave([[1, 2, 3], [4]])
    [1, 4, 2, 3]
    """
    longest = max(map(len, rows), default=0)
    return [row[index] for index in range(longest) for row in rows if index < len(row)]


def are_class_indices(targets: Any, num_classes: int) -> bool:
    """Return whether the targets hold one valid class index for each sample.

    >>> targets = [0, 2], [], [0, 3], [-100, 0], [0.0, 1.0], 1
    >>> [are_class_indices(torch.tensor(each), 3) for each in targets]
    [True, False, False, False, False, False]
    """
    if not isinstance(targets, Tensor) or targets.dim() != 1 or targets.dtype != torch.long:
        return False
    return not len(targets) or 0 <= int(targets.min()) <= int(targets.max()) < num_classes
