"""Handles SIGTERM on an agent: it tells the coordinator, and exits once its state is saved.

Schedulers signal the processes of a job in any order, and some of them more than once.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable
from typing import NoReturn

from coterie.cluster.transport.control.channel import ControlClient
from coterie.cluster.transport.control.messages import LeaveRequest
from coterie.errors import EXIT_TERMINATED
from coterie.machine.processes.fork_safety import protect_forked_children
from coterie.rounds.agents.runtime.script_sigterm import script_sigterm

REPEAT_S = 1.0  # a broken connection may lose a request
MAX_SILENCE_S = 10.0  # without a connection; after that, the state is unlikely to be saved

_was_terminated = threading.Event()
_exiting = threading.Lock()
before_leaving: list[Callable[[], None]] = []  # Exit handlers do not run after SIGTERM.


def was_terminated() -> bool:
    """Return whether this agent has received SIGTERM."""
    return _was_terminated.is_set()


def exit_without_unwinding(exit_code: int) -> NoReturn:
    """End the process without running a script's `finally` blocks and exit handlers."""
    with _exiting:
        try:
            script_sigterm.deliver_and_wait()
            for finish in before_leaving:
                finish()
        finally:
            os._exit(exit_code)


def leave_on_sigterm(client: ControlClient) -> None:
    """Make SIGTERM end the process as soon as the coordinator no longer needs it."""
    if was_terminated():  # the signal arrived under an earlier coordinator
        os._exit(EXIT_TERMINATED)

    def leave() -> None:
        wait_for_dismissal(client)
        exit_without_unwinding(EXIT_TERMINATED)

    def on_signal(number: int, frame: object) -> None:
        if not was_terminated():
            _was_terminated.set()
            # The interrupted thread may hold the client's lock.
            threading.Thread(target=leave, daemon=True).start()

    signal.signal(signal.SIGTERM, on_signal)
    script_sigterm.agent_handler = on_signal
    protect_forked_children()


def only_note_sigterm() -> None:
    """Make SIGTERM only set `was_terminated`, for an agent that asks to leave by itself."""
    signal.signal(signal.SIGTERM, lambda number, frame: _was_terminated.set())


def wait_for_dismissal(client: ControlClient) -> None:
    """Ask to leave, and return once the coordinator has agreed or is gone."""
    while client.is_connected or time.monotonic() - client.last_received_s < MAX_SILENCE_S:
        client.send(LeaveRequest())
        if client.dismissed.wait(REPEAT_S):
            return
