"""Parses HOST:PORT addresses, and finds the address at which other machines reach this one."""

from __future__ import annotations

import re
import socket

from coterie.errors import JobError, JoinError

MAX_PORT = (1 << 16) - 1


def parse_listen_address(address: str) -> tuple[str, int]:
    """HOST:PORT as a pair for `socket.bind`; the host `*` stands for all addresses.

    Raises JobError for anything else.

    >>> parse_listen_address("127.0.0.1:0"), parse_listen_address("*:8900")
    (('127.0.0.1', 0), ('', 8900))
    """
    advice = "127.0.0.1:0 is any free port for this machine only"
    host, port = _parse(address, range(MAX_PORT + 1), advice)
    return ("" if host == "*" else host), port


def parse_join_address(address: str) -> tuple[str, int]:
    """The HOST:PORT of a coordinator as a pair; raises JobError for anything else.

    >>> parse_join_address("192.0.2.7:7000")
    ('192.0.2.7', 7000)
    """
    advice = "use the address that the run printed"
    return _parse(address, range(1, MAX_PORT + 1), advice, no_host="*")


def _parse(address: str, ports: range, advice: str, no_host: str = "") -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    if "://" in address:
        scheme = address.partition("://")[0]
        raise JobError(
            f"expected HOST:PORT, found the URL {address!r:.80}; leave out {f'{scheme}://'!r:.40} "
            "and what follows the port"
        )
    if ":" in host or host.startswith("["):
        raise JobError(
            f"expected a host name or an IPv4 address before the port, found {address!r:.80}; "
            "agents cannot connect by IPv6"
        )
    is_host = host != no_host and host.isprintable() and re.fullmatch(r"[^\s/#@]+", host)
    if not (is_host and re.fullmatch(r"[0-9]{1,5}", port) and int(port) in ports):
        raise JobError(
            f"expected HOST:PORT with a port of {ports[0]}..{ports[-1]}, found {address!r:.80}; "
            f"{advice}"
        )
    return host, int(port)


LOOPBACK_HOSTS = ("127.0.0.1", "localhost")
UNUSED_ADDRESS = ("192.0.2.1", 9)  # no machine has it (RFC 5737): the default route leads there


def local_address(peer: tuple[str, int] = UNUSED_ADDRESS) -> str:
    """This machine's address on the route to a peer; OSError if there is no route. Sends nothing.

    >>> local_address(("127.0.0.1", 9))
    '127.0.0.1'
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect(peer)
        return str(probe.getsockname()[0])


def address_towards(endpoint: str) -> str:
    """This machine's address on the route to a coordinator; JoinError if there is none.

    >>> address_towards("127.0.0.1:7000")
    '127.0.0.1'
    """
    try:
        return local_address(parse_join_address(endpoint))
    except OSError as error:
        raise JoinError(
            f"expected a way to the coordinator at {endpoint}, found none: "
            f"{error.strerror or error}; use the address that the run printed"
        ) from error
