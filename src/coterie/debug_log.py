"""Prints debug messages on stderr if `COTERIE_LOG` is `debug`."""

from __future__ import annotations

import logging
import os
import sys
from contextlib import suppress
from textwrap import indent

DEBUG_PREFIX = "debug: "
_LOGGER = logging.getLogger("coterie")


class _Handler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        text = self.format(record)
        if record.levelno < logging.WARNING:
            text = f"[{record.process} {record.filename}:{record.lineno}] {text}"
            text = indent(text, DEBUG_PREFIX, lambda line: True)
        with suppress(OSError, ValueError):  # A run outlives its terminal.
            print(text, file=sys.stderr, flush=True)


_HANDLER = _Handler()


def set_up_debug_log() -> None:
    """Follow `COTERIE_LOG` in this process. Without it, logging is left to the application."""
    if os.environ.get("COTERIE_LOG", "").lower() == "debug":
        _LOGGER.setLevel(logging.DEBUG)
        _LOGGER.addHandler(_HANDLER)
        _LOGGER.propagate = False


def log_fallback(text: str) -> None:
    """Log a fallback, with the exception that is being handled as its cause."""
    _LOGGER.debug(text, exc_info=True, stacklevel=2)
