"""Parses addresses, finds this machine's own address, and tests which hosts are reachable."""

from __future__ import annotations

import re
import socket
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from coterie.errors import JobError, JoinError

MAX_PORT = (1 << 16) - 1


def parse_listen_address(address: str) -> tuple[str, int]:
    """Parse HOST:PORT for `socket.bind`. The host `*` stands for all addresses.

    Raises JobError for anything else.

    >>> parse_listen_address("127.0.0.1:0"), parse_listen_address("*:8900")
    (('127.0.0.1', 0), ('', 8900))
    """
    advice = "For example, 127.0.0.1:0 picks a free port that only this machine can reach."
    host, port = _parse(address, range(MAX_PORT + 1), advice)
    return ("" if host == "*" else host), port


def parse_join_address(address: str) -> tuple[str, int]:
    """Parse a coordinator's HOST:PORT, or raise JobError.

    >>> parse_join_address("192.0.2.7:7000")
    ('192.0.2.7', 7000)
    """
    advice = "Use the address that the run printed."
    return _parse(address, range(1, MAX_PORT + 1), advice, no_host="*")


def _parse(address: str, ports: range, advice: str, no_host: str = "") -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    if "://" in address:
        scheme = address.partition("://")[0]
        raise JobError(
            f"{address!r:.80} is a URL, not HOST:PORT. Remove {f'{scheme}://'!r:.40} and anything "
            "after the port."
        )
    if ":" in host or host.startswith("["):
        raise JobError(
            f"{address!r:.80} looks like an IPv6 address, which agents do not support. Use a host "
            "name or an IPv4 address."
        )
    is_host = host != no_host and host.isprintable() and re.fullmatch(r"[^\s/#@]+", host)
    if not (is_host and re.fullmatch(r"[0-9]{1,5}", port) and int(port) in ports):
        raise JobError(
            f"{address!r:.80} is not HOST:PORT with a port from {ports[0]} to {ports[-1]}. {advice}"
        )
    return host, int(port)


LOOPBACK_HOSTS = ("127.0.0.1", "localhost")
UNUSED_ADDRESS = ("192.0.2.1", 9)  # no machine has it (RFC 5737): the default route leads there


def local_address(peer: tuple[str, int] = UNUSED_ADDRESS) -> str:
    """Return this machine's address on the route to a peer, without sending anything.

    >>> local_address(("127.0.0.1", 9))
    '127.0.0.1'
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect(peer)
        return str(probe.getsockname()[0])


def address_towards(endpoint: str) -> str:
    """Return this machine's address on the route to a coordinator, or raise JoinError.

    >>> address_towards("127.0.0.1:7000")
    '127.0.0.1'
    """
    try:
        return local_address(parse_join_address(endpoint))
    except OSError as error:
        raise JoinError(
            f"There is no route to the coordinator at {endpoint} ({error.strerror or error}). Use "
            "the address that the run printed."
        ) from error


@contextmanager
def borrowed_socket(descriptor: int) -> Iterator[socket.socket]:
    """Wrap a descriptor in a socket without closing it. Raises OSError if it is already closed."""
    connection = socket.socket(fileno=descriptor)
    try:
        yield connection
    finally:
        connection.detach()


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
