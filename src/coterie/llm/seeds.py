"""Seeds for the parts of a model, which do not depend on the parts that were built before."""

from __future__ import annotations

import hashlib


def named_seed(seed: int, name: object) -> int:
    """Derive the seed of a named part.

    >>> len({named_seed(0, "a"), named_seed(0, "b"), named_seed(1, "a")})
    3
    """
    digest = hashlib.sha256(f"{seed % 2**64}/{name}".encode()).digest()
    return int.from_bytes(digest[:7], "little")
