"""A local stand-in for the Hub that serves a model, and fails on request."""

from __future__ import annotations

import hashlib
import json
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace

import pytest

constants = pytest.importorskip("huggingface_hub.constants")

COMMIT = "c" * 40


class HubHandler(BaseHTTPRequestHandler):
    """Serves the folder `base` as the model org/base.

    `faults` maps a part of "METHOD PATH" to what happens to the next such requests: a status, a
    status with headers, "cut" after half of the body, "damage" in its last byte, "drop" or
    "silence" instead of a response, or None for nothing.
    """

    def do_GET(self):
        hub = self.server
        hub.requests.append(request := f"{self.command} {self.path}")
        fault = next((f.pop(0) for part, f in hub.faults.items() if f and part in request), None)
        if fault == "silence":
            self.rfile.read()  # until the client gives up
        if fault in ("drop", "silence"):
            return
        status, headers, data = self._listing() if "/api/" in self.path else self._file()
        if isinstance(fault, int | tuple):
            status, headers = (fault, {}) if isinstance(fault, int) else fault
            data = b""
        self.send_response(status)
        length = {"Content-Length": len(data)} if hub.has_lengths else {}
        for key, value in (headers | length).items():
            self.send_header(key, value)
        self.end_headers()
        if self.command == "GET":
            data = data[: len(data) // 2] if fault == "cut" else data
            data = data[:-1] + b"?" if fault == "damage" else data
            hub.sent_bytes += len(data)
            self.wfile.write(data)

    do_HEAD = do_GET

    def _listing(self):
        if "/tree/" in self.path:
            return 404, {"X-Error-Code": "EntryNotFound"}, b""
        siblings = [{"rfilename": path.name} for path in Path("base").iterdir()]
        listing = {"id": "org/base", "sha": self.server.commit, "siblings": siblings}
        return 200, {}, json.dumps(listing).encode()

    def _file(self):
        path = Path("base", self.path.rpartition("/")[2])
        if not path.is_file():
            return 404, {"X-Repo-Commit": self.server.commit, "X-Error-Code": "EntryNotFound"}, b""
        data = path.read_bytes()
        headers = {"X-Repo-Commit": self.server.commit, "ETag": self.server.etag(data)}
        span = self.headers.get("Range", "").removeprefix("bytes=")
        if not (span and self.server.has_ranges):
            return 200, headers, data
        first, last = span.split("-")
        last = last or len(data) - 1
        headers["Content-Range"] = f"bytes {first}-{last}/{len(data)}"
        return 206, headers, data[int(first) : int(last) + 1]

    def log_message(self, *args):
        """Keep the output clean."""


def virtual_clock(monkeypatch):
    """Make the waits between attempts take no time, and return the clock that counts them."""
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s, time=time.time)
    clock.sleep = lambda wait_s: setattr(clock, "now_s", clock.now_s + wait_s)
    monkeypatch.setattr("huggingface_hub.file_download.time", clock)
    monkeypatch.setattr("huggingface_hub.utils._http.time", clock)
    return clock


def use_endpoint(endpoint, monkeypatch):
    """Do what setting HF_ENDPOINT does before `huggingface_hub` is imported."""
    template = endpoint + "/{repo_id}/resolve/{revision}/{filename}"
    monkeypatch.setattr(constants, "ENDPOINT", endpoint)
    monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)


def wait_for_downloads():
    """A failed download does not wait for the others, which go on sending requests and writing."""
    for thread in threading.enumerate():
        if thread.name == "download":
            thread.join()


@pytest.fixture
def hub(monkeypatch):
    with ThreadingHTTPServer(("127.0.0.1", 0), HubHandler) as server:
        vars(server).update(sent_bytes=0, has_ranges=True, has_lengths=True, requests=[], faults={})
        server.commit = COMMIT
        server.etag = lambda data: hashlib.sha256(data).hexdigest()
        server.clock = virtual_clock(monkeypatch)
        use_endpoint(f"http://127.0.0.1:{server.server_port}", monkeypatch)
        # The user may have set a time-out that overflows in the library's own requests.
        monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", constants.DEFAULT_ETAG_TIMEOUT)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        wait_for_downloads()
        server.shutdown()
