"""Runs downloads side by side."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from queue import Empty, SimpleQueue

NUM_THREADS = 4


def in_parallel[Item, Result](
    function: Callable[[Item], Result], items: Sequence[Item]
) -> list[Result]:
    """Apply a function in a few threads. Neither the first error nor Ctrl-C waits for them.

    With `ThreadPoolExecutor`, the process could not exit before its running downloads have ended.
    """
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
    threads = [
        threading.Thread(target=work, name="download", daemon=True) for _ in items[:NUM_THREADS]
    ]
    try:
        for thread in threads:
            thread.start()
        while len(results) < len(items):
            with suppress(Empty):  # On Windows, Ctrl-C does not interrupt an endless wait.
                if error := finished.get(timeout=0.5):
                    raise error
    except BaseException:
        _silence(threads)
        raise
    finally:
        is_over.set()
    return [results[index] for index in range(len(items))]


def _silence(abandoned: Sequence[threading.Thread]) -> None:
    """Hide the retries of these threads, whose connections the library closes when we exit."""
    for handler in logging.getLogger("huggingface_hub").handlers:
        handler.addFilter(lambda _: threading.current_thread() not in abandoned)
