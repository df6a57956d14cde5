"""The messages in the pipes between the coordinator and the process that reads shared data.

A response has the number of its request, because responses may come in another order.
"""

from __future__ import annotations

import struct
from typing import IO

SAMPLES_SERVICE = "samples"
LOADED = 0  # the number of the message with which the source says that it can respond
HEADER = struct.Struct(">QQ")  # the number and the length of a message


def write_message(pipe: IO[bytes], number: int, message: bytes) -> None:
    """Write a message after its number and its length."""
    pipe.writelines([HEADER.pack(number, len(message)), message])
    pipe.flush()


def read_message(pipe: IO[bytes]) -> tuple[int, bytes] | None:
    """Return the next message with its number, or None if the other process has ended."""
    head = pipe.read(HEADER.size)
    if len(head) < HEADER.size:
        return None
    number, num_bytes = HEADER.unpack(head)
    message = pipe.read(num_bytes)
    return (number, message) if len(message) == num_bytes else None
