"""Prints why a run ended, which may quote what others sent."""

from __future__ import annotations

import sys

from coterie.config.hidden_secrets import hide_secrets
from coterie.runs.event_text import printable
from coterie.tracebacks import split_traceback


def print_error(text: str) -> str:
    """Print an error in one line, and the traceback that may follow it; the line."""
    message, traceback = split_traceback(hide_secrets(text))
    message = printable(message)
    print(f"coterie: {message}", file=sys.stderr)
    if traceback:
        print(printable_lines(traceback), file=sys.stderr)
    return message


def printable_lines(text: str) -> str:
    """A text without control characters except line ends.

    >>> printable_lines("a\\tb\\nc")
    'a b\\nc'
    """
    return "\n".join(map(printable, text.split("\n")))
