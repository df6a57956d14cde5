"""Seeds and restores the global generators of NumPy and `random`, which all threads share."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

_is_shared = False


@contextmanager
def sharing_python_states() -> Iterator[None]:
    """Neither seed nor restore within the block, because other threads would repeat their draws."""
    global _is_shared
    was_shared, _is_shared = _is_shared, True
    try:
        yield
    finally:
        _is_shared = was_shared


def seed_python_states(numpy_seed: int, seed: int) -> None:
    if not _is_shared:
        np.random.seed(numpy_seed)
        random.seed(seed)


def write_python_states(states: tuple[Any, Any]) -> None:
    if not _is_shared:
        np.random.set_state(states[0])
        random.setstate(states[1])
