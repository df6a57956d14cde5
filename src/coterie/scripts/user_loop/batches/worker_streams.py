"""Reads an iterable dataset in the order that the workers of its DataLoader give.

Each worker forms batches from its own copy of the dataset, and the loader takes them in turns.
Every agent therefore starts the same workers with the same seeds.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sized
from functools import cached_property
from itertools import accumulate, chain, zip_longest
from typing import Any

import torch
from torch.utils.data import DataLoader

from coterie.errors import JobError
from coterie.scripts.user_loop.batches.prefetch import pack_samples, tied_to_agent, unpack_samples
from coterie.tasks.datasets.passes import Streamed, until_deadline

MAX_COUNTING_S = 60.0  # after which a script's stream is taken to be endless
RESIZED_ERROR = (
    "The DataLoader's workers formed batches of other sizes than in the first epoch. Give each "
    "worker the same number of samples in every epoch, or set num_workers=0."
)


def uncollated(loader: DataLoader[Any], generator: torch.Generator | None) -> DataLoader[Any]:
    """Return a loader with the same workers, whose batches `unpack_samples` turns into lists."""
    return DataLoader(
        loader.dataset,
        loader.batch_size,
        num_workers=loader.num_workers,
        collate_fn=pack_samples,
        drop_last=loader.drop_last,
        timeout=loader.timeout,
        worker_init_fn=tied_to_agent(loader.worker_init_fn),
        multiprocessing_context=loader.multiprocessing_context,
        generator=generator,
        prefetch_factor=loader.prefetch_factor,
        persistent_workers=loader.persistent_workers,
    )


class _WorkerSamples:
    """The samples of a loader's batches, in an order that depends only on the epoch."""

    def __init__(self, loader: DataLoader[Any]) -> None:
        self._loader = loader
        self._epoch = 0
        self._first_state = (loader.generator or torch.Generator()).get_state()

    def set_epoch(self, epoch: int) -> None:
        self._epoch = epoch
        if callable(set_epoch := getattr(self._loader.dataset, "set_epoch", None)):
            set_epoch(epoch)

    @cached_property
    def sizes(self) -> list[int]:
        timeout_s = math.inf if isinstance(self._loader.dataset, Sized) else MAX_COUNTING_S
        return [len(batch) for batch in until_deadline(self._batches(), timeout_s)]

    def __len__(self) -> int:
        return sum(self.sizes)

    def __iter__(self) -> Iterator[Any]:
        return chain.from_iterable(self._checked_batches())

    def _checked_batches(self) -> Iterator[list[Any]]:
        for size, batch in zip_longest(self.sizes, self._batches()):
            if batch is None or len(batch) != size:
                raise JobError(RESIZED_ERROR)
            yield batch

    def _batches(self) -> Iterator[list[Any]]:
        generator = torch.Generator().set_state(self._first_state)
        for _ in range(self._epoch):  # each epoch draws one seed for its workers
            torch.empty((), dtype=torch.int64).random_(generator=generator)
        return map(unpack_samples, uncollated(self._loader, generator))


class WorkerStream(Streamed):
    """A map-style view of a stream with workers. The last batch of each worker may be short."""

    stream: _WorkerSamples

    def __init__(self, loader: DataLoader[Any]) -> None:
        super().__init__(_WorkerSamples(loader))

    @cached_property
    def batches(self) -> list[range]:
        """The indices of each batch of an epoch."""
        sizes = self.stream.sizes
        return [
            range(stop - size, stop) for size, stop in zip(sizes, accumulate(sizes), strict=True)
        ]
