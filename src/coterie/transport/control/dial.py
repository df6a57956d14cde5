"""Tests which hosts are reachable from this machine, by plain TCP connections in parallel."""

from __future__ import annotations

import socket
import time
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor

TIMEOUT_S = 3.0  # TCP repeats a lost packet after one second, and after three
RETRY_S = 0.2  # a refusal may only mean that the other process is just starting
MAX_PARALLEL = 32


def dial(endpoints: Mapping[str, str], timeout_s: float = TIMEOUT_S) -> dict[str, bool]:
    """Test which endpoints (host:port#key) accept a connection in time, keeping their names.

    >>> with socket.create_server(("127.0.0.1", 0)) as server:
    ...     dial({"ann": f"127.0.0.1:{server.getsockname()[1]}"})
    {'ann': True}
    >>> dial({})
    {}
    """
    if not endpoints:
        return {}
    deadline_s = time.monotonic() + timeout_s
    with ThreadPoolExecutor(min(MAX_PARALLEL, len(endpoints))) as threads:
        results = threads.map(
            lambda endpoint: _accepts_connection(endpoint, deadline_s), endpoints.values()
        )
        return dict(zip(endpoints, results, strict=True))


def _accepts_connection(endpoint: str, deadline_s: float) -> bool:
    host, _, port = endpoint.partition("#")[0].rpartition(":")
    while (remaining_s := deadline_s - time.monotonic()) > 0:
        try:
            with socket.create_connection((host, int(port)), remaining_s):
                return True
        except OSError:
            time.sleep(max(0.0, min(RETRY_S, deadline_s - time.monotonic())))
    return False
