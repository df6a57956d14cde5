"""The messages in the pipes between the coordinator and the process that reads shared data."""

from __future__ import annotations

from typing import IO

SAMPLES_SERVICE = "samples"
LENGTH_BYTES = 8


def write_message(pipe: IO[bytes], message: bytes) -> None:
    """Write a message after its length."""
    pipe.writelines([len(message).to_bytes(LENGTH_BYTES), message])
    pipe.flush()


def read_message(pipe: IO[bytes]) -> bytes | None:
    """Return the next message, or None if the other process has ended."""
    head = pipe.read(LENGTH_BYTES)
    if len(head) < LENGTH_BYTES:
        return None
    message = pipe.read(num_bytes := int.from_bytes(head))
    return message if len(message) == num_bytes else None
