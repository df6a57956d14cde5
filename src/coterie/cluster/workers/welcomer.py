"""Welcomes the machines that join a server or a split run with `coterie join`."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable
from typing import Any

from coterie.cluster.transport.connection.channels import CALLS
from coterie.cluster.transport.connection.silence import PING_S
from coterie.cluster.transport.control.admission import name_is_taken
from coterie.cluster.transport.control.channel import ControlServer
from coterie.cluster.transport.control.encoding import BadMessage
from coterie.cluster.transport.control.messages import Goodbye, Hello, Welcome, WhoAreYou

POLL_S = 1.0
# A restarted machine may be back before the pings have found its earlier connection dead.
NAME_WAIT_S = 2 * PING_S + CALLS.local_unresponsive_s


class Welcomer:
    """Tells each machine that the host has admitted where it gets its calls.

    It reads the control channel in a thread, because the event loop may be busy with a step.
    """

    def __init__(
        self, control: ControlServer, welcome: Welcome, is_taken: Callable[[str], bool]
    ) -> None:
        self._control = control
        self._waiting: dict[bytes, tuple[str, float]] = {}  # name and deadline, by identity
        self._welcome = welcome
        self._is_taken = is_taken
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        self._thread = threading.Thread(target=self._run, name="welcomer", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Stop reading the control channel, which its host may then close."""
        self._wakeup_writer.close()
        self._thread.join()
        self._wakeup_reader.close()

    def _run(self) -> None:
        is_open = True
        while is_open:
            self._control.wait(POLL_S, self._wakeup_reader)
            while (received := self._control.receive()) is not None:
                self._on_message(*received)
            self._welcome_waiting()
            is_open = self._wakeup_writer.fileno() >= 0

    def _on_message(self, identity: bytes, message: Any) -> None:
        if isinstance(message, BadMessage):
            self._control.refuse(identity, str(message))
        elif isinstance(message, Hello):
            self._waiting.setdefault(identity, (message.name, time.monotonic() + NAME_WAIT_S))
        elif not isinstance(message, Goodbye) and identity not in self._waiting:
            self._control.send(identity, WhoAreYou())

    def _welcome_waiting(self) -> None:
        for identity, (name, deadline_s) in list(self._waiting.items()):
            if not self._is_taken(name):
                self._control.send(identity, self._welcome)
            elif time.monotonic() < deadline_s:
                continue
            else:
                self._control.refuse(identity, name_is_taken(name))
            del self._waiting[identity]
