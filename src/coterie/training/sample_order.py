"""The order of the samples in each epoch, which all agents derive from the same seed."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from coterie.leases import Lease, Span, epoch_order
from coterie.tasks.base import IndexedTask
from coterie.tasks.datasets.passes import Streamed, Transformed

NUM_FINGERPRINTED = 1000  # samples, shuffled to compare machines


@dataclass(frozen=True)
class SampleOrder:
    """Maps positions of a data epoch to indices into the dataset.

    >>> order = SampleOrder(num_train=5, seed=0)
    >>> sorted(order.indices(data_epoch=0, spans=[(0, 5)]))
    [0, 1, 2, 3, 4]
    >>> sorted(order.indices(data_epoch=0, spans=[(0, 2)], part_stops=(2, 5)))
    [0, 1]
    """

    num_train: int
    seed: int

    def order(self, data_epoch: int, part_stops: tuple[int, ...] = ()) -> NDArray[np.int64]:
        """Return one epoch's shuffled indices. With `part_stops`, each part stays in place."""
        return epoch_order(self.num_train, self.seed, data_epoch, part_stops)

    def indices(
        self,
        data_epoch: int,
        spans: Sequence[Span],
        part_stops: tuple[int, ...] = (),
        anchor_epoch: int | None = None,
    ) -> list[int]:
        """Return the dataset indices at these positions."""
        order = epoch_order(self.num_train, self.seed, data_epoch, part_stops, anchor_epoch)
        return [i for start, stop in spans for i in order[start:stop].tolist()]

    def batches(self, data_epoch: int, lease: Lease) -> Iterator[list[int]]:
        """Yield a lease's dataset indices, one batch for each of its steps."""
        indices = self.indices(data_epoch, lease.spans, lease.part_stops, lease.anchor_epoch)
        for step in range(lease.num_steps):
            yield indices[lease.samples_before_step(step) : lease.samples_before_step(step + 1)]

    def random_indices(self, rng: np.random.Generator, size: int) -> list[int]:
        """Draw samples for profiling, which are as slow to fetch as those of a real batch."""
        drawn: list[int] = rng.integers(self.num_train, size=size).tolist()
        return drawn


class EpochNumberedOrder(SampleOrder):
    """The order for samples that change between epochs, which are numbered across all epochs.

    >>> EpochNumberedOrder(num_train=5, seed=0).indices(data_epoch=2, spans=[(0, 5)])[0] >= 10
    True
    """

    def indices(
        self,
        data_epoch: int,
        spans: Sequence[Span],
        part_stops: tuple[int, ...] = (),
        anchor_epoch: int | None = None,
    ) -> list[int]:
        indices = super().indices(data_epoch, spans, part_stops, anchor_epoch)
        return [data_epoch * self.num_train + i for i in indices]


class SequentialOrder(SampleOrder):
    """The order for samples that can only be read sequentially.

    >>> SequentialOrder(num_train=5, seed=0).indices(data_epoch=1, spans=[(0, 2), (4, 5)])
    [5, 6, 9]
    """

    def indices(
        self,
        data_epoch: int,
        spans: Sequence[Span],
        part_stops: tuple[int, ...] = (),
        anchor_epoch: int | None = None,
    ) -> list[int]:
        """Return the sample numbers at these positions, across epochs and ignoring parts."""
        first = data_epoch * self.num_train
        return [first + i for start, stop in spans for i in range(start, stop)]

    def random_indices(self, rng: np.random.Generator, size: int) -> list[int]:
        """Return the first samples, because later ones take long to reach."""
        return [i % self.num_train for i in range(size)]


class PositionOrder(SampleOrder):
    """Leaves positions as they are, for a script whose own sampler maps them to samples."""

    def indices(
        self,
        data_epoch: int,
        spans: Sequence[Span],
        part_stops: tuple[int, ...] = (),
        anchor_epoch: int | None = None,
    ) -> list[int]:
        return [position for start, stop in spans for position in range(start, stop)]


def sample_order_of(task: IndexedTask, seed: int) -> SampleOrder:
    """Return the sample order that suits a task's dataset.

    >>> from torch import nn
    >>> from coterie.tasks.supervised import Supervised
    >>> type(sample_order_of(Supervised("x", nn.Linear(1, 1), [0.5], [0.5]), seed=0)).__name__
    'SampleOrder'
    """
    match getattr(task, "train", None):
        case Streamed():
            return SequentialOrder(task.num_train, seed)
        case Transformed():
            return EpochNumberedOrder(task.num_train, seed)
    return SampleOrder(task.num_train, seed)


def shuffle_fingerprint(seed: int) -> int:
    """Return a checksum that reveals if two machines shuffle differently, as numpy versions may.

    >>> shuffle_fingerprint(0) == shuffle_fingerprint(0) != shuffle_fingerprint(1)
    True
    """
    return zlib.crc32(epoch_order(NUM_FINGERPRINTED, seed, 0, ()).astype("<i8").tobytes())
