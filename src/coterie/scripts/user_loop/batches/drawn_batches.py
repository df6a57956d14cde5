"""Presents a function that draws random batches as a loader with one endless epoch.

The global generators are seeded by the number of the batch, so every agent draws the same batch and
keeps its own rows of it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import groupby
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset

from coterie.errors import JobError
from coterie.machine.dependencies.torch_internals import tree_map
from coterie.rounds.agents.profiling.tensors import tensors_in
from coterie.tasks.datasets.passes import seeded_rng

NUM_BATCHES = 10**9
ENDS_HERE_LINE = (
    "coterie: the run has ended, so this script ends here. To run the code after its loop, leave "
    "the loop when `me.should_stop` is true."
)
SHAPE_ERROR = (
    "The function passed to me.batches returned {found}. It must return only tensors whose first "
    "dimension is the batch size, {batch_size}."
)
UNREPEATABLE_ERROR = (
    "The function passed to me.batches returned two different batches for the same seed. Draw them "
    "with the global CPU generator of torch, NumPy or `random`, or use a DataLoader."
)
UNTRAINED_ERROR = (
    "The script draws more batches than an optimizer step takes. Draw batches for evaluation under "
    "torch.no_grad(), and pass the number of batches per step as me.prepare(..., accumulate=K)."
)


class DrawnSamples(Dataset[Any]):
    """The rows of all batches that a function draws.

    >>> samples = DrawnSamples(lambda: torch.rand(4), batch_size=4)
    >>> bool(samples.__getitems__([4, 5, 6, 7])[1] == samples[5] != samples[1])
    True
    """

    def __init__(self, function: Callable[..., Any], batch_size: int) -> None:
        self._function = function
        self._batch_size = batch_size
        self._draw = function
        self._seed = torch.initial_seed()

    def __len__(self) -> int:
        return NUM_BATCHES * self._batch_size

    def __getitem__(self, index: int) -> Any:
        return self.__getitems__([index])

    def __getitems__(self, indices: Sequence[int]) -> Any:
        size = self._batch_size
        parts = [
            tree_map(partial(self._select, [index % size for index in rows]), self._batch(number))
            for number, rows in groupby(indices, lambda index: index // size)
        ]
        return parts[0] if len(parts) == 1 else tree_map(lambda *each: torch.cat(each), *parts)

    def _batch(self, number: int) -> Any:
        with seeded_rng(self._seed, number):
            return self._draw()

    def _select(self, rows: list[int], value: Any) -> Tensor:
        if isinstance(value, Tensor) and value.shape[:1] == (self._batch_size,):
            return value[rows]
        is_tensor = isinstance(value, Tensor)
        found = f"a tensor of shape {tuple(value.shape)}" if is_tensor else type(value).__name__
        raise JobError(SHAPE_ERROR.format(found=found, batch_size=self._batch_size))

    def _check_repeatable(self) -> None:
        pairs = zip(tensors_in(self._batch(0)), tensors_in(self._batch(0)), strict=True)
        if not all(a.shape == b.shape and a.allclose(b, 0, 0, equal_nan=True) for a, b in pairs):
            raise JobError(UNREPEATABLE_ERROR)

    def as_function(self, prepared_loader: Iterable[Any]) -> Callable[..., Any]:
        """Return the function that the script calls in place of its own."""
        batches: Iterator[Any] | None = None

        def draw(*args: Any, **options: Any) -> Any:
            nonlocal batches
            if not torch.is_grad_enabled():
                return self._function(*args, **options)
            self._draw = partial(self._function, *args, **options)
            if batches is None:
                self._check_repeatable()
                batches = iter(prepared_loader)
            if (batch := next(batches, None)) is None:
                print(ENDS_HERE_LINE)
                raise SystemExit
            return batch

        return draw


def drawn_loader(function: Callable[..., Any], batch_size: int) -> DataLoader[Any]:
    """Return the loader that `me.prepare` takes for a function that draws batches."""
    if not callable(function) or not isinstance(batch_size, int) or batch_size < 1:
        raise JobError("me.batches takes a function that returns a batch, and that batch's size.")
    samples = DrawnSamples(function, batch_size)
    return DataLoader(samples, batch_size, collate_fn=lambda batch: batch)
