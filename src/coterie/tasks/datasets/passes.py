"""Dataset wrappers for random augmentation and for streams.

Both wrappers accept indices across epochs: with n samples per epoch, sample i of epoch e has the
index e·n + i. Every reader can therefore tell the epoch from the index.
"""

from __future__ import annotations

import math
import random
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch
from torch.utils.data import IterableDataset, get_worker_info

from coterie.errors import JobError
from coterie.machine.dependencies.python_random import seed_python_states, write_python_states
from coterie.tasks.datasets.columns import Columnar
from coterie.tasks.datasets.samples import MapStyle, resolve_dataset
from coterie.tasks.inputs.processes import refusals

SampleTransform = Callable[[Any], Any]


class _EpochAware:
    """A dataset whose epoch is in shared memory, so that persistent DataLoader workers see it."""

    def __init__(self) -> None:
        self._data_epoch = torch.zeros((), dtype=torch.int64)
        self._data_epoch.share_memory_()  # type: ignore[no-untyped-call]

    def set_epoch(self, data_epoch: int) -> None:
        """Set the epoch of index 0, for loaders that index every epoch from 0."""
        self._data_epoch.fill_(data_epoch)


class Transformed(_EpochAware):
    """A dataset with a random augmentation that is seeded by the sample and the epoch.

    A sample is augmented identically on every agent, and differently in each epoch.

    Args:
        dataset: A map-style dataset.
        transform: The augmentation. It receives the first item of a tuple or list, or else the
            whole sample, and may draw from the global generators of torch, NumPy and `random`.
        seed: The seed of the augmentation.

    >>> noisy = Transformed([(torch.zeros(1), 7)], lambda image: image + torch.rand(1))
    >>> first, again, next_pass = noisy[0], noisy[0], noisy[1]
    >>> bool(first[0] == again[0]), bool(first[0] == next_pass[0]), first[1]
    (True, False, 7)
    """

    def __init__(self, dataset: MapStyle, transform: SampleTransform, seed: int = 0) -> None:
        self.dataset = dataset
        self.transform = transform
        self.seed = seed
        super().__init__()

    def __len__(self) -> int:
        return len(self.dataset)

    def __getitem__(self, index: int) -> Any:
        num_epochs, position = divmod(index, len(self.dataset))
        sample = self.dataset[position]
        with seeded_rng(self.seed, int(self._data_epoch) + num_epochs, position):
            if isinstance(sample, tuple | list):
                return type(sample)([self.transform(sample[0]), *sample[1:]])
            return self.transform(sample)


@contextmanager
def seeded_rng(*seed_parts: int) -> Iterator[None]:
    """Seed all CPU random generators, and restore them afterwards.

    >>> with seeded_rng(0, 1):
    ...     drawn = torch.rand(1)
    >>> with seeded_rng(0, 1):
    ...     bool(torch.rand(1) == drawn)
    True
    """
    seeds = np.random.SeedSequence(seed_parts).generate_state(2)
    saved_states = get_rng_states()
    torch.default_generator.manual_seed(int(seeds[0]))
    seed_python_states(int(seeds[1]), int(seeds[0]))
    try:
        yield
    finally:
        set_rng_states(saved_states)


def get_rng_states() -> tuple[Any, Any, Any]:
    """Return the states of the CPU generators of torch, NumPy and `random`."""
    return torch.default_generator.get_state(), np.random.get_state(), random.getstate()


def set_rng_states(states: tuple[Any, Any, Any]) -> None:
    """Restore what `get_rng_states` has returned."""
    torch.default_generator.set_state(states[0])
    write_python_states(states[1:])


class Streamed(_EpochAware):
    """A map-style view of a stream. Every agent reads the whole stream and keeps its own samples.

    Reading an earlier index restarts the stream. If the stream has a method `set_epoch`, as those
    of Hugging Face do, it is called at each restart.

    Args:
        stream: An iterable that can be restarted, such as an `IterableDataset`.
        num_samples: The number of samples per epoch, after which the rest is skipped. By default,
            it is the length of the stream, which is read once to count it if it has no `__len__`.

    Raises:
        JobError: If the stream is a one-time iterator, or `num_samples` is below 1.

    >>> stream = Streamed(range(5))
    >>> len(stream), stream.__getitems__([1, 3]), stream[0], stream[5 + 4]
    (5, [1, 3], 0, 4)
    """

    workers_refusal = refusals.STREAM
    max_counting_s = math.inf

    def __init__(self, stream: Iterable[Any], num_samples: int | None = None) -> None:
        if iter(stream) is stream:
            raise JobError(
                f"The stream is of type {type(stream).__name__} and can be read only once, but it "
                "must be restarted in each epoch. Pass an IterableDataset whose `__iter__` opens "
                "it."
            )
        if num_samples is not None and num_samples < 1:
            raise JobError(f"`num_samples` must be at least 1, but is {num_samples}.")
        self.stream = stream
        self._num_samples = num_samples
        super().__init__()
        self._iterator: Iterator[Any] | None = None
        self._current_epoch = self._num_read = 0  # the position of the iterator

    def __len__(self) -> int:
        if self._num_samples is None:
            self._num_samples = self._count_samples()
        return self._num_samples

    def __getitem__(self, index: int) -> Any:
        data_epoch, position = divmod(index, len(self))
        data_epoch += int(self._data_epoch)
        if self._iterator is None or data_epoch != self._current_epoch or position < self._num_read:
            self._restart(data_epoch)
        assert self._iterator is not None
        for sample in self._iterator:
            self._num_read += 1
            if self._num_read > position:
                return sample
        self._iterator = None
        raise JobError(
            f"The stream ended after {self._num_read} of {len(self)} samples. Set `num_samples` to "
            "a number that every epoch reaches."
        )

    def __getitems__(self, indices: Sequence[int]) -> list[Any]:
        found = {index: self[index] for index in sorted(set(indices))}
        return [found[index] for index in indices]

    def _restart(self, data_epoch: int) -> None:
        worker = get_worker_info()
        if worker is not None and worker.num_workers > 1:  # libraries would shard the stream
            raise JobError(
                "A `Streamed` dataset supports at most one DataLoader worker, but the loader has "
                f"{worker.num_workers}. Set num_workers=1."
            )
        set_epoch = getattr(self.stream, "set_epoch", None)
        if set_epoch is not None:
            set_epoch(data_epoch)
        self._iterator = iter(self.stream)
        self._current_epoch = data_epoch
        self._num_read = 0

    def _count_samples(self) -> int:
        try:
            num_samples = len(self.stream)  # type: ignore[arg-type]
        except TypeError:
            num_samples = sum(1 for _ in until_deadline(self.stream, self.max_counting_s))
        if num_samples < 1:
            raise JobError("The stream is empty. Check its path.")
        return num_samples


def until_deadline(stream: Iterable[Any], timeout_s: float) -> Iterator[Any]:
    """Yield the items of a stream that is being counted, or raise JobError if it seems endless.

    Only CPU time counts, so that a busy machine or a slow disk does not refuse a finite stream.
    """
    deadline_s = time.thread_time() + timeout_s
    for item in stream:
        if time.thread_time() > deadline_s:
            raise JobError(
                f"The iterable dataset has not ended within {timeout_s:g} s of CPU time, so its "
                "samples cannot be counted. Pass `coterie.Streamed(dataset, num_samples=N)` to the "
                "DataLoader. If the dataset is endless, choose an N that training does not reach."
            )
        yield item


def as_map_style(role: str, given: Any) -> MapStyle:
    """Resolve a dataset or a dataset factory, and wrap a stream in `Streamed`.

    >>> as_map_style("train", lambda: {1, 2}).__getitems__([1, 0])
    [2, 1]
    """
    is_factory = isinstance(given, type) or not (isinstance(given, MapStyle) or is_stream(given))
    found = given() if callable(given) and is_factory else given
    if isinstance(found, Streamed):
        return found  # counted only when its length is needed
    return Streamed(found) if is_stream(found) else resolve_dataset(role, found)


def is_stream(given: object) -> bool:
    """Return whether a dataset can be read only sequentially.

    >>> is_stream([1, 2]), is_stream({1, 2})
    (False, True)
    """
    is_numbered = isinstance(given, MapStyle) and not isinstance(given, IterableDataset)
    return isinstance(given, Iterable) and not (is_numbered or isinstance(given, Columnar))
