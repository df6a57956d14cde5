"""Responds to the ranks that ask their agent to send or fetch files.

The agent polls a rank's other reports, which would add a fraction of a second to each request.
"""

from __future__ import annotations

import json
import secrets
import socketserver
import threading
import time
from collections.abc import Callable
from contextlib import suppress

from coterie.cluster.transport.fetch.endpoint import ProviderUnavailable
from coterie.cluster.transport.fetch.file_requests import (
    DONE,
    LOOPBACK,
    MAX_LINE_BYTES,
    REQUEST_TIMEOUT_S,
)
from coterie.errors import CoterieError, quoted
from coterie.scripts.files.write_watcher import unwatched

MAX_ABSENCE_S = 120.0  # of the run, whose coordinator may be restarting
RETRY_S = 1.0


class FileRequestServer(socketserver.ThreadingTCPServer):
    """Calls `exchange(fetches)`, `read(names)` or `report()` for processes that know `address`."""

    daemon_threads = True
    request_queue_size = 128

    def __init__(
        self,
        exchange: Callable[[bool], None],
        read: Callable[[list[str]], None],
        report: Callable[[], None] = lambda: None,
    ) -> None:
        super().__init__((LOOPBACK, 0), _Handler)
        self.exchange = exchange
        self.read = read
        self.report = report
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
                self.wfile.write(self._exchange(action, names).encode(errors="replace"))

    def _exchange(self, action: bytes, names: list[str]) -> str:
        failed_s = None
        while True:
            try:
                if names:
                    self.server.read(names)
                elif action == b"report":
                    self.server.report()
                else:
                    self.server.exchange(action == b"fetch")
                return DONE
            except (CoterieError, OSError) as error:
                failed_s = failed_s or time.monotonic()
                is_late = time.monotonic() > failed_s + MAX_ABSENCE_S
                if is_late or not isinstance(error, ProviderUnavailable):
                    return quoted(error)
                time.sleep(RETRY_S)
