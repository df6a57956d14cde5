"""Sets up this process's standard input and output, and reads those of its children."""

from __future__ import annotations

import io
import os
import sys

from coterie.errors import JobError
from coterie.machine import windows

READ_BYTES = 1 << 20


def set_up_text_streams() -> None:
    """Make output appear line by line, and use UTF-8 in the pipes and files of Windows too.

    Windows would use a code page there, which lacks the characters of most languages.
    """
    lacks_utf8 = sys.platform == "win32" and not os.environ.get("PYTHONIOENCODING")
    encoding = "utf-8" if lacks_utf8 else None
    if lacks_utf8 and isinstance(sys.stdin, io.TextIOWrapper):
        sys.stdin.reconfigure(encoding=encoding)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            # A file must not lose a character. On a screen, an escape would only take up room.
            errors = "replace" if stream.isatty() else "backslashreplace"
            stream.reconfigure(encoding=encoding, errors=errors, line_buffering=True)


def check_encodable(result: str) -> None:
    """Raise JobError if a pipe or a file would receive escapes in place of this text."""
    try:
        result.encode(sys.stdout.encoding or "utf-8", "surrogateescape")
    except UnicodeEncodeError as error:
        if not sys.stdout.isatty():
            raise JobError(
                f"Standard output uses {sys.stdout.encoding}, which lacks the result's character "
                f"U+{ord(result[error.start]):04X}. Set PYTHONIOENCODING=utf-8."
            ) from None


def take_input() -> int:
    """Return a descriptor of standard input, which is empty for all other code from now on.

    On Windows, a thread that waits for standard input would also block the loading of libraries.
    """
    descriptor = os.dup(0)
    with open(os.devnull, "rb") as nothing:
        os.dup2(nothing.fileno(), 0)
    return descriptor


def take_output() -> int:
    """Return a descriptor of standard output. What other code prints goes to stderr from now on."""
    descriptor = os.dup(1)
    os.dup2(2, 1)
    return descriptor


def read_available(descriptor: int) -> bytes:
    """Return what a pipe contains now, without waiting for more."""
    if sys.platform == "win32":
        return os.read(descriptor, READ_BYTES) if windows.has_data(descriptor) else b""
    os.set_blocking(descriptor, False)
    try:
        return os.read(descriptor, READ_BYTES)
    except BlockingIOError:
        return b""
