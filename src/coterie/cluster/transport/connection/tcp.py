"""Connects ZeroMQ sockets over IPv4 or IPv6."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import zmq

from coterie.machine.network.addresses import (
    dialable_host,
    format_host_port,
    route_to,
    split_host_port,
)


def connect(sock: zmq.Socket[Any], endpoint: str) -> str:
    """Connect to HOST:PORT, and return its URL. ZeroMQ resolves a name whenever it reconnects."""
    host, port = split_host_port(endpoint)
    resolved = host = dialable_host(host)
    with suppress(OSError):  # the name or the route may appear later
        resolved = route_to(host, port).remote_host
    # With this option, ZeroMQ ignores the IPv4 address of a name that has both kinds.
    sock.ipv6 = ":" in resolved
    url = f"tcp://{format_host_port(host, port)}"
    sock.connect(url)
    return url
