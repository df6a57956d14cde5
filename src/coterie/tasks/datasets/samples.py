"""Helpers for datasets, batches and models that all tasks share."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise, starmap
from typing import Any, Protocol, runtime_checkable

import torch
from torch import Tensor, nn
from torch.utils.data import IterableDataset, TensorDataset, default_collate

from coterie.errors import JobError
from coterie.machine.compute.torch_device import move_tensor
from coterie.machine.dependencies.torch_internals import BatchNorm, tree_leaves
from coterie.machine.dependencies.torch_modules import device_of as device_of
from coterie.machine.dependencies.torch_modules import eval_mode as eval_mode
from coterie.tasks.datasets.columns import BatchedDataset, Columnar, ColumnDataset
from coterie.tasks.inputs.pipeline import CPU, InputPipeline, read_batch
from coterie.tasks.inputs.workers import read_samples as read_samples
from coterie.tasks.keras import keep_mask, wrap_keras_model

SCORE_BATCH_SIZE = 512
FIRST_SCORE_BATCH_SIZE = 8
MAX_OUTPUT_BYTES = 1 << 26  # of an evaluation batch; token losses need a few times as much
SCORE_AHEAD_BYTES = 1 << 24  # The next training batches stay in memory during an evaluation.

Collate = Callable[[list[Any]], Any]


@runtime_checkable
class MapStyle(Protocol):
    """A map-style dataset, such as a list, an array or a `torch.utils.data.Dataset`.

    >>> isinstance([(0.5, 1)], MapStyle)
    True
    """

    def __len__(self) -> int: ...

    def __getitem__(self, index: int, /) -> Any: ...


DatasetSource = MapStyle | Callable[[], MapStyle]
ModelSource = nn.Module | Callable[[], nn.Module]


def resolve_dataset(role: str, given: DatasetSource) -> MapStyle:
    """Resolve a dataset or a dataset factory.

    Raises JobError if the dataset is empty or not map-style.

    >>> resolve_dataset("train", lambda: [1, 2])
    [1, 2]
    """
    is_dataset = not isinstance(given, type) and isinstance(
        given, MapStyle | IterableDataset | Columnar
    )
    found: object = given() if callable(given) and not is_dataset else given
    found = ColumnDataset.read(found) if isinstance(found, Columnar) else found
    if isinstance(found, IterableDataset) or not isinstance(found, MapStyle):
        raise JobError(
            f"`{role}` must be a dataset with `__len__` and `__getitem__`, but is of type "
            f"{type(found).__name__}. Samples need indices so that each is used once per epoch."
        )
    if len(found) == 0:
        raise JobError(f"The `{role}` dataset is empty. Check its path.")
    return found


def gather(dataset: MapStyle, indices: Sequence[int], collate: Collate = default_collate) -> Any:
    """Collate the samples at `indices` into one batch, in that order.

    >>> gather([1.0, 2.0, 3.0], [2, 0])
    tensor([3., 1.], dtype=torch.float64)
    """
    # Subclasses may augment samples in __getitem__, so only plain types are indexed directly.
    if collate is default_collate and type(dataset) is TensorDataset:
        return list(dataset[torch.as_tensor(indices)])
    if collate is default_collate and type(dataset) is Tensor:
        return dataset[torch.as_tensor(indices)]
    if collate is default_collate and isinstance(dataset, BatchedDataset):
        return dataset.take(indices)
    return read_batch(dataset, indices, collate)


def batches(dataset: MapStyle, collate: Collate = default_collate) -> Iterator[tuple[int, Any]]:
    """Yield the whole dataset in order, as pairs of a batch size and a batch.

    >>> list(batches([1, 2]))
    [(2, tensor([1, 2]))]
    """
    bounds = [*range(0, len(dataset), SCORE_BATCH_SIZE), len(dataset)]
    return batches_between(dataset, bounds, collate)


def batches_between(
    dataset: MapStyle, bounds: Sequence[int], collate: Collate, device: torch.device = CPU
) -> Iterator[tuple[int, Any]]:
    """Yield the size and the samples of each batch between these indices, reading ahead.

    >>> list(batches_between("abcd", [1, 3, 4], list))
    [(2, ['b', 'c']), (1, ['d'])]
    """
    ranges = list(starmap(range, pairwise(bounds)))
    with contextlib.closing(InputPipeline(device, SCORE_AHEAD_BYTES)) as inputs:
        inputs.expect(ranges)
        for indices in ranges:
            with inputs.reading(indices):
                data = gather(dataset, indices, collate)
            yield len(indices), data


@dataclass
class ScoreBatches:
    """Iterates over evaluation batches whose size adapts to the size of the model's outputs.

    The first batch is small, because a language model returns a whole vocabulary of logits per
    token.

    >>> scored, sizes = ScoreBatches(torch.zeros(30)), []
    >>> for size, _ in scored:
    ...     sizes.append(size)
    ...     scored.adapt(torch.zeros(size, 1_000_000), size)
    >>> sizes
    [8, 16, 6]
    """

    dataset: MapStyle
    collate: Collate = default_collate
    _size: int = FIRST_SCORE_BATCH_SIZE
    _max_size: int = SCORE_BATCH_SIZE
    device: torch.device = CPU

    def __iter__(self) -> Iterator[tuple[int, Any]]:
        start = 0
        with contextlib.closing(InputPipeline(self.device, SCORE_AHEAD_BYTES)) as inputs:
            while start < len(self.dataset):
                indices = next(self._ranges_from(start))
                max_size = self._max_size
                # The first batch only shows how large the others may be.
                inputs.expect(self._ranges_from(start) if start else ())
                with inputs.reading(indices):
                    data = gather(self.dataset, indices, self.collate)
                yield len(indices), data
                start = start if self._max_size < max_size else indices.stop

    def _ranges_from(self, start: int) -> Iterator[range]:
        num = len(self.dataset)
        for first in range(start, num, self._size):
            yield range(first, min(first + self._size, num))

    def repeat_smaller(self, num_samples: int) -> bool:
        """Halve a batch that ran out of memory, and all later ones. Return False for one sample."""
        self._size = self._max_size = num_samples // 2
        return num_samples > 1

    def adapt(self, outputs: Any, num_samples: int) -> None:
        """Choose the size of the next batch from the tensors of this one."""
        tensors = [part for part in tree_leaves(outputs) if isinstance(part, Tensor)]
        # A model converts the bytes of images to float32.
        num_bytes = sum(each.nbytes * (4 if each.dtype == torch.uint8 else 1) for each in tensors)
        affordable = MAX_OUTPUT_BYTES * num_samples // max(1, num_bytes)
        self._size = max(1, min(self._max_size, affordable))


@dataclass(frozen=True, eq=False)
class UnlabelledSamples:
    """A dataset whose labels are optional. A sample is a tensor, or a tuple that starts with one.

    >>> source = UnlabelledSamples.of("train", [(torch.ones(3), "a name")] * 5)
    >>> len(source), source.inputs([4, 1]).shape
    (5, torch.Size([2, 3]))
    """

    dataset: MapStyle
    collate: Collate

    @classmethod
    def of(
        cls, role: str, given: DatasetSource, collate: Collate | None = None
    ) -> UnlabelledSamples:
        """Wrap a task's dataset, or raise JobError if it is not map-style."""
        return cls(resolve_dataset(role, given), collate or default_collate)

    @classmethod
    def optional(
        cls, role: str, given: DatasetSource | None, collate: Collate | None
    ) -> UnlabelledSamples | None:
        """Wrap a dataset, or return None if none is given."""
        return None if given is None else cls.of(role, given, collate)

    def __len__(self) -> int:
        return len(self.dataset)

    def inputs(self, indices: Sequence[int]) -> Tensor:
        """Return the inputs at `indices` as one batch."""
        return extract_inputs(gather(self.dataset, indices, self.collate))

    def input_batches(self) -> Iterator[Tensor]:
        """Yield all inputs in order, in batches."""
        return (extract_inputs(data) for _, data in batches(self.dataset, self.collate))

    def labelled_batches(self) -> Iterator[tuple[Tensor, Tensor]]:
        """Yield all inputs with their labels, or raise JobError if there are no labels."""
        return (split_labelled(data) for _, data in batches(self.dataset, self.collate))


def extract_inputs(data: Any) -> Tensor:
    """Return the inputs of a batch, which are the batch itself or its first item.

    >>> extract_inputs([torch.ones(2), torch.tensor([0, 1])])
    tensor([1., 1.])
    """
    found = data[0] if isinstance(data, tuple | list) and data else data
    if isinstance(found, Tensor) and found.is_floating_point():
        return found
    kind = found.dtype if isinstance(found, Tensor) else type(found).__name__
    raise JobError(
        f"A sample must be a floating-point tensor or start with one, but it is {kind}. Convert "
        "the samples in the dataset or in `collate`."
    )


def split_labelled(data: Any) -> tuple[Tensor, Tensor]:
    """Split a batch into inputs and labels, or raise JobError if it has no labels.

    >>> split_labelled([torch.ones(2), torch.tensor([0, 1])])
    (tensor([1., 1.]), tensor([0, 1]))
    """
    if isinstance(data, tuple | list) and len(data) == 2 and isinstance(data[1], Tensor):
        return extract_inputs(data), data[1].long().cpu()
    raise JobError(
        f"This task needs labelled samples, but a batch is of type {type(data).__name__}. Return "
        "(input, label) pairs from the dataset."
    )


def built(role: str, model: ModelSource) -> nn.Module:
    """Create a module from a factory, or copy the given module.

    >>> built("model", lambda: nn.Linear(1, 1))
    Linear(in_features=1, out_features=1, bias=True)
    """
    if isinstance(model, nn.Module):
        return wrap_keras_model(copy.deepcopy(model))
    module: object = model()
    if isinstance(module, nn.Module):
        return wrap_keras_model(module)
    raise JobError(
        f"The {role} must be a torch.nn.Module, but its function returned an object of type "
        f"{type(module).__name__}."
    )


@contextlib.contextmanager
def accept_single_sample(module: nn.Module) -> Iterator[None]:
    """Make batch normalisation use its running statistics for a single value per channel.

    Torch refuses such a batch in training mode, and it occurs by chance when tasks share a batch.

    >>> norm = nn.BatchNorm1d(2)
    >>> with accept_single_sample(norm):
    ...     norm(torch.zeros(1, 2)).shape, norm.training
    (torch.Size([1, 2]), False)
    >>> norm.training
    True
    """
    norms = [each for each in module.modules() if isinstance(each, BatchNorm) and each.training]

    def choose_mode(norm: nn.Module, inputs: tuple[Tensor]) -> None:
        norm.train(inputs[0].numel() > inputs[0].shape[1])

    hooks = [norm.register_forward_pre_hook(choose_mode) for norm in norms]
    try:
        yield
    finally:
        for hook, norm in zip(hooks, norms, strict=True):
            hook.remove()
            norm.train()


def to_device(data: Any, device: torch.device) -> Any:
    """Move everything movable in nested mappings, tuples and lists to `device`.

    >>> to_device({"x": [torch.ones(1), "label"]}, torch.device("meta"))
    {'x': [tensor(..., device='meta', size=(1,)), 'label']}
    """
    match data:
        case Tensor():
            return keep_mask(data, move_tensor(data, device), lambda mask: mask.to(device))
        case _ if callable(getattr(data, "to", None)):  # batches of graphs or packed sequences
            return data.to(device)
        case Mapping():
            return {key: to_device(value, device) for key, value in data.items()}
        case tuple() if hasattr(data, "_fields"):
            return type(data)(*(to_device(value, device) for value in data))
        case tuple() | list():
            return type(data)(to_device(value, device) for value in data)
        case _:
            return data
