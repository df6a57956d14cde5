"""The client side of one secure sum."""

from __future__ import annotations

import secrets
from collections.abc import Collection, Generator

from coterie.config.privacy import MAX_SECURE_GUESTS, MIN_SECURE_GUESTS
from coterie.sync.privacy.mechanism import Integers
from coterie.sync.privacy.secure_sum.primitives import SessionKeys, deal_shares
from coterie.sync.privacy.secure_sum.wire import (
    KEY_BYTES,
    SEALED_BYTES,
    SEED_BYTES,
    SESSION_BYTES,
    WORD,
    ProtocolError,
    pack_table,
    split,
    threshold,
    unpack_table,
)


class SumClient:
    """Responds to the four requests of one sum, and stops for good after an invalid request.

    The vector gets a private mask, and a pairwise mask for each other client that cancels in the
    sum. The other clients hold shares of both seeds, and reveal shares of only one of them.
    """

    def __init__(self, values_N: Integers) -> None:
        self._own_seed, self._pair_seed, self._seal_seed = (
            secrets.token_bytes(SEED_BYTES) for _ in range(3)
        )
        self._last: tuple[bytes, bytes] | None = None
        self._phases = self._run(values_N.astype(WORD))
        next(self._phases)

    def answer(self, request: bytes) -> bytes:
        """Return the response, or raise ProtocolError. A repeated request gets the same one."""
        if self._last is None or self._last[0] != request:
            try:
                self._last = request, self._phases.send(request)
            except StopIteration:
                raise ProtocolError("phase", "no further request", "one") from None
        return self._last[1]

    def _run(self, values_N: Integers) -> Generator[bytes, bytes]:
        self._start((yield b""))
        keys = self._keys
        me = self._number
        own_keys = keys.public_key(self._seal_seed) + keys.public_key(self._pair_seed)

        request = yield own_keys + keys.commit(self._own_seed)
        public = self._table("keys", request, 2 * KEY_BYTES, range(1, self._size + 1))
        if public[me] != own_keys:
            raise ProtocolError("keys", "this guest's own keys", "others in their place")
        agreed = {n: keys.agree(self._seal_seed, row[:KEY_BYTES]) for n, row in public.items()}

        request = yield self._deal(agreed)
        sealed = self._table("shares", request, SEALED_BYTES, public)
        # An unreadable share does not end the sum, or any one client could end it.
        held = {n: s for n, row in sealed.items() if (s := keys.unseal(agreed[n], n, me, row))}
        if len(held) < (needed := threshold(self._size)):
            raise ProtocolError("shares", f"{needed} that are authentic", str(len(held)))
        keys.add_mask(values_N, self._own_seed, 1)
        for n in sealed.keys() - {me}:
            keys.add_mask(values_N, keys.agree(self._pair_seed, public[n][KEY_BYTES:]), n - me)

        request = yield values_N.tobytes()
        survivors = self._table("survivors", request, 0, sealed)
        yield pack_table(
            {n: s[:SEED_BYTES] if n in survivors else s[SEED_BYTES:] for n, s in held.items()}
        )

    def _start(self, request: bytes) -> None:
        session, numbers = split("session", request, SESSION_BYTES, 2)
        self._keys, self._number, self._size = SessionKeys(session), numbers[0], numbers[1]
        if not MIN_SECURE_GUESTS <= self._size <= MAX_SECURE_GUESTS:
            expected = f"{MIN_SECURE_GUESTS} to {MAX_SECURE_GUESTS} guests"
            raise ProtocolError("cohort", expected, str(self._size))

    def _table(
        self, field: str, request: bytes, row_bytes: int, allowed: Collection[int]
    ) -> dict[int, bytes]:
        rows = unpack_table(field, request, row_bytes, allowed, threshold(self._size))
        if self._number not in rows:
            raise ProtocolError(field, "this guest among them", "a list without it")
        return rows

    def _deal(self, agreed: dict[int, bytes]) -> bytes:
        keys = self._keys
        size = self._size
        own = deal_shares(self._own_seed, threshold(size), size)
        pair = deal_shares(self._pair_seed, threshold(size), size)
        rows = {}
        for n, secret in agreed.items():
            sealed = keys.seal(secret, self._number, n, own[n] + pair[n])
            rows[n] = sealed + keys.commit(own[n]) + keys.commit(pair[n])
        return pack_table(rows)
