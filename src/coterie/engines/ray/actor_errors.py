"""Extracts the cause from the exception that Ray raises when an actor fails."""

from __future__ import annotations

import re

from coterie.errors import quoted

COLOR_PATTERN = re.compile(r"\x1b\[[0-9;]*m")


def failure_reason(error: BaseException) -> str:
    """Return the actor's own error in one line, without Ray's header and traceback.

    >>> failure_reason(RuntimeError("ray::watch()\\n  File a.py\\nValueError: too small"))
    'ValueError: too small'
    """
    cause = getattr(error, "cause", None)  # of a RayTaskError
    if isinstance(cause, BaseException):
        return quoted(cause)
    lines = [line for line in COLOR_PATTERN.sub("", str(error)).splitlines() if line.strip()]
    indented = [number for number, line in enumerate(lines) if line[0].isspace()]
    after_details = lines[indented[-1] + 1 :] if indented else lines
    return (after_details or lines or [type(error).__name__])[0].strip()
