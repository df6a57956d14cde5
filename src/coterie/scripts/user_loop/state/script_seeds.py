"""Seeds the global random generators of a script, so that all agents build the same data.

Until the script calls `prepare` or `rollouts`, all agents draw the same numbers, also after a
restart. From then on, each generator that the script has not seeded itself differs by agent.
"""

from __future__ import annotations

import functools
import hashlib
import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

_SEED_FUNCTIONS: tuple[tuple[Any, str], ...] = ((np.random, "seed"), (random, "seed"))


class ScriptSeeds:
    """The seeds of torch, numpy and `random` in one script."""

    def __init__(self, seed: int, agent: str) -> None:
        self._common_seed = _derive_seed(seed)
        self._own_seed = _derive_seed(seed, agent)
        self._unseeded: dict[Any, Callable[[int], object]] = {}  # by module

    @contextmanager
    def common(self) -> Iterator[None]:
        """Seed all generators as on every other agent, and note which ones the script seeds."""
        originals = {module: getattr(module, name) for module, name in _SEED_FUNCTIONS}
        self._unseeded = dict(originals)
        for seed in (torch.manual_seed, *originals.values()):
            seed(self._common_seed)
        for module, name in _SEED_FUNCTIONS:
            setattr(module, name, self._noting(module, originals[module]))
        try:
            yield
        finally:
            for module, name in _SEED_FUNCTIONS:
                setattr(module, name, originals[module])

    def separate(self) -> None:
        """Give this agent its own numbers from the generators that the script has not seeded."""
        for seed in self._unseeded.values():
            seed(self._own_seed)
        if torch.initial_seed() == self._common_seed:
            torch.manual_seed(self._own_seed)

    def _noting(self, module: Any, seed: Callable[..., object]) -> Callable[..., object]:
        @functools.wraps(seed)
        def noting_seed(*args: Any, **options: Any) -> object:
            self._unseeded.pop(module, None)
            return seed(*args, **options)

        return noting_seed


def _derive_seed(*parts: object) -> int:
    return int.from_bytes(hashlib.sha256(repr(parts).encode()).digest()[:4], "big")
