"""Draws the batches of a script's sampler, with the same result on each agent.

An epoch may be huge or endless, so only a part of it is held in memory.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch
from torch.utils.data import DataLoader

from coterie.tasks.datasets.passes import get_rng_states, seeded_rng, set_rng_states

CHUNK_SAMPLES = 10**6  # far more than a round has
MAX_HEAD_SAMPLES = 10**7
Batches = list[list[Any]]
GeneratorStates = dict[torch.Generator, torch.Tensor]


def head_size(num_samples: int) -> int:
    """Return how many indices are drawn at once from a sampler for a dataset of this length.

    A sampler without a length that yields more of them counts as endless.
    """
    return min(CHUNK_SAMPLES + 4 * num_samples, MAX_HEAD_SAMPLES)


def take_batches(batches: Iterable[Iterable[Any]], max_samples: float) -> tuple[Batches, bool]:
    """Return batches until they have more than `max_samples`, and whether none are left.

    >>> take_batches([[0, 1], [2, 3], [4]], 3), take_batches([[0]], 3)
    (([[0, 1], [2, 3]], False), ([[0]], True))
    """
    taken: Batches = []
    num_samples = 0
    for batch in batches:
        taken.append([index.tolist() if hasattr(index, "tolist") else index for index in batch])
        num_samples += max(1, len(taken[-1]))
        if num_samples > max_samples:
            return taken, False
    return taken, True


@dataclass
class DrawnEpoch:
    """The first batches of an epoch, which are usually all of them, and the latest ones."""

    first_states: GeneratorStates  # from which the epoch can be drawn again
    random_states: tuple[Any, Any, Any]  # of the global generators, after the latest batch
    head: Batches = field(default_factory=list)
    rest: Iterator[Any] | None = None  # None once the sampler has ended
    chunks: deque[tuple[int, Batches]] = field(default_factory=lambda: deque(maxlen=2))
    num_batches: int = 0  # drawn so far


class SamplerDraws:
    """Iterates over a loader's batch sampler once per epoch."""

    def __init__(self, loader: DataLoader[Any], seed: int, num_samples: int) -> None:
        self._loader = loader
        self._seed = seed
        self._head_size = head_size(num_samples)
        outer = loader.batch_sampler
        self._samplers = (outer, getattr(outer, "sampler", None))
        found = (getattr(owner, "generator", None) for owner in (loader, *self._samplers))
        self._states = {g: g.get_state() for g in found if isinstance(g, torch.Generator)}
        self._drawn: dict[int, DrawnEpoch] = {}
        self._labels_when_drawn = self._labels()
        self.max_batches = math.inf  # of an epoch, since a sampler may yield more than its length

    @property
    def latest_epoch(self) -> int:
        """The last epoch that was drawn, or -1."""
        return max(self._drawn, default=-1)

    def epoch(self, epoch: int) -> DrawnEpoch:
        """Return an epoch, of which at least the first batches are drawn."""
        if epoch not in self._drawn:
            # Without `set_epoch`, a sampler's state depends on how often it was iterated.
            can_jump = any(hasattr(sampler, "set_epoch") for sampler in self._samplers)
            for earlier in self._drawn.values():
                self._finish(earlier)
            for missed in () if can_jump else range(self.latest_epoch + 1, epoch):
                self._finish(self._begin(missed))
            kept = {n: drawn for n, drawn in self._drawn.items() if n == epoch - 1}
            self._drawn = {**kept, epoch: self._begin(epoch)}
        return self._drawn[epoch]

    def batch(self, epoch: int, number: int) -> list[Any] | None:
        """Return the dataset indices of a batch, or None if the epoch ends before it."""
        drawn = self.epoch(epoch)
        if number < len(drawn.head):
            return drawn.head[number]
        if drawn.chunks and number < drawn.chunks[0][0]:
            self._states = dict(drawn.first_states)
            self._drawn = {epoch: (drawn := self._begin(epoch))}
        while number >= drawn.num_batches and drawn.rest is not None:
            self._continue(drawn)
        for start, batches in drawn.chunks:
            if number < start + len(batches):
                return batches[number - start]
        return None

    def forget_if_relabelled(self, epoch: int) -> None:
        """Forget an epoch that was drawn before the script called `set_epoch` for it."""
        if self._labels() != self._labels_when_drawn:
            self._drawn.pop(epoch, None)

    def _labels(self) -> list[object]:
        return [getattr(s, "epoch", None) for s in self._samplers if hasattr(s, "set_epoch")]

    def _begin(self, epoch: int) -> DrawnEpoch:
        loader = self._loader
        assert loader.batch_sampler is not None
        first_states = dict(self._states)
        with seeded_rng(self._seed, epoch), self._own_generator_states():
            if not (epoch and loader.persistent_workers):  # a DataLoader first seeds its workers
                torch.empty((), dtype=torch.int64).random_(generator=loader.generator)
            rest = iter(loader.batch_sampler)
            head, is_complete = take_batches(rest, self._head_size)
            drawn = DrawnEpoch(first_states, get_rng_states(), head, None if is_complete else rest)
        drawn.num_batches = len(head)
        self._labels_when_drawn = self._labels()
        return drawn

    def _continue(self, drawn: DrawnEpoch) -> None:
        assert drawn.rest is not None
        with seeded_rng(self._seed), self._own_generator_states():
            set_rng_states(drawn.random_states)
            batches, is_complete = take_batches(drawn.rest, CHUNK_SAMPLES)
            drawn.random_states = get_rng_states()
        drawn.chunks.append((drawn.num_batches, batches))
        drawn.num_batches += len(batches)
        if is_complete:
            drawn.rest = None

    def _finish(self, drawn: DrawnEpoch) -> None:
        while drawn.rest is not None and drawn.num_batches <= self.max_batches:
            self._continue(drawn)

    @contextmanager
    def _own_generator_states(self) -> Iterator[None]:
        """Hide other uses of the generators, such as by a loader that only one agent reads."""
        outside = {generator: generator.get_state() for generator in self._states}
        for generator, state in self._states.items():
            if torch.Generator(generator.device).set_state(state).initial_seed() == (
                generator.initial_seed()  # otherwise the script has seeded it again
            ):
                generator.set_state(state)
        try:
            yield
        finally:
            for generator, state in outside.items():
                self._states[generator] = generator.get_state()
                generator.set_state(state)
