"""Prints errors safely, since they may quote secrets or text that others sent."""

from __future__ import annotations

import sys

from coterie.config.hidden_secrets import hide_secrets
from coterie.machine.host.pod import report_termination
from coterie.runs.log.event_text import printable
from coterie.tracebacks import split_traceback


def print_error(text: str) -> str:
    """Print an error as one line, followed by its traceback if it has one. Return the line."""
    message, traceback = split_traceback(hide_secrets(text))
    message = printable(message)
    print(f"coterie: {message}", file=sys.stderr)
    report_termination(message)
    if traceback:
        print(printable_lines(traceback), file=sys.stderr)
    return message


def printable_lines(text: str) -> str:
    """Replace all control characters except newlines with spaces.

    >>> printable_lines("a\\tb\\nc")
    'a b\\nc'
    """
    return "\n".join(map(printable, text.split("\n")))
