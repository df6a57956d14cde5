"""Lets a process that trains continue after its terminal, or the reader of its output, is gone."""

from __future__ import annotations

import errno
import io
import os
import signal
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

# Windows reports a broken pipe as EINVAL.
_CLOSED_ERRORS = (errno.EIO, errno.ENXIO, errno.EPIPE, errno.ECONNRESET, errno.EINVAL)


@contextmanager
def outliving_terminal() -> Iterator[None]:
    """Ignore SIGHUP, and discard output that nobody can read any more.

    As under `nohup`, child processes ignore the signal too. A handler that the program has
    installed stays in place.
    """
    with ExitStack() as stack:
        hangup = getattr(signal, "SIGHUP", None)
        is_main = threading.current_thread() is threading.main_thread()
        if hangup and is_main and signal.getsignal(hangup) == signal.SIG_DFL:
            signal.signal(hangup, signal.SIG_IGN)
            stack.callback(signal.signal, hangup, signal.SIG_DFL)
        for stream in (sys.__stdout__, sys.__stderr__, sys.stdout, sys.stderr):
            buffer = getattr(stream, "buffer", None)
            file = getattr(buffer, "raw", buffer)
            if isinstance(file, io.FileIO) and "write" not in vars(file):
                _discard_once_closed(file)
                stack.callback(vars(file).pop, "write", None)
                stack.callback(_probe, file)
        yield


def _discard_once_closed(file: io.FileIO) -> None:
    """Replace `write` in place, below the buffers that screens and logging handlers hold."""
    plain_write = file.write

    def write(data: Any) -> int:
        try:
            return plain_write(data)
        except OSError as error:
            if error.errno not in _CLOSED_ERRORS:
                raise
        with open(os.devnull, "wb") as null:  # C code and later child processes need it too.
            os.dup2(null.fileno(), file.fileno())
        return plain_write(data)

    vars(file)["write"] = write


def _probe(file: io.FileIO) -> None:
    """Find a closed terminal that nothing has written to, so that the caller can still print."""
    with suppress(OSError, ValueError):
        file.write(b"")
