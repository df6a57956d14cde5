"""A small process that copies its input to standard error at once, and also to standard output.

A thread could not do this for its own process: it would stall C code that prints while it holds the
interpreter's lock, and the message of a crash would die with it.
"""

import os
import signal
import threading
from contextlib import suppress
from queue import SimpleQueue

CHUNK_BYTES = 1 << 16


def write_all(descriptor: int, data: bytes) -> None:
    """Write data, or drop it if the reader has ended or the disk is full."""
    with suppress(OSError):
        while data:
            data = data[os.write(descriptor, data) :]


def relay() -> None:
    """Copy until all writers have ended. Null bytes are markers, which only the output gets."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # The writers may still save and print.
    chunks = SimpleQueue[bytes]()

    def pass_on() -> None:
        while data := chunks.get():
            write_all(1, data)

    threading.Thread(target=pass_on).start()
    while data := os.read(0, CHUNK_BYTES):
        write_all(2, data.replace(b"\0", b""))
        chunks.put(data)
    chunks.put(b"")


if __name__ == "__main__":
    relay()
