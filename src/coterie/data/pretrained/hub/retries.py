"""Repeats requests to the Hub for as long as their failures may be temporary."""

from __future__ import annotations

import random
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from queue import Empty, SimpleQueue
from typing import Any

from coterie.data.pretrained.hub.failures import classify
from coterie.machine.doubling_delay import DoublingDelay

PATIENCE_S = 600.0  # without any progress; the Hub's rate limits last for five minutes
FIRST_CONTACT_S = 10.0  # A machine that has never reached the Hub is probably offline.
FIRST_DELAY_S = 1.0
MAX_DELAY_S = 30.0
QUIET_S = 5.0
CONNECT_TIMEOUT_S = 10.0
SILENCE_TIMEOUT_S = 30.0
MAX_TIMEOUT_S = 86_400.0  # Users set huge time-outs to mean "never", which overflow in sockets.
NUM_THREADS = 4


hub_has_responded = threading.Event()
_is_own_request = ContextVar("is_own_request", default=False)
_jitter = random.Random()  # The global generator belongs to the user's script.


class Patience:
    """Retries a download with exponential backoff, until it has stalled for `limit_s`."""

    def __init__(self, what: str, limit_s: float = PATIENCE_S, max_refusals: int = 0) -> None:
        self._what = what
        self._limit_s = limit_s
        self._max_refusals = max_refusals
        self.renew()

    def renew(self) -> None:
        """Record progress."""
        self._since_s = time.monotonic()
        self._delay = DoublingDelay(FIRST_DELAY_S, MAX_DELAY_S)
        self._num_refusals = 0
        self._has_told = False

    def wait_or_raise(self, error: Exception) -> None:
        """Wait for the next attempt, or raise the error if there is no point in one."""
        failure = classify(error)
        if failure and failure.is_forbidden and self._num_refusals < self._max_refusals:
            self._num_refusals += 1
        elif failure is None or not failure.is_temporary:
            raise error
        is_offline = failure.is_unconnected and not hub_has_responded.is_set()
        limit_s = min(self._limit_s, FIRST_CONTACT_S) if is_offline else self._limit_s
        wait_s = failure.wait_s + self._delay.seconds * _jitter.uniform(0.5, 1)
        stalled_s = time.monotonic() - self._since_s + wait_s
        if stalled_s > limit_s:
            raise error
        if stalled_s > QUIET_S and not (is_offline or self._has_told):
            self._has_told = True
            reason = f"The Hub asks for a pause of {failure.wait_s:.0f} s in"
            sys.stderr.write(
                f"{reason if failure.wait_s else 'Errors have interrupted'} the download of "
                f"{self._what}. It is retried for up to {limit_s:.0f} s.\n"
            )
        time.sleep(wait_s)
        self._delay.double()


def patiently[Result](call: Callable[[], Result], what: str, limit_s: float = PATIENCE_S) -> Result:
    """Return the result of a call that uses the Hub, and repeat it after temporary failures."""
    patience = Patience(what, limit_s)
    while True:
        try:
            with _watched_requests():
                return call()
        except Exception as error:
            patience.wait_or_raise(error)


def timeouts_s() -> dict[str, float]:
    """Return for how long each phase of a request may be silent."""
    from huggingface_hub import constants

    silence_s = min(max(SILENCE_TIMEOUT_S, constants.HF_HUB_DOWNLOAD_TIMEOUT), MAX_TIMEOUT_S)
    return {"connect": CONNECT_TIMEOUT_S, "read": silence_s, "write": silence_s, "pool": silence_s}


def session() -> Any:
    """Return the HTTP client of `huggingface_hub`, which it replaces after some errors."""
    from huggingface_hub import get_session

    client = get_session()
    for event, hook in (("request", _limit_silence), ("response", _note_response)):
        if hook not in client.event_hooks[event]:
            client.event_hooks[event].append(hook)
    return client


@contextmanager
def _watched_requests() -> Iterator[None]:
    session()
    token = _is_own_request.set(True)
    try:
        yield
    finally:
        _is_own_request.reset(token)


def _limit_silence(request: Any) -> None:
    """Give a time-out to the requests of the libraries, several of which would wait forever."""
    if _is_own_request.get():
        own_s = request.extensions.get("timeout", {})
        limits_s = {phase: max(each, own_s.get(phase) or 0) for phase, each in timeouts_s().items()}
        request.extensions["timeout"] = {k: min(v, MAX_TIMEOUT_S) for k, v in limits_s.items()}


def _note_response(response: Any) -> None:
    hub_has_responded.set()


def in_parallel[Item, Result](
    function: Callable[[Item], Result], items: Sequence[Item]
) -> list[Result]:
    """Apply a function in a few threads. Neither the first error nor Ctrl-C waits for them."""
    waiting = SimpleQueue[int]()
    finished = SimpleQueue[Exception | None]()
    results: dict[int, Result] = {}
    is_over = threading.Event()

    def work() -> None:
        while not is_over.is_set() and (index := waiting.get()) < len(items):
            try:
                results[index] = function(items[index])
            except Exception as error:
                is_over.set()
                finished.put(error)
            else:
                finished.put(None)

    for index in range(len(items) + NUM_THREADS):
        waiting.put(index)
    for _ in items[:NUM_THREADS]:
        threading.Thread(target=work, name="download", daemon=True).start()
    try:
        while len(results) < len(items):
            with suppress(Empty):  # On Windows, Ctrl-C does not interrupt an endless wait.
                if error := finished.get(timeout=0.5):
                    raise error
    finally:
        is_over.set()
    return [results[index] for index in range(len(items))]
