"""Keeps this machine from going to sleep while it works. Its screen may still turn off and lock.

The operating system ends the request with this process, even if the process is killed.
"""

from __future__ import annotations

import logging
import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress

VARIABLE = "COTERIE_KEEP_AWAKE"
POLL_S = 5.0  # Shorter work never involves the operating system.
IDLE_S = 900.0
JOIN_TIMEOUT_S = 1.0

_last_request_s = -math.inf


@contextmanager
def keep_awake(is_working: Callable[[], bool] = lambda: True) -> Iterator[None]:
    """Prevent sleep during a block, except when `is_working` has been false for `IDLE_S`."""
    if os.environ.get(VARIABLE) == "off":
        yield
        return
    is_over = threading.Event()
    thread = threading.Thread(target=_watch, args=(is_working, is_over), name="awake", daemon=True)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join(JOIN_TIMEOUT_S)


def note_request() -> None:
    """Record that this process has been asked to compute something."""
    global _last_request_s
    _last_request_s = time.monotonic()


def has_requests() -> bool:
    """Return whether `note_request` has just been called."""
    return time.monotonic() - _last_request_s < 2 * POLL_S


def _watch(is_working: Callable[[], bool], is_over: threading.Event) -> None:
    idle_s = 0.0
    is_held = False
    # A machine that cannot be kept awake can still work.
    with suppress(Exception), ExitStack() as held:
        while not is_over.wait(POLL_S):
            idle_s = 0.0 if is_working() else idle_s + POLL_S
            if idle_s >= IDLE_S:
                held.close()
            elif not is_held:
                held.enter_context(_prevent_sleep())
            is_held = idle_s < IDLE_S


def _prevent_sleep() -> AbstractContextManager[object]:
    from wakepy import keep

    logging.getLogger("wakepy").setLevel(logging.ERROR)  # A script may log at the level INFO.
    return keep.running(on_fail="pass")  # Servers without a desktop have nothing to ask.
