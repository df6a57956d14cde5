"""Asks the agent on this machine to send or fetch a script's files, and waits for that."""

from __future__ import annotations

import json
import socket
from collections.abc import Sequence

from coterie.cluster.transport.fetch.endpoint import ProviderUnavailable

LOOPBACK = "127.0.0.1"
DONE = "done"
REQUEST_TIMEOUT_S = 60.0
MAX_LINE_BYTES = 4096


class FileRequest:
    """A request that a rank has sent to the server at an address."""

    def __init__(
        self, address: str, fetches: bool, names: Sequence[str] = (), only_reports: bool = False
    ) -> None:
        port, token = address.split()
        self._socket = socket.create_connection((LOOPBACK, int(port)), REQUEST_TIMEOUT_S)
        action = "fetch" if fetches else "send"
        if only_reports:
            action = "report"
        self._socket.sendall(f"{token} {action}\n{json.dumps(names)}\n".encode())
        self._is_done = False

    def wait(self, timeout_s: float) -> bool:
        """Return whether the agent has finished, or raise ConnectionError if it has failed."""
        if not self._is_done:
            self._socket.settimeout(timeout_s)
            try:
                response = self._socket.recv(MAX_LINE_BYTES).decode(errors="replace")
            except TimeoutError:
                return False
            self._socket.close()
            if response != DONE:
                raise ConnectionError(response or "the agent has not responded")
            self._is_done = True
        return True


def fetch_files(address: str, names: Sequence[str]) -> None:
    """Wait until the agent at an address has fetched some files."""
    try:
        request = FileRequest(address, fetches=True, names=names)
        while not request.wait(REQUEST_TIMEOUT_S):
            pass
    except OSError as error:  # Scripts take an OSError to mean that a file does not exist.
        raise ProviderUnavailable(f"Cannot fetch {names[0]} from the run: {error}") from None


def report_files(address: str) -> None:
    """Wait until the agent at an address has told the run which files it has yet to send."""
    request = FileRequest(address, fetches=False, only_reports=True)
    while not request.wait(REQUEST_TIMEOUT_S):
        pass
