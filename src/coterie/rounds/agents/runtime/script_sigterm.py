"""Holds back the SIGTERM handler of a script until the run has been saved.

The handler may end the process. It may also set a flag, which a later checkpoint would store among
the script's variables, so that the resumed script would stop at once.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from types import FrameType
from typing import Any

from coterie.machine.processes.activity_meter import ActivityMeter
from coterie.machine.processes.signals import signal_main_thread

MAX_IDLE_S = 30.0  # in which the handler of an agent that leaves neither ends nor writes a file

Handler = Callable[[int, FrameType | None], Any]


class ScriptSigterm:
    """The SIGTERM handlers of the process of an agent or a rank."""

    def __init__(self) -> None:
        self.agent_handler: Handler | None = None
        self.has_handler = False
        self.was_delivered = self._is_due = self._is_running = False
        self._has_returned = threading.Event()

    def ignore_handlers(self) -> None:
        """Keep a queued script from handling SIGTERM, since it would take a pause for its end."""
        install = signal.signal
        pid = os.getpid()

        def install_others(signalnum: int, handler: Any) -> Any:
            is_ignored = signalnum == signal.SIGTERM and os.getpid() == pid
            return signal.getsignal(signalnum) if is_ignored else install(signalnum, handler)

        signal.signal = install_others

    def hold_back(self) -> None:
        """Put the agent's handler in front of one that the script has installed meanwhile."""
        if self.agent_handler is None or threading.current_thread() is not threading.main_thread():
            return
        current = signal.getsignal(signal.SIGTERM)
        if current is self.agent_handler or self.was_delivered:
            self.has_handler &= self.was_delivered
        elif (has_handler := getattr(current, "wraps_script_handler", None)) is not None:
            self.has_handler = has_handler
        else:
            self.has_handler = callable(current)
            signal.signal(signal.SIGTERM, self._wrap(current, self.agent_handler))

    def _wrap(self, own: Any, agent_handler: Handler) -> Handler:
        def handle(number: int, frame: FrameType | None) -> None:
            if self._is_running:  # A newer handler of the script calls the previous one.
                if callable(own):
                    own(number, frame)
            elif self._is_due and callable(own):
                self._run(lambda: own(number, frame))
            else:
                agent_handler(number, frame)

        vars(handle)["wraps_script_handler"] = callable(own)
        return handle

    def _run(self, handler: Callable[[], object]) -> None:
        self._is_due = False
        self._is_running = True
        try:
            handler()
            self._has_returned.set()
        finally:
            self._is_running = False

    def deliver(self) -> None:
        """Have the main thread call the script's handler, once. Any thread may call this."""
        if self.has_handler and not self.was_delivered:
            self.was_delivered = self._is_due = True
            signal_main_thread(signal.SIGTERM)

    def deliver_and_wait(self) -> None:
        """Give the handler, and a script that it unwinds, time to save before the process ends."""
        self.deliver()
        meter = ActivityMeter()
        while self.was_delivered and not self._has_returned.wait(MAX_IDLE_S):
            if meter.read() != "writing":
                return


script_sigterm = ScriptSigterm()
