"""A local stand-in for the Hub that serves weights."""

from __future__ import annotations

import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

constants = pytest.importorskip("huggingface_hub.constants")

COMMIT = "c" * 40


class HubHandler(BaseHTTPRequestHandler):
    """Serves the folder `base` as the model org/base."""

    def do_GET(self):
        hub, path = self.server, Path("base", self.path.rpartition("/")[2])
        data, status = (path.read_bytes(), 200) if path.is_file() else (b"", 404)
        headers = {"X-Repo-Commit": COMMIT, "ETag": path.name, "X-Error-Code": "EntryNotFound"}
        if (span := self.headers.get("Range", "").removeprefix("bytes=")) and hub.has_ranges:
            first, last = map(int, span.split("-"))
            headers["Content-Range"] = f"bytes {span}/{len(data)}"
            data, status = data[first : last + 1], 206
        self.send_response(status)
        for key, value in {**headers, "Content-Length": len(data)}.items():
            self.send_header(key, value)
        self.end_headers()
        if self.command == "GET":
            hub.sent_bytes += len(data)
            hub.num_broken -= 1
            self.wfile.write(data[:-1] if hub.num_broken >= 0 else data)

    do_HEAD = do_GET

    def log_message(self, *args):
        """Keep the output clean."""


@pytest.fixture
def hub(monkeypatch):
    with ThreadingHTTPServer(("127.0.0.1", 0), HubHandler) as server:
        server.sent_bytes, server.num_broken, server.has_ranges = 0, 0, True
        endpoint = f"http://127.0.0.1:{server.server_port}"
        template = endpoint + "/{repo_id}/resolve/{revision}/{filename}"
        monkeypatch.setattr(constants, "ENDPOINT", endpoint)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_IMPLICIT_TOKEN", True)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()
