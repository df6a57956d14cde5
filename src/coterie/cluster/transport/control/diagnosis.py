"""Finds out why this machine cannot connect to a run, by testing one layer after another."""

from __future__ import annotations

import errno
import socket
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import Any, Literal

import coterie
from coterie.cluster.transport.connection.handshake import Handshake
from coterie.cluster.transport.connection.probe import ProbeResponse, probe
from coterie.cluster.transport.control.encoding import UNKNOWN_VERSION, release_series
from coterie.cluster.transport.control.keys import JoinKey
from coterie.machine.network.addresses import (
    dialable_host,
    format_host_port,
    is_loopback,
    parse_join_address,
    resolve,
    route_to,
)
from coterie.machine.network.interfaces import own_addresses
from coterie.machine.network.obstacles import connection_obstacle
from coterie.runs.log.event_text import printable

TIMEOUT_S = 8.0
# A rejection arrives sooner than this. Searching the local network for a machine takes 3 s.
MAX_REJECTION_S = 2.0
# The start of a ZeroMQ greeting (ZMTP 3.1), to which a server responds with its mechanism.
_GREETING = b"\xff" + bytes(7) + b"\x01\x7f\x03\x01"
_MECHANISM = b"CURVE"


@dataclass(frozen=True)
class Fault:
    """The layer at which a connection fails, and what to do about it."""

    cause: Literal["name", "route", "firewall", "port", "program", "key", "version"]
    problem: str
    remedy: str


@dataclass
class ConnectionReport:
    """The checks that passed, and the first one that failed."""

    passed: dict[str, str] = field(default_factory=dict)
    fault: Fault | None = None

    @property
    def is_healthy(self) -> bool:
        """Whether no check failed."""
        return self.fault is None

    def as_dict(self) -> dict[str, Any]:
        """Return the report as plain values for JSON."""
        return {"healthy": self.is_healthy, **asdict(self)}

    def lines(self) -> list[str]:
        """Return the report as lines of text."""
        lines = [f"{name:<9}ok      {text}" for name, text in self.passed.items()]
        if fault := self.fault:
            return [*lines, f"{fault.cause:<9}FAILED  {fault.problem}", fault.remedy]
        if "key" not in self.passed:
            return [*lines, "The run is reachable. Add --key to check the key and the version too."]
        return [*lines, "The run is reachable, and accepts this key and this version."]


def diagnose_connection(
    endpoint: str, key: JoinKey | None = None, timeout_s: float = TIMEOUT_S
) -> ConnectionReport:
    """Test the connection to HOST:PORT. Raise JobError if that is not an address."""
    host, port = parse_join_address(endpoint)
    passed: dict[str, str] = {}
    fault = _check_network(dialable_host(host), port, timeout_s, passed)
    if fault is None and key is not None:
        fault = check_response(probe(endpoint, key, timeout_s), passed)
    return ConnectionReport(passed, fault)


def _check_network(host: str, port: int, timeout_s: float, passed: dict[str, str]) -> Fault | None:
    try:
        ips = resolve(host)
    except OSError as error:
        return Fault(
            "name",
            f"The name {host} cannot be resolved ({error.strerror}).",
            "Check its spelling, or use the IP address that the run printed.",
        )
    passed["name"] = f"The address is {' or '.join(ips)}."
    own = own_addresses()
    try:
        local_host, ip = route_to(host, port)
    except OSError as error:
        return Fault(
            "route",
            f"This machine has no IPv{6 if ':' in ips[0] else 4} route to {ips[0]} "
            f"({error.strerror}). It has {', '.join(a.host for a in own) or 'no network'}.",
            "Connect both machines to the same network or VPN, and start the run with --listen "
            "and its address in that network.",
        )
    through = [f" on {a.interface} ({a.kind})" for a in own if a.host == local_host]
    route = f"This machine connects from {local_host}{''.join(through[:1])}."
    connection = _connect(ip, port, timeout_s)
    if isinstance(connection, Fault) and connection.cause == "route":
        return Fault("route", f"{connection.problem} {route}", connection.remedy)
    passed["route"] = route
    if isinstance(connection, Fault):
        return connection
    passed["port"] = f"{format_host_port(ip, port)} accepts connections."
    with connection:
        return _check_program(connection, passed)


def _connect(ip: str, port: int, timeout_s: float) -> socket.socket | Fault:
    for _ in range(2):  # The first attempt ends early if a search for the machine was under way.
        began_s = time.monotonic()
        try:
            return socket.create_connection((ip, port), timeout_s)
        except OSError as error:
            waited_s = time.monotonic() - began_s
            fault = explain_error(error, waited_s, ip, port)
        if waited_s > MAX_REJECTION_S:
            break
    return fault


def explain_error(error: OSError, waited_s: float, ip: str, port: int) -> Fault:
    """Return the likely cause of a TCP connection that failed after `waited_s`.

    >>> explain_error(TimeoutError(), 8.0, "192.0.2.7", 7000).cause
    'firewall'
    """
    obstacle = connection_obstacle(ip, port) or f"Allow TCP connections to port {port}."
    if isinstance(error, ConnectionRefusedError):
        where = f"{ip}, which is this machine itself" if is_loopback(ip) else ip
        return Fault(
            "port",
            f"Port {port} is closed on {where}.",
            "Check that the run is still running, and use the address that it printed. A run on "
            "127.0.0.1 needs --listen to admit other machines. If the address is right, a firewall "
            "rejects the port.",
        )
    if isinstance(error, TimeoutError):
        return Fault(
            "firewall",
            f"{ip} does not respond. A firewall probably drops the packets, or the machine is off.",
            f"{obstacle} An SSH tunnel works too. Guest Wi-Fi often blocks traffic between "
            "machines.",
        )
    is_rejected = error.errno == errno.EHOSTUNREACH and waited_s < MAX_REJECTION_S
    if is_rejected or isinstance(error, PermissionError):
        return Fault(
            "firewall",
            f"A firewall or a router rejects connections to {ip} ({error.strerror}).",
            obstacle,
        )
    return Fault(
        "route",
        f"No machine with the address {ip} was found ({error.strerror}).",
        "Check the address, and that the run's machine is on and in the same network or VPN.",
    )


def _check_program(connection: socket.socket, passed: dict[str, str]) -> Fault | None:
    received = b""
    with suppress(OSError), connection.makefile("rb") as reader:
        connection.sendall(_GREETING)
        received = reader.read(1)
        if received == _GREETING[:1]:
            received += reader.read(len(_GREETING + _MECHANISM) - 1)
    if received.endswith(_MECHANISM):
        passed["program"] = "The listener uses Coterie's protocol."
        return None
    return Fault(
        "program",
        "Another program is listening on this port."
        if received
        else "The listener does not respond. It is another program, a suspended run, or a tunnel "
        "that leads nowhere.",
        "Use the port in the run's `coterie join` command, not that of a dashboard or an HTTP API.",
    )


def check_response(response: ProbeResponse | Handshake, passed: dict[str, str]) -> Fault | None:
    """Return what is wrong with the key or the version, and add what is right to `passed`."""
    copy_key = "Copy the key again. A run makes new keys at each start, unless it has --keys."
    if response is Handshake.WRONG_LISTENER:
        return Fault("key", "This key belongs to another run.", copy_key)
    if response is Handshake.KEY_REFUSED:
        return Fault("key", "This key was made for the run, but the run refuses it.", copy_key)
    if isinstance(response, Handshake):
        step = "accepted the key, but" if response is Handshake.ACCEPTED else "is reachable, but"
        passed.pop("program", None)
        return Fault(
            "program", f"The run {step} did not respond.", "It may be busy. Try again in a minute."
        )
    if response.refusal:
        return Fault("key", "This key is no longer valid.", printable(response.refusal))
    role = "a guest of a federation, which needs --data" if response.is_federation else "an agent"
    passed["key"] = f"The key admits {role}."
    own = coterie.__version__
    other = printable(response.version)[:40]
    text = f"This machine has Coterie {own}, and the run has {other}."
    series = {release_series(own), release_series(other)}
    if len(series) > 1 and UNKNOWN_VERSION not in series:
        return Fault("version", text, "Install the same minor version on both machines.")
    passed["version"] = text
    return None
