"""Draws the batches of a script's DataLoader in the same order on every agent.

A batch is a list of indices, which are fetched only by the agents that train on them. For an
iterable dataset it is a list of samples, so every agent reads the whole stream.
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Iterator, Sequence, Sized
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import chain, islice, pairwise
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import BatchSampler, DataLoader, IterableDataset, RandomSampler

from coterie.errors import JobError
from coterie.scripts.adapters.refusals import real_ranks_needed
from coterie.scripts.user_loop.batches.prefetch import (
    BatchFetcher,
    fetch_batch,
    pin_if_asked,
    tied_to_agent,
    unpack_samples,
)
from coterie.scripts.user_loop.batches.sampler_draws import MAX_HEAD_SAMPLES, take_batches
from coterie.scripts.user_loop.batches.worker_streams import uncollated
from coterie.tasks.datasets.passes import seeded_rng

STREAM_EPOCH_STEPS = 1000  # that the run counts as an epoch if the dataset has no length
LONG_EPOCH_ERROR = (
    "The sampler of the training DataLoader yields more than {num:,} indices in an epoch, which "
    "Coterie cannot share in a framework's loop. Shorten its epochs, as with `num_samples`, or run "
    "the script on one machine with --script-mode real-ranks --ranks 1."
)
Items = Sequence[Any]


@dataclass(frozen=True)
class EpochOrder:
    """The batches of an epoch, and what determines those of the following epochs."""

    batches: Sequence[Items]
    random_state: Tensor
    num_other_draws: int

    def state_dict(self) -> dict[str, Any]:
        """Return the order as tensors and numbers."""
        return {
            "indices": torch.from_numpy(np.fromiter(chain(*self.batches), np.int64)),
            "sizes": torch.tensor([*map(len, self.batches)], dtype=torch.int64),
            "random_state": self.random_state,
            "num_other_draws": self.num_other_draws,
        }


class ScriptBatches:
    """The batches of a loader, epoch by epoch.

    Samplers draw from a copy of torch's generator, because dropout advances the generator itself
    differently on each agent. The copy also makes the draws of the script's other loaders, so that
    a script without dropout gets the order that it has alone.
    """

    def __init__(self, loader: DataLoader[Any]) -> None:
        if loader.batch_sampler is None:
            raise real_ranks_needed("shared/loader", "`batch_size=None`")
        self._loader = loader
        self._is_stream = isinstance(loader.dataset, IterableDataset)
        has_workers = self._is_stream and loader.num_workers
        self._workers = uncollated(loader, loader.generator) if has_workers else None
        self._random_state = torch.get_rng_state()
        self._order: Sequence[Items] = ()
        self._flat_order: tuple[object, Items] = None, ()  # an order, and its samples
        self._ahead = deque[Items]()
        self._unread: Iterator[Items] = iter(())
        self._fetcher = BatchFetcher(loader, loader.dataset, self._batch_after, self._first_seed())
        self.num_other_draws = 0  # by other loaders, since this epoch began
        self.expected: Sequence[Items] = ()  # what will probably be fetched next, in order

    @property
    def stream(self) -> object:
        """The loader's dataset if it is iterable, and otherwise None."""
        return self._loader.dataset if self._is_stream else None

    def _first_seed(self) -> int:
        """Return a seed that follows the script's own, without drawing any of its numbers."""
        generator = torch.Generator().set_state(self._random_state)
        return int(torch.empty((), dtype=torch.int64).random_(generator=generator))

    def begin_epoch(self, first_step: int, num_skipped: int = 0) -> None:
        """Draw the batches of an epoch, and leave out the first `num_skipped` ones."""
        loader = self._loader
        with self.common_random(first_step):
            _draw_seeds([None] * self.num_other_draws)
            if self._workers is not None:
                # This thread starts the workers, and another one may have created the loader.
                self._workers.worker_init_fn = tied_to_agent(loader.worker_init_fn)
                self._unread = islice(map(unpack_samples, self._workers), num_skipped, None)
            else:
                _draw_seeds([loader.generator])
            if not self._is_stream:
                self._order = _list_epoch(loader)
        self.num_other_draws = 0
        self._ahead = deque(self._order[num_skipped:])
        if self._is_stream and self._workers is None:
            self._unread = islice(self._read_stream(first_step), num_skipped, None)
        self._fetcher.begin_epoch(first_step)

    def peek(self, num: int) -> list[Items]:
        """Return the next `num` batches, or fewer at the end of the epoch."""
        self._ahead.extend(islice(self._unread, max(0, num - len(self._ahead))))
        return list(islice(self._ahead, num))

    def take(self, num: int) -> list[Items]:
        """Return the next `num` batches, and advance past them."""
        return [self._ahead.popleft() for _ in self.peek(num)]

    def items_at(self, positions: Sequence[int]) -> Items:
        """Return the samples at some positions of this epoch's order."""
        if self._flat_order[0] is not self._order:
            self._flat_order = self._order, list(chain(*self._order))
        items = self._flat_order[1]
        return [items[position] for position in positions]

    @property
    def epoch_size(self) -> tuple[int, int]:
        """The numbers of batches and samples in this epoch, which are 0 for an iterable dataset."""
        return len(self._order), sum(map(len, self._order))

    @property
    def is_shuffled(self) -> bool:
        """Whether the order is random, so that no row continues a row of the previous batch."""
        return isinstance(getattr(self._loader.batch_sampler, "sampler", None), RandomSampler)

    @property
    def timed_obstacle(self) -> str:
        """Why an agent cannot form a batch from any samples of this epoch, or ""."""
        if self._is_stream:
            return "the dataset can only be read in order"
        if type(self._loader.batch_sampler) is not BatchSampler:
            return "the loader has its own batch sampler"
        return "the script skips batches" if len(self._ahead) < len(self._order) else ""

    def fetch(self, items: Items) -> Any:
        """Fetch and collate a batch or a part of one."""
        batch = self._loader.collate_fn([*items]) if self._is_stream else self._fetcher.fetch(items)
        return pin_if_asked(self._loader, batch)

    def fetch_here(self, items: Items) -> Any:
        """Fetch samples in this process, without disturbing what workers prefetch."""
        return self.fetch(items) if self._is_stream else fetch_batch(self._loader, items)

    @contextmanager
    def common_random(self, seed: int) -> Iterator[None]:
        """Draw the same random numbers on every agent within this block."""
        with seeded_rng(seed):
            torch.set_rng_state(self._random_state)
            yield
            self._random_state = torch.get_rng_state()

    @contextmanager
    def plain_random(self) -> Iterator[None]:
        """Give torch's generator the state that it would have alone, within this block."""
        with torch.random.fork_rng(devices=[]):
            torch.set_rng_state(self._random_state)
            _draw_seeds([None] * self.num_other_draws)
            yield

    def checksum(self) -> int:
        """Return a checksum of this epoch's order."""
        return zlib.crc32(np.fromiter(chain(*self._order), "<i8").tobytes())

    def order(self) -> EpochOrder:
        """Return the current order without copying it."""
        return EpochOrder(self._order, self._random_state, self.num_other_draws)

    def load_order(self, state: dict[str, Any]) -> None:
        """Adopt the order of an agent that is at the same batch."""
        self._random_state, self.num_other_draws = state["random_state"], state["num_other_draws"]
        if not self._is_stream:
            position = len(self._order) - len(self._ahead)
            self._order = [b.tolist() for b in state["indices"].split(state["sizes"].tolist())]
            self._ahead = deque(self._order[position:])

    @property
    def batch_size(self) -> int:
        """The loader's batch size, or the mean size if its batch sampler does not state one."""
        stated = getattr(self._loader.batch_sampler, "batch_size", None)
        return stated or -(-sum(map(len, self._order)) // len(self._order))

    def planning_loader(self, accumulate: int) -> DataLoader[Any]:
        """Return a loader with one batch for each step, from which the run is planned."""
        samples: Any = self._loader.dataset
        step_size = self.batch_size * accumulate
        _, num = self.epoch_size
        if self._is_stream:
            num = len(samples) if isinstance(samples, Sized) else STREAM_EPOCH_STEPS * step_size
            samples = list(chain(*self.peek(accumulate)))
        repeated: Any = _Repeated(samples, num)
        return DataLoader(repeated, min(step_size, num), collate_fn=self._loader.collate_fn)

    def _read_stream(self, seed: int) -> Iterator[Items]:
        loader: Any = self._loader
        batches = iter(BatchSampler(loader.dataset, loader.batch_size, loader.drop_last))
        while True:
            with self.common_random(seed := seed + 1):
                batch = next(batches, None)
            if batch is None:
                return
            yield batch

    def _batch_after(self, items: Items) -> Items:
        return next((after for each, after in pairwise(self.expected) if each == items), ())


def _list_epoch(loader: DataLoader[Any]) -> list[list[int]]:
    """Return the batches of an epoch, unless the sampler is too long for the memory."""
    num_samples = len(loader.dataset) if isinstance(loader.dataset, Sized) else 0
    max_samples = max(MAX_HEAD_SAMPLES, 2 * num_samples)
    numbered = (map(int, batch) for batch in loader.batch_sampler or ())
    batches, is_complete = take_batches(numbered, max_samples)
    if not is_complete:
        raise JobError(LONG_EPOCH_ERROR.format(num=max_samples))
    return batches


def _draw_seeds(generators: Sequence[torch.Generator | None]) -> None:
    """Draw the seed for its workers with which each iteration over a DataLoader begins."""
    for generator in generators:
        torch.empty((), dtype=torch.int64).random_(generator=generator)


@dataclass(frozen=True)
class _Repeated:
    samples: Any
    num: int

    def __len__(self) -> int:
        return self.num

    def __getitem__(self, index: int) -> Any:
        return self.samples[index % len(self.samples)]
