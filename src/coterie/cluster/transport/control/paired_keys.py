"""Gives each paired machine a key of its own for a run, which is void once the pairing is revoked.

The key is derived from the run's key and the stored pairing. Every process of the run can therefore
recognise it without being told, for exactly as long as that pairing exists.
"""

from __future__ import annotations

import hmac
import math
import time
from collections.abc import Collection
from typing import TYPE_CHECKING

import zmq
from zmq.utils import z85

from coterie.cluster.transport.control.keys import JoinKey

if TYPE_CHECKING:
    from coterie.cluster.transport.pairing.store import StoredPairing

RECHECK_S = 0.5  # after which the pairings are read again


def paired_key(key: JoinKey, pairing: StoredPairing) -> JoinKey:
    """Return the key that a paired machine gets in place of the run's."""
    return JoinKey(key.server_public, _secret(key.agent_public, pairing))


def _secret(run_key: bytes, pairing: StoredPairing) -> bytes:
    return z85.encode(hmac.digest(pairing.keys.model_dump_json().encode(), run_key, "sha256"))


class PairedKeys:
    """Recognises the public keys of the machines that are paired with this user now."""

    def __init__(self) -> None:
        self._origins: dict[bytes, bytes] = {}
        self._read_s = -math.inf

    def origin(self, key: bytes, run_keys: Collection[bytes]) -> bytes | None:
        """Return the run's key from which a paired machine's key is derived, or None."""
        if key not in self._origins or time.monotonic() > self._read_s + RECHECK_S:
            # Most runs never see such a key, and need not import the libraries for pairing.
            from coterie.cluster.transport.pairing.store import PairingStore

            self._origins = {
                zmq.curve_public(_secret(run_key, pairing)): run_key
                for pairing in PairingStore().pairings("agent")
                for run_key in run_keys
            }
            self._read_s = time.monotonic()
        return self._origins.get(key)
