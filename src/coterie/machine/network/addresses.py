"""Parses addresses, finds this machine's own address, and tests which hosts are reachable."""

from __future__ import annotations

import errno
import re
import shlex
import socket
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from ipaddress import IPv6Address, ip_address
from typing import Any, NamedTuple

from coterie.errors import JobError, JoinError

MAX_PORT = (1 << 16) - 1


def split_host_port(endpoint: str) -> tuple[str, int]:
    """Split a valid HOST:PORT or HOST:PORT#KEY, and remove the brackets of an IPv6 address.

    >>> split_host_port("[fd00::7]:7000"), split_host_port("lab:7000#a:key")
    (('fd00::7', 7000), ('lab', 7000))
    """
    return host_of(endpoint), int(endpoint.partition("#")[0].rpartition(":")[2])


def host_of(endpoint: str) -> str:
    """Return the host of HOST:PORT or HOST:PORT#KEY, without brackets."""
    return endpoint.partition("#")[0].rpartition(":")[0].strip("[]")


def format_host_port(host: str, port: int | str) -> str:
    """Return HOST:PORT, with brackets around an IPv6 address.

    >>> format_host_port("fd00::7", 7000), format_host_port("lab", 7000)
    ('[fd00::7]:7000', 'lab:7000')
    """
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def is_loopback(host: str) -> bool:
    """Return whether only this machine can reach a host."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def is_wildcard(host: str) -> bool:
    """Return whether a host stands for all interfaces."""
    return host in ("", "*", "0.0.0.0", "::")


def dialable_host(host: str) -> str:
    """Replace a wildcard with the loopback address, because Windows cannot connect to one."""
    return "127.0.0.1" if is_wildcard(host) else host


def peer_endpoint(advertised: str, coordinator_host: str) -> str:
    """Return where to reach a peer that advertises HOST:PORT#KEY.

    If a run listens on all interfaces, so do the agents on its machine. They advertise the
    wildcard, because the right address depends on the network from which a peer comes.

    >>> peer_endpoint("[::]:41#key", "10.8.0.1"), peer_endpoint("10.8.0.2:41", "10.8.0.1")
    ('10.8.0.1:41#key', '10.8.0.2:41')
    """
    if not (advertised and is_wildcard(host_of(advertised))):
        return advertised
    address, separator, key = advertised.partition("#")
    port = address.rpartition(":")[2]
    return format_host_port(dialable_host(coordinator_host), port) + separator + key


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
        try:
            host = str(IPv6Address(host[1:-1] if host[0] + host[-1] == "[]" else ""))
        except ValueError:
            raise JobError(
                f"{address!r:.80} is not HOST:PORT. Write an IPv6 address in brackets, as in "
                "[fd00::7]:7000."
            ) from None
    is_host = host != no_host and host.isprintable() and re.fullmatch(r"[^\s/#@]+", host)
    if not (is_host and re.fullmatch(r"[0-9]{1,5}", port) and int(port) in ports):
        raise JobError(
            f"{address!r:.80} is not HOST:PORT with a port from {ports[0]} to {ports[-1]}. {advice}"
        )
    return host, int(port)


LOOPBACK_HOSTS = ("127.0.0.1", "localhost", "::1")
UNUSED_ADDRESS = ("192.0.2.1", 9)  # no machine has it (RFC 5737): the default route leads there


class Route(NamedTuple):
    """The IP addresses of both ends of a connection."""

    local_host: str
    remote_host: str


def resolve(host: str) -> list[str]:
    """Return the IP addresses of a host with IPv4 first, or raise `socket.gaierror`."""
    if ":" in host:  # getaddrinfo would drop the interface of a link-local address
        return [host]
    try:
        found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except UnicodeError:
        raise socket.gaierror(socket.EAI_NONAME, "Not a valid host name") from None
    return sorted(dict.fromkeys(str(entry[4][0]) for entry in found), key=lambda ip: ":" in ip)


def route_to(host: str, port: int) -> Route:
    """Return the route to the first address of a host that has one, without sending anything."""
    errors = []
    for ip in resolve(dialable_host(host)):
        try:
            family, *_, address = socket.getaddrinfo(ip, port)[0]
            with socket.socket(family, socket.SOCK_DGRAM) as probe:
                probe.connect(address)
                return Route(host_of(endpoint_of(probe)), ip)
        except OSError as error:
            errors.append(error)
    raise errors[0]


def listen_on(host: str, port: int) -> socket.socket:
    """Open a listening TCP socket. The hosts `*` and `::` accept both IPv4 and IPv6."""
    if host in ("", "*", "::") and socket.has_dualstack_ipv6():
        return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
    ip = "0.0.0.0" if is_wildcard(host) else resolve(host)[0]
    family, *_, address = socket.getaddrinfo(ip, port)[0]
    return socket.create_server(address, family=family)


def endpoint_of(sock: socket.socket) -> str:
    """Return the HOST:PORT to which a socket is bound."""
    numeric = socket.NI_NUMERICHOST | socket.NI_NUMERICSERV
    return format_host_port(*socket.getnameinfo(sock.getsockname(), numeric))


def local_address(peer: tuple[str, int] = UNUSED_ADDRESS) -> str:
    """Return this machine's address on the route to a peer, without sending anything.

    >>> local_address(("127.0.0.1", 9))
    '127.0.0.1'
    """
    return route_to(*peer).local_host


def is_own_address(address: tuple[Any, ...]) -> bool:
    """Check whether this machine still has the IP address that `getsockname` has returned.

    >>> is_own_address(("127.0.0.1", 7000))
    True
    """
    host, _, *scope = address
    try:
        with socket.socket(socket.AF_INET6 if scope else socket.AF_INET, socket.SOCK_DGRAM) as test:
            test.bind((host, 0, *scope))
    except OSError as error:
        return error.errno != errno.EADDRNOTAVAIL
    return True


def address_towards(endpoint: str) -> str:
    """Return this machine's address on the route to a coordinator, or raise JoinError.

    A wildcard is returned as it is; see `peer_endpoint`.

    >>> address_towards("127.0.0.1:7000")
    '127.0.0.1'
    """
    host, port = parse_join_address(endpoint)
    try:
        return host if is_wildcard(host) else local_address((host, port))
    except OSError as error:
        raise JoinError(
            f"There is no route to the coordinator at {endpoint} ({error.strerror or error}). Use "
            f"the address that the run printed. {doctor_advice(endpoint)}"
        ) from error


def doctor_advice(endpoint: str) -> str:
    """Return the sentence with which an error about a connection ends."""
    return f"Run `coterie doctor {shlex.quote(endpoint)}` to find the cause."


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
    return {name: seconds is not None for name, seconds in time_dials(endpoints, timeout_s).items()}


def is_listening(endpoint: str) -> bool:
    """Return whether the host name resolves and its port accepts connections."""
    return dial({endpoint: endpoint})[endpoint]


def time_dials(
    endpoints: Mapping[str, str], timeout_s: float = TIMEOUT_S
) -> dict[str, float | None]:
    """Return the seconds to connect to each endpoint, which is one round trip, or else None."""
    if not endpoints:
        return {}
    deadline_s = time.monotonic() + timeout_s
    with ThreadPoolExecutor(min(MAX_PARALLEL, len(endpoints))) as threads:
        results = threads.map(lambda endpoint: _connect_s(endpoint, deadline_s), endpoints.values())
        return dict(zip(endpoints, results, strict=True))


def _connect_s(endpoint: str, deadline_s: float) -> float | None:
    while (remaining_s := deadline_s - time.monotonic()) > 0:
        began_s = time.perf_counter()
        try:
            with socket.create_connection(split_host_port(endpoint), remaining_s):
                return time.perf_counter() - began_s
        except OSError:
            time.sleep(max(0.0, min(RETRY_S, deadline_s - time.monotonic())))
    return None
