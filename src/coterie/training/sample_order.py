"""The order of samples in each epoch, which all members compute alike from the seed."""

from __future__ import annotations

import zlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache

import numpy as np
from numpy.typing import NDArray

from coterie.leases import Lease, Span, count_positions, split_spans
from coterie.tasks.base import IndexedTask
from coterie.tasks.passes import Streamed, Transformed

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
        """The shuffled indices of one epoch; each part, if there are any, within its bounds."""
        return _order(self.num_train, self.seed, data_epoch, part_stops)

    def indices(
        self, data_epoch: int, spans: Sequence[Span], part_stops: tuple[int, ...] = ()
    ) -> list[int]:
        """The dataset indices at these positions."""
        order = self.order(data_epoch, part_stops)
        return [i for start, stop in spans for i in order[start:stop].tolist()]

    def batches(self, data_epoch: int, lease: Lease) -> Iterator[list[int]]:
        """A lease cut into the batches of its steps."""
        indices = self.indices(data_epoch, lease.spans, lease.part_stops)
        for step in range(lease.num_steps):
            yield indices[lease.samples_before_step(step) : lease.samples_before_step(step + 1)]

    def random_indices(self, rng: np.random.Generator, size: int) -> list[int]:
        """Samples for measurements, as slow to fetch as those of a batch."""
        drawn: list[int] = rng.integers(self.num_train, size=size).tolist()
        return drawn


class EpochNumberedOrder(SampleOrder):
    """For samples that differ from epoch to epoch: they are numbered through all epochs.

    >>> EpochNumberedOrder(num_train=5, seed=0).indices(data_epoch=2, spans=[(0, 5)])[0] >= 10
    True
    """

    def indices(
        self, data_epoch: int, spans: Sequence[Span], part_stops: tuple[int, ...] = ()
    ) -> list[int]:
        """The sample numbers at these positions."""
        return [
            data_epoch * self.num_train + i for i in super().indices(data_epoch, spans, part_stops)
        ]


class SequentialOrder(SampleOrder):
    """For samples that can only be read in order.

    >>> SequentialOrder(num_train=5, seed=0).indices(data_epoch=1, spans=[(0, 2), (4, 5)])
    [5, 6, 9]
    """

    def indices(
        self, data_epoch: int, spans: Sequence[Span], part_stops: tuple[int, ...] = ()
    ) -> list[int]:
        """The sample numbers at these positions, through all epochs; without parts."""
        first = data_epoch * self.num_train
        return [first + i for start, stop in spans for i in range(start, stop)]

    def random_indices(self, rng: np.random.Generator, size: int) -> list[int]:
        """The first ones, repeated: later ones take long to reach."""
        return [i % self.num_train for i in range(size)]


def sample_order_of(task: IndexedTask, seed: int) -> SampleOrder:
    """The sample order for a task, by the kind of its dataset.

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


@lru_cache(maxsize=4)  # two epochs are open at once where a lease was returned
def _order(
    num_train: int, seed: int, data_epoch: int, part_stops: tuple[int, ...]
) -> NDArray[np.int64]:
    order = np.random.default_rng([seed, data_epoch]).permutation(num_train)
    if not part_stops:
        return order
    return order[np.argsort(np.searchsorted(part_stops, order, side="right"), kind="stable")]


def shuffle_fingerprint(seed: int) -> int:
    """Differs if two machines shuffle differently, as versions of numpy may.

    >>> shuffle_fingerprint(0) == shuffle_fingerprint(0) != shuffle_fingerprint(1)
    True
    """
    return zlib.crc32(_order(NUM_FINGERPRINTED, seed, 0, ()).astype("<i8").tobytes())


def epoch_leases(num_train: int, batch: int, start: int = 0) -> tuple[Lease, ...]:
    """An epoch from position `start` on, as leases of one step each for a single member.

    >>> [lease.num_samples for lease in epoch_leases(10, 4)]
    [4, 4, 2]
    """
    remaining: tuple[Span, ...] = ((start, num_train),) if start < num_train else ()
    leases = []
    while count_positions(remaining):
        taken, remaining = split_spans(remaining, batch)
        leases.append(Lease(taken, batch))
    return tuple(leases)
