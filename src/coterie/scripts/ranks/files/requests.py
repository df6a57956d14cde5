"""Lets a rank ask its agent to send or fetch files, and wait for that.

The agent polls a rank's other reports, which would add a fraction of a second to each request.
"""

from __future__ import annotations

import json
import secrets
import socket
import socketserver
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from coterie.errors import CoterieError, quoted
from coterie.scripts.write_watcher import unwatched
from coterie.transport.fetch.endpoint import ProviderUnavailable

LOOPBACK = "127.0.0.1"
DONE = "done"
MAX_ABSENCE_S = 120.0  # of the run, whose coordinator may be restarting
RETRY_S = 1.0
REQUEST_TIMEOUT_S = 60.0
MAX_LINE_BYTES = 4096


class FileRequestServer(socketserver.ThreadingTCPServer):
    """Calls `exchange(fetches)` or `read(names)` for the processes that know `address`."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(self, exchange: Callable[[bool], None], read: Callable[[list[str]], None]) -> None:
        super().__init__((LOOPBACK, 0), _Handler)
        self.exchange = exchange
        self.read = read
        self.token = secrets.token_hex(16)
        self.address = f"{self.server_address[1]} {self.token}"
        threading.Thread(target=self.serve_forever, name="rank files", daemon=True).start()

    def close(self) -> None:
        """Stop accepting requests from the ranks, and close the socket."""
        self.shutdown()
        self.server_close()


class _Handler(socketserver.StreamRequestHandler):
    server: FileRequestServer
    timeout = REQUEST_TIMEOUT_S

    def handle(self) -> None:
        with suppress(OSError), unwatched():
            token, _, action = self.rfile.readline(MAX_LINE_BYTES).strip().partition(b" ")
            if secrets.compare_digest(token, self.server.token.encode()):
                names = json.loads(self.rfile.readline())
                self.wfile.write(self._exchange(action == b"fetch", names).encode(errors="replace"))

    def _exchange(self, fetches: bool, names: list[str]) -> str:
        failed_s = None
        while True:
            try:
                if names:
                    self.server.read(names)
                else:
                    self.server.exchange(fetches)
                return DONE
            except (CoterieError, OSError) as error:
                failed_s = failed_s or time.monotonic()
                is_late = time.monotonic() > failed_s + MAX_ABSENCE_S
                if is_late or not isinstance(error, ProviderUnavailable):
                    return quoted(error)
                time.sleep(RETRY_S)


class FileRequest:
    """A request that a rank has sent to the server at an address."""

    def __init__(self, address: str, fetches: bool, names: Sequence[str] = ()) -> None:
        port, token = address.split()
        self._socket = socket.create_connection((LOOPBACK, int(port)), REQUEST_TIMEOUT_S)
        action = "fetch" if fetches else "send"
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
