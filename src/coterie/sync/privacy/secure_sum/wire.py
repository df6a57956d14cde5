"""The messages of a secure sum. Clients are numbered from 1, and a table has one row per client.

| phase  | request                              | reply                                         |
|--------|--------------------------------------|-----------------------------------------------|
| keys   | session, own number, size of cohort  | two public keys, hash of the own mask's seed  |
| shares | table of public keys                 | table: two shares sealed, and their hashes    |
| masked | table of the shares sealed for it    | the masked vector                             |
| unmask | table of those whose vector has come | table: one share of each who has dealt shares |
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from coterie.errors import CoterieError

PHASES = ("keys", "shares", "masked", "unmask")
SESSION_BYTES = 16
SEED_BYTES = 16  # also the size of a share, and as strong as X25519
KEY_BYTES = 32
HASH_BYTES = 32
SEALED_BYTES = 2 * SEED_BYTES + 16
WORD = "<i8"  # sums wrap around, modulo 2^64


class ProtocolError(CoterieError):
    """A message of a secure sum is malformed, or requests something that must stay secret."""

    def __init__(self, field: str, expected: str, found: str) -> None:
        super().__init__(f"secure aggregation, {field}: expected {expected}, found {found}")
        self.field = field
        self.expected = expected
        self.found = found


def threshold(num_clients: int) -> int:
    """Return the number of clients that must stay until the end.

    It exceeds two thirds, so a server that reports different dropouts to different clients still
    gets too few shares to unmask one of them.

    >>> threshold(3), threshold(10)
    (3, 7)
    """
    return 2 * num_clients // 3 + 1


def split(field: str, data: bytes, *sizes: int) -> list[bytes]:
    """Split a message into parts of exactly these sizes, or raise ProtocolError."""
    if len(data) != sum(sizes):
        raise ProtocolError(field, f"{sum(sizes):,} bytes", f"{len(data):,}")
    return [data[sum(sizes[:i]) : sum(sizes[: i + 1])] for i in range(len(sizes))]


def pack_table(rows: Mapping[int, bytes]) -> bytes:
    """Concatenate rows of equal size, each preceded by its client's number."""
    return b"".join(bytes([number]) + rows[number] for number in sorted(rows))


def unpack_table(
    field: str, data: bytes, row_bytes: int, allowed: Collection[int], min_rows: int
) -> dict[int, bytes]:
    """Parse a table whose rows belong to distinct clients in `allowed`, or raise ProtocolError.

    >>> unpack_table("keys", pack_table({2: b"ab"}), 2, [1, 2], 1)
    {2: b'ab'}
    """
    stride = row_bytes + 1
    num_rows, rest = divmod(len(data), stride)
    if rest or not min_rows <= num_rows <= len(allowed):
        expected = f"{min_rows} to {len(allowed)} rows of {stride} bytes"
        raise ProtocolError(field, expected, f"{len(data):,} bytes")
    rows = {data[at]: data[at + 1 : at + stride] for at in range(0, len(data), stride)}
    if len(rows) < num_rows or not rows.keys() <= set(allowed):
        raise ProtocolError(field, f"each of {sorted(allowed)} once", str(list(data[::stride])))
    return rows
