"""The limits that keep a damaged or crafted data file from exhausting the memory."""

from __future__ import annotations

from collections.abc import Callable

from coterie.errors import JobError

MAX_RECORD_BYTES = 64_000_000
# A compressed file may expand by this factor, kept between the two sizes below.
MAX_EXPANSION = 200
ALWAYS_EXPANDED_BYTES = 256_000_000
MAX_EXPANDED_BYTES = 4_000_000_000


def check_record(num_bytes: int, find_line: Callable[[], int]) -> None:
    """Raise JobError if a record is too long."""
    if num_bytes > MAX_RECORD_BYTES:
        raise record_too_long(find_line())


def record_too_long(line: int) -> JobError:
    return JobError(
        f"The record in line {line} exceeds the limit of {MAX_RECORD_BYTES / 1e6:.0f} MB. Split "
        "it, and put each record on its own line."
    )


def check_expansion(expanded_bytes: int, compressed_bytes: int) -> None:
    """Raise JobError if a compressed file expands too much."""
    limit = min(max(MAX_EXPANSION * compressed_bytes, ALWAYS_EXPANDED_BYTES), MAX_EXPANDED_BYTES)
    if expanded_bytes > limit:
        raise JobError(
            f"The file expands to more than {limit / 1e6:,.0f} MB, which is the limit for its "
            "size. If you trust it, save its data in an uncompressed file."
        )
