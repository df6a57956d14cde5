"""The server that the real clients talk to. `nox -s clients` installs them.

It serves a tiny model with fixed responses. To try a real model, put the arguments of
`coterie serve` into the variable `CLIENTS_SERVE`.
"""

from __future__ import annotations

import os
import shlex
import socket
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.http_server import status

START_S = 600


@pytest.fixture(scope="session")
def serve_arguments(tmp_path_factory):
    from tests.libraries.reciter import save_reciter

    given = shlex.split(os.environ.get("CLIENTS_SERVE", ""))
    return given or [str(save_reciter(tmp_path_factory.mktemp("reciter")))]


@pytest.fixture(scope="session")
def url(serve_arguments):
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    command = [Path(sys.executable).with_name("coterie"), "serve", *serve_arguments]
    with subprocess.Popen([*command, "--name", "support", "--port", str(port)]) as server:
        try:
            deadline_s = time.monotonic() + START_S
            while not _is_ready(port):
                assert server.poll() is None
                assert time.monotonic() < deadline_s
                time.sleep(0.2)
            yield f"http://127.0.0.1:{port}"
        finally:
            server.terminate()


def _is_ready(port):
    with suppress(OSError):
        return status(port, "/readyz") == 200
    return False


@pytest.fixture(autouse=True)
def _settings(url, monkeypatch):
    """Give the clients the address, and switch off their telemetry. All else is their default."""
    variables = {
        "OPENAI_BASE_URL": f"{url}/v1",
        "OPENAI_API_KEY": "none",
        "ANTHROPIC_BASE_URL": url,
        "ANTHROPIC_API_KEY": "none",
        "OPENAI_AGENTS_DISABLE_TRACING": "1",
        "LANGSMITH_TRACING": "false",
        "HF_HUB_DISABLE_TELEMETRY": "1",
    }
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
