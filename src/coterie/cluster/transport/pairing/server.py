"""Runs an `Inviter` behind the run's port, and keeps its advertisement up to date.

The server lives in the command's process, so codes never reach the event log, and the count of
attempts survives a restart of the coordinator. It listens on loopback. The run's port forwarder,
which may be in a child process, finds it through an environment variable.
"""

from __future__ import annotations

import os
import secrets
import socket
import threading
import time
from collections.abc import Callable
from contextlib import closing, nullcontext, suppress

from coterie.cluster.transport.connection.listen_addresses import ListenAddresses
from coterie.cluster.transport.connection.multicast import Advertisement
from coterie.cluster.transport.control.port_forwarder import LOOPBACK, PAIRING_PORT_VARIABLE
from coterie.cluster.transport.pairing.discovery import SERVICE
from coterie.cluster.transport.pairing.inviter import InvitationState, Inviter
from coterie.machine.network.addresses import split_host_port

POLL_S = 0.2
ADDRESSES_S = 2.0  # between two listings of the network interfaces
MAX_CONNECTIONS = 32
ShowState = Callable[[InvitationState, bool], object]  # also told whether the run is advertised


class PairingServer:
    """Serves invitation codes. Create it before the run listens."""

    def __init__(self) -> None:
        self._listener = socket.create_server((LOOPBACK, 0))
        self._listener.settimeout(POLL_S)
        self._closing = threading.Event()
        self._slots = threading.Semaphore(MAX_CONNECTIONS)
        self._thread: threading.Thread | None = None
        os.environ[PAIRING_PORT_VARIABLE] = str(self._listener.getsockname()[1])

    def start(self, inviter: Inviter, endpoint: str, show: ShowState) -> None:
        """Serve in a thread, which calls `show` whenever the code changes."""
        self._stop()
        self._closing.clear()
        for _ in range(inviter.max_kept_connections):
            self._slots.release()
        arguments = (inviter, endpoint, show)
        self._thread = threading.Thread(target=self._serve, args=arguments, daemon=True)
        self._thread.start()

    def close(self) -> None:
        os.environ.pop(PAIRING_PORT_VARIABLE, None)
        self._stop()
        self._listener.close()

    def _stop(self) -> None:
        self._closing.set()
        if self._thread is not None:
            self._thread.join()

    def _serve(self, inviter: Inviter, endpoint: str, show: ShowState) -> None:
        shown: InvitationState | None = None
        host, port = split_host_port(endpoint)
        addresses = ListenAddresses(host)
        hosts: list[str] = []
        list_at_s = 0.0
        with (
            closing(Advertisement(SERVICE, secrets.token_hex(8), port)) as advertisement,
            inviter.store.inviting_at(port)
            if inviter.is_starting or inviter.key
            else nullcontext(),
        ):
            while not self._closing.is_set():
                state = inviter.refresh()
                numbers = ",".join(map(str, sorted(state.numbers)))
                if time.monotonic() >= list_at_s:
                    list_at_s = time.monotonic() + ADDRESSES_S
                    hosts = addresses.current()
                advertisement.update(hosts, {"numbers": numbers})
                if shown is None or state.code != shown.code:
                    show(shown := state, advertisement.is_active)
                self._accept(inviter)

    def _accept(self, inviter: Inviter) -> None:
        try:
            connection, _ = self._listener.accept()
        except OSError as error:
            self._closing.wait(0 if isinstance(error, TimeoutError) else POLL_S)
            return
        if self._slots.acquire(blocking=False):
            threading.Thread(target=self._respond, args=(inviter, connection), daemon=True).start()
        else:
            connection.close()

    def _respond(self, inviter: Inviter, connection: socket.socket) -> None:
        try:
            with connection, suppress(OSError, ValueError):
                inviter.respond(connection)
        finally:
            self._slots.release()
