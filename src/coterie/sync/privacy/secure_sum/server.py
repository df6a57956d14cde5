"""The server side of one secure sum. It does no I/O, and its caller ends each phase."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from coterie.errors import CoterieError
from coterie.sync.privacy.mechanism import Integers
from coterie.sync.privacy.secure_sum.primitives import SessionKeys, combine_shares
from coterie.sync.privacy.secure_sum.wire import (
    HASH_BYTES,
    KEY_BYTES,
    PHASES,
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


class RoundAbandoned(CoterieError):
    """A secure sum cannot be completed. `culprit` names a client that sent false secrets."""

    def __init__(self, reason: str, culprit: str | None = None) -> None:
        super().__init__(reason)
        self.culprit = culprit


class _Announced(NamedTuple):
    seal_key: bytes
    pair_key: bytes
    own_hash: bytes


class _Dealt(NamedTuple):
    sealed: bytes
    own_hash: bytes
    pair_hash: bytes


class SumServer:
    """The server of one sum. In each phase, send `requests`, `accept` responses and `close_phase`.

    >>> from coterie.sync.privacy.secure_sum import SumClient
    >>> clients = {name: SumClient(np.array([1, -2])) for name in "abc"}
    >>> server = SumServer(list(clients), length=2)
    >>> for phase in PHASES:
    ...     for name, request in server.requests().items():
    ...         server.accept(name, clients[name].answer(request))
    ...     server.close_phase()
    >>> server.unmask()
    array([ 3, -6])
    """

    def __init__(self, names: Sequence[str], length: int, quorum: int = 0) -> None:
        self._names = dict(enumerate(names, start=1))
        self._numbers = {name: number for number, name in self._names.items()}
        self._threshold = threshold(len(names))
        self._quorum = quorum
        self._keys = SessionKeys(secrets.token_bytes(SESSION_BYTES))
        self._phase = 0
        self._asked = set(self._names)
        self._answered = set[int]()
        self._announced: dict[int, _Announced] = {}
        self._dealt: dict[int, dict[int, _Dealt]] = {}  # by dealer, then by holder
        self._survivors: set[int] = set()
        self._masked_N = np.zeros(length, np.int64)
        self._revealed: dict[int, dict[int, bytes]] = {}  # by holder, then by dealer

    @property
    def survivors(self) -> list[str]:
        """The clients whose vectors are in the sum."""
        return [self._names[number] for number in sorted(self._survivors)]

    def requests(self) -> dict[str, bytes]:
        """Return this phase's request for each client that responded in all earlier phases."""
        return {self._names[number]: self._request(number) for number in sorted(self._asked)}

    def accept(self, name: str, reply: bytes) -> None:
        """Record a client's first valid response in this phase. A ProtocolError has no effect."""
        number = self._numbers.get(name)
        if number is None or number not in self._asked:
            raise ProtocolError("phase", "a reply to a request", "one that nobody asked for")
        if number not in self._answered:
            readers = (self._read_keys, self._read_shares, self._read_masked, self._read_revealed)
            readers[self._phase](number, reply)
            self._answered.add(number)

    def close_phase(self) -> None:
        """Drop the clients that did not respond, or raise RoundAbandoned if too few remain."""
        phase = PHASES[self._phase]
        is_last = phase == PHASES[-1]
        needed = self._threshold if is_last else max(self._threshold, self._quorum)
        if len(self._answered) < needed:
            raise RoundAbandoned(
                f"only {len(self._answered)} of {len(self._names)} guests responded in the phase "
                f"'{phase}', but {needed} are needed"
            )
        self._asked, self._answered = set() if is_last else self._answered, set()
        self._phase += 1

    def unmask(self) -> Integers:
        """Return the survivors' sum modulo 2^64 after the last phase, or raise RoundAbandoned."""
        keys = self._keys
        sum_N = self._masked_N.copy()
        for dealer in sorted(self._dealt):
            seed = self._recover_seed(dealer)
            if dealer in self._survivors:
                keys.add_mask(sum_N, seed, -1)
                continue
            for n in self._survivors:  # the masks that it would have added
                keys.add_mask(sum_N, keys.agree(seed, self._announced[n].pair_key), n - dealer)
        return sum_N

    def _request(self, number: int) -> bytes:
        match PHASES[self._phase]:
            case "keys":
                return self._keys.session + bytes([number, len(self._names)])
            case "shares":
                return pack_table({n: a.seal_key + a.pair_key for n, a in self._announced.items()})
            case "masked":
                return pack_table({n: rows[number].sealed for n, rows in self._dealt.items()})
        return pack_table(dict.fromkeys(self._survivors, b""))

    def _read_keys(self, number: int, reply: bytes) -> None:
        announced = _Announced(*split("keys", reply, KEY_BYTES, KEY_BYTES, HASH_BYTES))
        for key in (announced.seal_key, announced.pair_key):
            self._keys.agree(bytes(SEED_BYTES), key)  # a bad key would fail at every other client
        self._announced[number] = announced

    def _read_shares(self, number: int, reply: bytes) -> None:
        sizes = (SEALED_BYTES, HASH_BYTES, HASH_BYTES)
        rows = unpack_table("shares", reply, sum(sizes), self._announced, len(self._announced))
        self._dealt[number] = {n: _Dealt(*split("shares", row, *sizes)) for n, row in rows.items()}

    def _read_masked(self, number: int, reply: bytes) -> None:
        (values,) = split("masked update", reply, self._masked_N.nbytes)
        self._masked_N += np.frombuffer(values, WORD)
        self._survivors.add(number)

    def _read_revealed(self, number: int, reply: bytes) -> None:
        self._revealed[number] = unpack_table(
            "revealed shares", reply, SEED_BYTES, self._dealt, self._threshold
        )

    def _recover_seed(self, dealer: int) -> bytes:
        """Recover the seed of a survivor's private mask, or of a dropout's pairwise masks."""
        name = self._names[dealer]
        announced = self._announced[dealer]
        shares = {n: rows[dealer] for n, rows in self._revealed.items() if self._holds(n, dealer)}
        if len(shares) < self._threshold:
            # A few holders may lie, so blame the dealer only if more complain than may drop out.
            is_blamed = len(self._revealed) - len(shares) > max(len(self._names) // 3, 1)
            raise RoundAbandoned(
                f"only {len(shares)} shares of {name}'s seed are valid, but {self._threshold} are "
                "needed",
                name if is_blamed else None,
            )
        seed = combine_shares(shares, self._threshold)
        if dealer in self._survivors:
            is_announced = self._keys.commit(seed) == announced.own_hash
        else:
            is_announced = self._keys.public_key(seed) == announced.pair_key
        if not is_announced:
            raise RoundAbandoned(
                f"the shares of {name} do not match the seed that it announced", name
            )
        return seed

    def _holds(self, holder: int, dealer: int) -> bool:
        """Return whether a client has revealed the share that the dealer committed to."""
        share = self._revealed[holder].get(dealer)
        dealt = self._dealt[dealer][holder]
        expected = dealt.own_hash if dealer in self._survivors else dealt.pair_hash
        return share is not None and self._keys.commit(share) == expected
