"""Replaces the served model as soon as its run has newer weights."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from operator import attrgetter
from threading import Event, Thread
from typing import Protocol

from coterie.errors import quoted
from coterie.machine.doubling_delay import DoublingDelay

_LOGGER = logging.getLogger("coterie.serving")

CHECK_S = 1.0
MAX_CHECK_S = 60.0  # the longest back-off while a version fails to open


class Versioned(Protocol):
    """A model, or its weights."""

    @property
    def version(self) -> str:
        """The training step of the weights."""


@dataclass(frozen=True)
class NewerModels[Model: Versioned]:
    """Finds and opens newer versions of a model."""

    newest_version: Callable[[], str]  # must be cheap, and returns "" if there is none
    open_newest: Callable[[], Model]
    version_of: Callable[[Model], str] = attrgetter("version")

    @contextmanager
    def replacing(self, model: Model, use: Callable[[Model], object]) -> Iterator[None]:
        """Call `use` from a thread with each newer model, until the context exits."""
        is_ended = Event()
        # A daemon, because nobody waits for a model that is being opened when the server ends.
        Thread(
            target=self.replace,
            args=(self.version_of(model), use, is_ended.wait),
            name="newer",
            daemon=True,
        ).start()
        del model  # It must not stay in memory after it has been replaced.
        try:
            yield
        finally:
            is_ended.set()

    def replace(
        self, version: str, use: Callable[[Model], object], wait: Callable[[float], bool]
    ) -> None:
        """Call `use` with each newer model, until `wait(seconds)` returns True."""
        delay = DoublingDelay(CHECK_S, MAX_CHECK_S)
        while not wait(delay.seconds):
            try:
                newest = self.newest_version()
                if newest not in ("", version):
                    use(self.open_newest())
                    version = newest
                    delay.reset()
            except Exception as error:
                delay.double()
                _LOGGER.warning(
                    "The newer weights cannot be opened (%s). The server keeps those of step %s, "
                    "and tries again in %.0f s.",
                    quoted(error),
                    version,
                    delay.seconds,
                )
