"""Parses HOST:PORT addresses, and finds the address at which other machines reach this one."""

from __future__ import annotations

import re
import socket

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
