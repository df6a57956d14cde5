"""The loader that a script iterates over when it is one of several agents.

An iteration in which the script takes optimizer steps is an epoch, and yields this agent's part of
each batch. An iteration without steps, such as one that measures the training accuracy, yields all
samples and is not counted. Under `torch.no_grad()` that is known at once; otherwise it shows when
the script asks for more after its first batch. An iteration inside an epoch that has taken steps
is expected to read only.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import DataLoader, SequentialSampler

from coterie.agents.user_loop.loop import ScriptLoop, StartWorker
from coterie.agents.user_loop.micro_batches import split_batch
from coterie.agents.user_loop.prefetch import BatchFetcher, fetch_batch
from coterie.agents.user_loop.proxies import LoaderProxy
from coterie.errors import JobError
from coterie.tasks.loss_weights import script_weight
from coterie.tasks.passes import Streamed
from coterie.tasks.samples import MapStyle, to_device

NUM_DISCARDED = 2  # samples that do not count: one has no variance to normalize by
ORDER_WARNING = (
    "The script iterated over the prepared loader without optimizer steps. It received every "
    "sample, but not in the order of the dataset. Put that loop inside `with torch.no_grad():` to "
    "keep the order."
)
RESIZED_ERROR = (
    "The {what} changed from {before:,} to {now:,} after me.prepare, which several agents do not "
    "support. Keep it constant, or train each stage in a run of its own."
)


@dataclass(frozen=True)
class _Iteration:
    """An iteration over the loader that may be an epoch."""

    num_earlier_step_calls: int


class SharedLoader(LoaderProxy):
    """Yields this agent's part of each batch, so that all agents together see each sample once.

    If other agents received all samples of an epoch, it yields one small batch whose gradient is
    discarded, because scripts often print the last loss or divide by the number of batches.
    """

    _loader: DataLoader[Any]

    def __init__(
        self,
        loader: DataLoader[Any],
        loop: ScriptLoop,
        start_worker: StartWorker,
        device: str,
        samples: MapStyle | None = None,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        self._loader, self._loop, self._start_worker = loader, loop, start_worker
        self._device, self._warn = torch.device(device), warn
        self._samples: Any = loader.dataset if samples is None else samples
        self._fetcher = BatchFetcher(loader, self._samples, loop.likely_next_batch)
        self._first_sizes: dict[str, int] = {}  # in the first epoch
        self._trains_without_grad = False  # as a generator under no_grad that feeds the loop
        self._open: _Iteration | None = None  # the one that gave the latest batch, until it ends

    def __iter__(self) -> Iterator[Any]:
        if self._open and self._loop.num_step_calls > self._open.num_earlier_step_calls:
            num_skipped = yield from self._read(self._plain_batches())
        elif torch.is_grad_enabled() or self._trains_without_grad:
            seen = yield from self._train(may_only_read=True)
            num_skipped = None if seen is None else (yield from self._read_rest(seen))
        else:
            num_skipped = yield from self._read(self._plain_batches())
            self._trains_without_grad = num_skipped is not None
        if num_skipped is not None:  # the script trains after all
            yield from self._train(num_skipped - num_skipped % self._loop.accumulate)

    def _train(
        self, num_skipped: int = 0, may_only_read: bool = False
    ) -> Generator[Any, None, list[Sequence[int]] | None]:
        """Yield the batches of an epoch. If the script only reads, return those it has seen."""
        loop, seen = self._loop, list[Sequence[int]]()
        self._check_sizes()
        was_in_epoch, num_calls = loop.is_in_epoch, loop.num_step_calls
        loop.enter_epoch(self._start_worker)
        self._open = iteration = _Iteration(num_calls)
        loop.is_peeking = True
        self._fetcher.begin_epoch()
        try:
            while (indices := loop.next_batch()) is not None:
                seen.append(indices)
                self._open = iteration
                if len(seen) > num_skipped:
                    yield self._training_batch(indices)
                else:
                    loop.pass_over_batch()
                if may_only_read and len(seen) == loop.accumulate and loop.is_only_reading:
                    return seen
            if not seen:
                seen.append(range(min(NUM_DISCARDED, len(self._samples))))
                with loop.discarding():
                    yield self._fetch(seen[0])
                    may_step_later = loop.has_run_backward and loop.accumulate > 1
                if may_only_read and not may_step_later and loop.num_step_calls == num_calls:
                    return seen
            loop.is_peeking = False
            return None
        except GeneratorExit:
            if self._open is iteration:
                loop.end_peek()
            raise
        finally:
            if self._open is iteration:
                self._open = None
            loop.is_in_epoch = was_in_epoch and loop.num_step_calls == num_calls

    def _read_rest(self, seen: list[Sequence[int]]) -> Generator[Any, None, int | None]:
        """Yield the samples that were not seen, in as many batches as the loader has left."""
        self._loop.undo_epoch()
        num_train = len(self._samples)
        known = {index % num_train for indices in seen for index in indices}
        offset = seen[0][0] // num_train * num_train  # samples may be numbered through all epochs
        is_ordered = isinstance(self._loader.sampler, SequentialSampler)
        is_shuffled = not is_ordered and not isinstance(self._samples, Streamed)
        order = torch.randperm(num_train).tolist() if is_shuffled else range(num_train)
        rest = [offset + index for index in order if index not in known]
        num_batches = max(1, min(len(self) - len(seen), len(rest) // NUM_DISCARDED))
        batches = split_batch(rest, num_batches) if rest else ()
        num_read = yield from self._read(self._fetch_all(batches))
        if num_read is not None:
            self._loop.raise_if_step_was_missed()
            return len(seen) + num_read
        if is_ordered:
            self._warn(ORDER_WARNING)
        return None

    def _read(self, batches: Iterable[Any]) -> Generator[Any, None, int | None]:
        """Yield batches that the script only reads, for example to evaluate the model.

        If the script steps on one after all, that step is ignored, and the number of batches before
        it is returned: the script has skipped them.
        """
        loop = self._loop
        for number, batch in enumerate(batches):
            num_ignored, loop.is_reading = loop.num_ignored_steps, True
            try:
                yield to_device(batch, self._device)
            finally:
                loop.is_reading = False
            if loop.num_ignored_steps > num_ignored:
                return number
        return None

    def _plain_batches(self) -> Iterable[Any]:
        if self._samples is self._loader.dataset and not isinstance(self._samples, Streamed):
            return self._loader
        num_train, size = len(self._samples), self._batch_size
        return self._fetch_all(
            [range(at, min(at + size, num_train)) for at in range(0, num_train, size)]
        )

    def _fetch_all(self, batches: Sequence[Sequence[int]]) -> Iterator[Any]:
        return (fetch_batch(self._loader, indices, self._samples) for indices in batches)

    def _training_batch(self, indices: Sequence[int]) -> Any:
        data = self._fetch(indices)
        if (weight := script_weight(self._loop.model, data)) is not None:
            self._loop.weigh(weight, is_inferred=True)
        return data

    def _fetch(self, indices: Sequence[int]) -> Any:
        return to_device(self._fetcher.fetch(indices), self._device)

    def _check_sizes(self) -> None:
        """Raise JobError if the dataset or the batch has been resized since the first epoch."""
        batch_size = getattr(self._loader.batch_sampler, "batch_size", self._batch_size)
        sizes = {"length of the dataset": len(self._samples), "batch size": batch_size}
        self._first_sizes = self._first_sizes or {**sizes, "batch size": self._batch_size}
        for what, before in self._first_sizes.items():
            if sizes[what] != before:
                raise JobError(RESIZED_ERROR.format(what=what, before=before, now=sizes[what]))

    @property
    def _batch_size(self) -> int:
        assert self._loader.batch_size is not None
        return self._loader.batch_size

    def __len__(self) -> int:
        """Return the number of batches in an epoch, as on one machine."""
        return math.ceil(len(self._samples) / self._batch_size)
