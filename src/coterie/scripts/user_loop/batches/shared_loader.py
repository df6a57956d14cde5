"""The loader that a script iterates over when it is one of several agents.

An iteration in which the script takes optimizer steps is an epoch, and yields this agent's part of
each batch. An iteration without steps, such as one that measures the training accuracy, yields all
samples and is not counted. Under `torch.no_grad()` that is known at once; otherwise it shows when
the script asks for more after its first batch. An iteration inside an epoch that has taken steps
is expected to read only.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import DataLoader, RandomSampler, SequentialSampler

from coterie.errors import JobError
from coterie.scripts.user_loop.batches.drawn_batches import UNTRAINED_ERROR, DrawnSamples
from coterie.scripts.user_loop.batches.prefetch import BatchFetcher, fetch_batch, pin_if_asked
from coterie.scripts.user_loop.batches.read_ahead import SKIPPED_PROBLEM, Pace
from coterie.scripts.user_loop.loop import ScriptLoop
from coterie.scripts.user_loop.proxies import LoaderProxy
from coterie.scripts.user_loop.steps.micro_batches import NUM_FILLER, split_batch
from coterie.scripts.user_loop.thread_handoff import StartWorker
from coterie.tasks.datasets.passes import Streamed
from coterie.tasks.datasets.samples import MapStyle, to_device
from coterie.tasks.loss_weights import script_weight

ORDER_PROBLEM = (
    "The script has iterated over the prepared loader without optimizer steps, and has received "
    "the samples in another order than that of the dataset. Put that loop inside "
    "`with torch.no_grad():`, or give it a DataLoader that is not prepared."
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

    If other agents received all samples of an epoch, it yields one batch whose gradient is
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
    ) -> None:
        self._loader = loader
        self._loop = loop
        self._start_worker = start_worker
        self._device = torch.device(device)
        self._samples: Any = loader.dataset if samples is None else samples
        seed = loop.order.seed if loop.order else 0
        self._fetcher = BatchFetcher(loader, self._samples, loop.likely_next_batch, seed)
        self._first_sizes: dict[str, int] = {}  # in the first epoch
        self._trains_without_grad = False  # as a generator under no_grad that feeds the loop
        self._open: _Iteration | None = None  # the one that gave the latest batch, until it ends

    def __iter__(self) -> Iterator[Any]:
        num_ignored = self._loop.num_ignored_steps
        if self._open and self._loop.num_step_calls > self._open.num_earlier_step_calls:
            num_skipped = yield from self._read(self._plain_batches())
        elif torch.is_grad_enabled() or self._trains_without_grad:
            seen = yield from self._train(may_only_read=True)
            has_trained = self._loop.num_ignored_steps > num_ignored
            num_skipped = None if seen is None else (yield from self._read_rest(seen, has_trained))
        else:
            num_skipped = yield from self._read(self._plain_batches())
            self._trains_without_grad = num_skipped is not None
        if num_skipped is not None:  # the script trains after all
            is_untraced = self._loop.pace is Pace.UNKNOWN and self._loop.tracer.lag is None
            if is_untraced and num_skipped >= self._loop.accumulate:
                self._loop.report_inexact(SKIPPED_PROBLEM.format(num=num_skipped + 1))
            yield from self._train(num_skipped - num_skipped % self._loop.accumulate)

    def _train(
        self, num_skipped: int = 0, may_only_read: bool = False
    ) -> Generator[Any, None, list[Sequence[int]] | None]:
        """Yield the batches of an epoch. If the script only reads, return those it has seen."""
        loop = self._loop
        seen = list[Sequence[int]]()
        num_seen = 0
        self._check_sizes()
        was_in_epoch = loop.is_in_epoch
        num_calls = loop.num_step_calls
        num_ignored = loop.num_ignored_steps
        loop.enter_epoch(self._start_worker)
        self._open = iteration = _Iteration(num_calls)
        loop.is_peeking = not (loop.reads_ahead and loop.is_in_step)
        self._fetcher.begin_epoch(loop.num_epochs)
        try:
            while (indices := loop.next_batch()) is not None:
                num_seen += 1
                if num_seen <= loop.accumulate + 1:  # An epoch may be endless.
                    seen.append(indices)
                self._open = iteration
                if num_seen > num_skipped:
                    yield self._training_batch(indices)
                else:
                    loop.pass_over_batch()
                is_early = may_only_read and num_seen <= loop.accumulate + 1
                if is_early and (loop.is_only_reading or loop.num_ignored_steps > num_ignored):
                    return seen
            if not seen and not (loop.reads_ahead and not loop.is_over):
                seen.append(self._filler())
                if not (yield from self._discard(seen[0])) and may_only_read:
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

    def _filler(self) -> Sequence[int]:
        order = self._loop.order
        is_whole = self._loop.needs_whole_filler
        return order.filler(is_whole) if order else range(min(NUM_FILLER, len(self._samples)))

    def _discard(self, indices: Sequence[int]) -> Generator[Any, None, bool]:
        """Yield a batch that does not count, and return whether the script seems to train."""
        loop = self._loop
        num_calls = self._loop.num_step_calls
        with loop.discarding():
            for _ in range(loop.accumulate):
                yield self._fetch(indices)
                if loop.has_run_backward:  # otherwise it may fetch a whole step first
                    break
            may_step_later = loop.reads_ahead or (loop.has_run_backward and loop.accumulate > 1)
        return may_step_later or loop.num_step_calls > num_calls

    def _unseen_batches(self, seen: list[Sequence[int]]) -> Iterable[Sequence[int]]:
        """Return the other samples, in about as many batches as the loader has left."""
        if isinstance(self._samples, DrawnSamples):
            raise JobError(UNTRAINED_ERROR)
        order = self._loop.order
        num_train = len(self._samples)
        if order is not None and order.has_sampler:
            counts = Counter(index for indices in seen for index in indices)
            rests = (_without(batch, counts) for batch in order.latest_batches())
            return filter(None, rests)
        known = {index % num_train for indices in seen for index in indices}
        offset = seen[0][0] // num_train * num_train  # samples may be numbered through all epochs
        is_shuffled = isinstance(self._loader.sampler, RandomSampler)
        indices = torch.randperm(num_train).tolist() if is_shuffled else range(num_train)
        rest = [offset + index for index in indices if index not in known]
        rest = rest[: (self._loop.num_positions or num_train) - len(known)]
        num_batches = max(1, min(len(self) - len(seen), len(rest) // NUM_FILLER))
        return split_batch(rest, num_batches) if rest else ()

    def _read_rest(
        self, seen: list[Sequence[int]], has_trained: bool
    ) -> Generator[Any, None, int | None]:
        """Yield the samples that were not seen, unless the script has trained on the last batch."""
        self._loop.undo_epoch()
        num_read: int | None = -1
        if not has_trained:
            num_read = yield from self._read(self._fetch_all(self._unseen_batches(seen)))
        if num_read is not None:
            self._loop.raise_if_step_was_missed()
            return len(seen) + num_read
        if isinstance(self._loader.sampler, SequentialSampler):
            first = [index % len(self._samples) for indices in seen for index in indices]
            if first != [*range(len(first))]:
                self._loop.report_inexact(ORDER_PROBLEM)
        return None

    def _read(self, batches: Iterable[Any]) -> Generator[Any, None, int | None]:
        """Yield batches that the script only reads, for example to evaluate the model.

        If the script steps on one after all, that step is ignored, and the number of batches before
        it is returned: the script has skipped them.
        """
        loop = self._loop
        for number, batch in enumerate(batches):
            num_ignored = loop.num_ignored_steps
            loop.is_reading = True
            try:
                yield self._deliver(batch)
            finally:
                loop.is_reading = False
            if loop.num_ignored_steps > num_ignored:
                return number
        return None

    def _plain_batches(self) -> Iterable[Any]:
        if (order := self._loop.order) is not None and (order.has_sampler or not order.is_regular):
            return self._fetch_all(order.latest_batches())
        if self._samples is self._loader.dataset and not isinstance(self._samples, Streamed):
            return self._loader
        num_train = self._loop.num_positions or len(self._samples)
        size = self._batch_size
        return self._fetch_all(
            range(at, min(at + size, num_train)) for at in range(0, num_train, size)
        )

    def _fetch_all(self, batches: Iterable[Sequence[int]]) -> Iterator[Any]:
        return (fetch_batch(self._loader, indices, self._samples) for indices in batches)

    def _training_batch(self, indices: Sequence[int]) -> Any:
        data = self._fetch(indices)
        step = self._loop.newest_step
        assert step is not None
        if (weight := script_weight(self._loop.model, data)) is not None:
            step.infer_weight(weight)
        if self._loop.loss_check is not None and step.parts[step.num_given - 1].scale:
            self._loop.loss_check.watch(data, indices)
        return data

    def _fetch(self, indices: Sequence[int]) -> Any:
        return self._deliver(self._fetcher.fetch(indices))

    def _deliver(self, batch: Any) -> Any:
        batch = to_device(batch, self._device)
        batch = pin_if_asked(self._loader, batch)
        if self._loop.pace is Pace.UNKNOWN:
            self._loop.tracer.note(batch)
        return batch

    def _check_sizes(self) -> None:
        """Raise JobError if the dataset or the batch has been resized since the first epoch."""
        batcher: Any = self._loader.batch_sampler
        batch_size = batcher.batch_size if self._loader.batch_size else self._batch_size
        sizes = {"length of the dataset": len(self._samples), "batch size": batch_size}
        self._first_sizes = self._first_sizes or {**sizes, "batch size": self._batch_size}
        for what, before in self._first_sizes.items():
            if sizes[what] != before:
                raise JobError(RESIZED_ERROR.format(what=what, before=before, now=sizes[what]))

    @property
    def _batch_size(self) -> int:
        return self._loader.batch_size or self._loop.batch_size // self._loop.accumulate

    def __len__(self) -> int:
        """Return the number of batches in an epoch, as on one machine."""
        return math.ceil((self._loop.num_positions or len(self._samples)) / self._batch_size)


def _without(batch: Sequence[int], counts: Counter[int]) -> list[int]:
    """Return a batch without the samples in `counts`, and subtract those from `counts`."""
    rest = []
    for index in batch:
        if counts[index]:
            counts[index] -= 1
        else:
            rest.append(index)
    return rest
