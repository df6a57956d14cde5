"""Maps the positions that an agent leases to its parts of the batches of a script's loader.

Batch `n` of an epoch has the positions from `n * batch_size` on. If a batch sampler forms batches
of varying size, each still has `batch_size` positions, and its samples are spread evenly over them.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from torch.utils.data import (
    BatchSampler,
    DataLoader,
    RandomSampler,
    SequentialSampler,
    default_collate,
)

from coterie.errors import JobError
from coterie.leases import epoch_order
from coterie.scripts.user_loop.batches.drawn_batches import NUM_BATCHES, DrawnSamples
from coterie.scripts.user_loop.batches.sampler_draws import SamplerDraws
from coterie.scripts.user_loop.batches.worker_streams import WorkerStream
from coterie.scripts.user_loop.steps.micro_batches import (
    NUM_FILLER,
    MicroBatch,
    StepBatches,
    split_step,
    whole_batches,
)
from coterie.tasks.datasets.passes import Streamed, Transformed
from coterie.tasks.datasets.samples import MapStyle

EMPTY_ERROR = "The prepared loader yields no batches. Lower batch_size, or pass drop_last=False."
LENGTH_ERROR = (
    "The loader's sampler yields {now:,} {what} in epoch {epoch}, but Coterie expected {before:,}. "
    "Make it yield the same number in every epoch, and return that number from `__len__`. An "
    "endless sampler must not have that method."
)


class BatchOrder:
    """The batches that a loader forms in each epoch.

    >>> loader = DataLoader(range(11), batch_size=4, drop_last=True)
    >>> order = BatchOrder(loader, loader.dataset, accumulate=2)
    >>> order.num_positions, [part.indices for part in order.step(0, range(4)).parts]
    (8, [[0, 1], [4, 5]])
    """

    def __init__(
        self,
        loader: DataLoader[Any],
        samples: MapStyle,
        accumulate: int = 1,
        seed: int = 0,
        report: Callable[[int, int], None] = lambda epoch, digest: None,
    ) -> None:
        self._samples = samples
        self._accumulate = accumulate
        self.seed = seed
        self._report = report
        self._reported_epoch = -1
        self.has_coupled_samples = False  # whether agents compute on each whole batch together
        self.keeps_rows = False  # whether an agent needs the same rows of all batches of a step
        batcher: Any = loader.batch_sampler
        self.is_regular = type(batcher) is BatchSampler  # only the last batch may be smaller
        if isinstance(samples, WorkerStream):
            self.is_regular = all(len(each) == loader.batch_size for each in samples.batches[:-1])
        # With another collate function, the shape of a sample may depend on the rest of its batch.
        self.has_equal_shapes = loader.collate_fn is default_collate or isinstance(
            samples, DrawnSamples
        )
        sampler = batcher.sampler if self.is_regular else None
        self.is_sequential = isinstance(samples, Streamed) or (
            type(sampler) is SequentialSampler and len(sampler) == len(samples)
        )
        is_derived = self.is_sequential or _is_unseeded_shuffle(sampler, len(samples))
        self._draws = None if is_derived else SamplerDraws(loader, seed, len(samples))
        self.batch_size, self.num_positions = self._measure(batcher)
        if not self.num_positions:
            raise JobError(EMPTY_ERROR)
        self.num_batches = -(-self.num_positions // self.batch_size)
        if self._draws is not None:
            self._draws.max_batches = self.num_batches

    def _measure(self, batcher: Any) -> tuple[int, int]:
        """Return the number of positions in a batch and in an epoch."""
        if isinstance(self._samples, WorkerStream) and not self.is_regular:
            return batcher.batch_size, batcher.batch_size * len(self._samples.batches)
        if self._draws is None or (self.is_regular and hasattr(batcher.sampler, "__len__")):
            num = len(batcher.sampler if self._draws else self._samples)
            size = batcher.batch_size
            return size, num - num % size if batcher.drop_last else num
        first = self._draws.epoch(0)
        sizes = [len(batch) for batch in first.head]
        size = max(sizes, default=1)
        if first.rest is not None:
            try:
                return size, size * len(batcher)
            except TypeError, NotImplementedError:
                return size, size * NUM_BATCHES
        if self.is_regular:
            return size, sum(sizes)
        return size, size * len(sizes)

    @property
    def has_sampler(self) -> bool:
        """Whether the order comes from iterating over the script's sampler."""
        return self._draws is not None

    def batch(self, epoch: int, number: int) -> Sequence[int]:
        """Return the dataset indices of a whole batch."""
        start = number * self.batch_size
        indices: Sequence[int] = range(start, min(start + self.batch_size, self.num_positions))
        if self._draws is not None:
            indices = self._drawn_batch(epoch, number)
        elif isinstance(self._samples, WorkerStream):
            indices = self._samples.batches[number]
        elif not self.is_sequential:
            shuffled = epoch_order(len(self._samples), self.seed, epoch, ())
            indices = shuffled[start : start + len(indices)].tolist()
        if isinstance(self._samples, Streamed | Transformed):  # numbered through all epochs
            return [epoch * len(self._samples) + index for index in indices]
        return indices

    def latest_batches(self) -> Iterator[Sequence[int]]:
        """Yield the batches of an epoch without advancing the sampler, which all must do alike."""
        epoch = max(0, self._draws.latest_epoch) if self._draws else 0
        return (self.batch(epoch, number) for number in range(self.num_batches))

    def filler(self, is_whole: bool = False) -> Sequence[int]:
        """Return samples that can be collated, for a batch that does not count."""
        return next(self.latest_batches())[: None if is_whole else NUM_FILLER]

    def begin_epoch(self, epoch: int) -> None:
        """Note that the script begins to iterate over this epoch."""
        if self._draws is not None and epoch > self._reported_epoch:
            self._draws.forget_if_relabelled(epoch)

    def confirm(self, epoch: int) -> None:
        """Report a checksum of an epoch's order once, so that agents can be compared."""
        if self._draws is not None and epoch > self._reported_epoch:
            self._reported_epoch = epoch
            self._drawn_batch(epoch, 0)
            drawn = self._draws.epoch(epoch)
            if self.is_regular and drawn.rest is None and not drawn.chunks:
                _check_length("samples", sum(map(len, drawn.head)), self.num_positions, epoch)
            self._report(epoch, zlib.crc32(repr(drawn.head).encode()))

    def _drawn_batch(self, epoch: int, number: int) -> list[Any]:
        assert self._draws is not None
        batch = self._draws.batch(epoch, number)
        drawn = self._draws.epoch(epoch)
        if drawn.rest is None:
            _check_length("batches", drawn.num_batches, self.num_batches, epoch)
        elif drawn.num_batches > self.num_batches:
            _check_length("or more batches", drawn.num_batches, self.num_batches, epoch)
        assert batch is not None
        return batch

    def step(
        self, epoch: int, positions: Sequence[int], min_samples: int = 1, number: int = 0
    ) -> StepBatches:
        """Return the micro-batches at these positions, or filler for step `number` without any."""
        size = self.batch_size * self._accumulate
        offsets: dict[int, list[int]] = {}
        for position in positions:
            offsets.setdefault(position // size, []).append(position % size)
        if len(offsets) > 1:  # some strategies lease samples regardless of batches
            parts = (part for n, at in offsets.items() for part in self._parts(epoch, n, at)[1])
            if indices := [index for part in parts for index in part]:
                return split_step(indices, self._accumulate, min_samples)
        number = min(offsets, default=number)
        batches, own = self._parts(epoch, number, offsets.get(number, []))
        num_samples = sum(map(len, batches))
        num_parts = self._accumulate
        is_short = len(own) < num_parts or min(map(len, own)) < min_samples
        is_pooled = self.is_regular  # Otherwise, all batches count equally.
        if any(own) and is_short and is_pooled and num_samples > 1 and not self.has_coupled_samples:
            indices = [index for part in own for index in part]
            return StepBatches(split_step(indices, num_parts, min_samples).parts, number)
        filler = MicroBatch(next(filter(None, own), self.filler())[:NUM_FILLER], scale=0.0)
        micro_batches = [filler] * num_parts
        for at, (part, batch) in enumerate(zip(own, batches, strict=True)):
            if part:
                copies = -(-min_samples // len(part))
                scale = 1.0 if is_pooled else num_samples / len(batches) / len(batch)
                micro_batches[at] = MicroBatch(part * copies, copies, scale)
        return StepBatches(tuple(micro_batches), number, num_samples / self._step_size(number))

    def whole_step(
        self, epoch: int, positions: Sequence[int], number: int, is_padded: bool, mirrors: bool
    ) -> StepBatches:
        """Return the whole micro-batches at consecutive positions, or step `number` without any.

        The other micro-batches are mirrored, or replaced by filler. With `is_padded`, filler also
        completes the short last step of an epoch.
        """
        grid = self.batch_size * self._accumulate
        number, start = divmod(positions[0], grid) if positions else (number, 0)
        batches = self._step_batches(epoch, number)
        size = self._step_size(number)
        num_samples = sum(map(len, batches))
        filler = MicroBatch(batches[0][: None if mirrors else NUM_FILLER], scale=0.0)
        parts = [filler] * (self._accumulate if is_padded else len(batches))
        if mirrors:
            parts[: len(batches)] = [MicroBatch([*b], scale=0.0, is_mirrored=True) for b in batches]
        for at in whole_batches(start, start + len(positions), size, len(batches)):
            scale = 1.0 if self.is_regular else num_samples / len(batches) / len(batches[at])
            parts[at] = MicroBatch(list(batches[at]), scale=scale)
        num_padded = len(parts) - len(batches) if mirrors else 0
        return StepBatches(
            tuple(parts), number, num_samples / size, is_whole=True, num_padded=num_padded
        )

    def _step_batches(self, epoch: int, step: int) -> list[Sequence[int]]:
        numbers = range(step * self._accumulate, self.num_batches)[: self._accumulate]
        return [self.batch(epoch, number) for number in numbers]

    def _step_size(self, number: int) -> int:
        size = self.batch_size * self._accumulate
        return min(size, self.num_positions - number * size)

    def _parts(
        self, epoch: int, step: int, offsets: Sequence[int]
    ) -> tuple[list[Sequence[int]], list[list[int]]]:
        """Return the batches of a step, and the samples of each at these offsets into the step.

        The batches are interleaved, so that consecutive offsets hold the same rows of each.
        """
        batches = self._step_batches(epoch, step)
        size = self._step_size(step)
        if len(batches) == 1 and len(batches[0]) == size:
            return batches, [[batches[0][offset] for offset in offsets]]
        if self.keeps_rows and all(len(batch) * len(batches) == size for batch in batches):
            own = [offset // len(batches) for offset in offsets if offset % len(batches) == 0]
            return batches, [[batch[row] for row in own] for batch in batches]
        rows = sorted(
            ((row + 0.5) / len(batch), at, row)
            for at, batch in enumerate(batches)
            for row in range(len(batch))
        )
        parts: list[list[int]] = [[] for _ in batches]
        for offset in offsets:
            for _, at, row in rows[offset * len(rows) // size : (offset + 1) * len(rows) // size]:
                parts[at].append(batches[at][row])
        return batches, parts


def _is_unseeded_shuffle(sampler: object, num_samples: int) -> bool:
    """Return whether this is the sampler of `shuffle=True` without a generator."""
    if type(sampler) is not RandomSampler or sampler.generator is not None:
        return False
    return not sampler.replacement and len(sampler) == len(sampler.data_source) == num_samples


def _check_length(what: str, now: int, before: int, epoch: int) -> None:
    if now != before:
        raise JobError(LENGTH_ERROR.format(what=what, now=now, before=before, epoch=epoch + 1))
