"""Seeds for the parts of a model, which do not depend on the parts that were built before."""

from __future__ import annotations

import hashlib
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from coterie.machine.compute.torch_device import fork_random_state, seed_generators

_random_lock = threading.RLock()  # shards in one process share torch's generators


def named_seed(seed: int, name: object) -> int:
    """Derive the seed of a named part.

    >>> len({named_seed(0, "a"), named_seed(0, "b"), named_seed(1, "a")})
    3
    """
    digest = hashlib.sha256(f"{seed % 2**64}/{name}".encode()).digest()
    return int.from_bytes(digest[:7], "little")


@contextmanager
def private_random_state() -> Iterator[None]:
    """Keep other shards from drawing random numbers, and restore torch's generators afterwards."""
    with _random_lock, fork_random_state():
        yield


@contextmanager
def seeded(seed: int, name: object) -> Iterator[None]:
    """Draw random numbers that depend only on a seed and a name, and therefore not on the split."""
    with private_random_state():
        seed_generators(named_seed(seed, name))
        yield
