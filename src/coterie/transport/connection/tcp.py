"""Connects ZeroMQ sockets over IPv4 or IPv6."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import zmq

from coterie.machine.addresses import dialable_host, format_host_port, route_to, split_host_port


def connect(sock: zmq.Socket[Any], endpoint: str, service: str = "") -> str:
    """Connect to HOST:PORT or to a service behind it, and return the URL for disconnecting.

    ZeroMQ resolves a name again whenever it reconnects. It asks for a service with SOCKS5.
    """
    host, port = split_host_port(endpoint)
    resolved = host = dialable_host(host)
    with suppress(OSError):  # the name or the route may appear later
        resolved = route_to(host, port).remote_host
    # With this option, ZeroMQ ignores the IPv4 address of a name that has both kinds.
    sock.ipv6 = ":" in resolved
    url = f"tcp://{format_host_port(host, port)}"
    if service:
        sock.socks_proxy, url = format_host_port(host, port).encode(), f"tcp://{service}:1"
    sock.connect(url)
    return url
