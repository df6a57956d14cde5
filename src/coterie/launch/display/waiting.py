"""Waits for what another container or machine provides, and tells the user so."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable

from coterie.runs.folder import liveness

RETRY_S = 1.0


def wait_until(
    is_there: Callable[[], bool], what: str, meanwhile: Callable[[], None] = lambda: None
) -> None:
    """Wait without a time limit until `is_there()` is true, and print a notice once."""
    liveness.clear_mark()  # A previous container may have left one.
    if not is_there():
        print(f"waiting for {what}", file=sys.stderr, flush=True)
        meanwhile()
        while not is_there():
            time.sleep(RETRY_S)
