"""Converts the pairings of releases before 0.9, which hold a shared secret instead of keys."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

MIN_SECRET_BYTES = 32


def migrate_pairing(fields: Any, derive_keys: Callable[[bytes, bool], object]) -> Any:
    """Return a stored pairing with keys, or raise ValueError if its secret is damaged.

    `derive_keys` takes the secret, and whether this is the run's side. Both sides derive the same
    keys, so they need not be upgraded at the same time.
    """
    if not isinstance(fields, dict) or "keys" in fields:
        return fields
    secret = bytes.fromhex(str(fields.get("secret", "")))
    if len(secret) < MIN_SECRET_BYTES:
        raise ValueError("The pairing has no secret.")
    return fields | {"keys": derive_keys(secret, fields.get("role") == "agent")}
