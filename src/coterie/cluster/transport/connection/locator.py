"""Knows where a run is, and searches for it while no connection of this process reaches it.

A run is recognised by its key. The places to look are the address that the user gave, resolved
again, the addresses that the run has told this machine, and the responses to multicast DNS.
"""

from __future__ import annotations

import hashlib
import os
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import ClassVar, Protocol

from coterie.cluster.transport.connection import multicast
from coterie.cluster.transport.connection.probe import Finding, ProbeResponse, look_at, probe
from coterie.cluster.transport.connection.sockets import ClientKey
from coterie.machine.host.identity import machine_id
from coterie.machine.network.addresses import (
    dialable_host,
    doctor_advice,
    format_host_port,
    host_of,
    is_loopback,
    resolve,
    split_host_port,
)
from coterie.machine.network.interfaces import reachable_hosts
from coterie.machine.processes.fork_safety import call_in_forked_children

POLL_S = 0.25
SEARCH_S, SLOW_SEARCH_S, SLOW_AFTER_S = 1.0, 4.0, 300.0  # between two searches
TELL_AFTER_S = 5.0  # A shorter interruption is not worth a message.
REFRESH_S = 60.0  # between requests for the run's addresses
PROBE_TIMEOUT_S = 20.0
# Behind a tunnel, or seen from another network, a refusal may come from another machine.
DOUBTFUL_REFUSED_S = 900.0
MAX_ADDRESSES = 16
ADDRESSES_VARIABLE = "COTERIE_RUN_ADDRESSES"  # what a process hands on to those that it starts


class Connection(Protocol):
    @property
    def is_responsive(self) -> bool: ...


@dataclass
class Outage:
    """The time since a run has last responded, without any time for which this process slept."""

    lost_s: float = 0.0
    refused_s: float = 0.0
    is_refusing: bool = False
    next_search_s: float = SEARCH_S / 2
    is_told: bool = False
    found_s: float = 0.0  # when a search has last reached the run

    def advance(self, elapsed_s: float) -> bool:
        """Add time, and return whether a search is due."""
        self.lost_s += elapsed_s
        self.refused_s = self.refused_s + elapsed_s if self.is_refusing else 0.0
        if is_due := self.lost_s >= self.next_search_s:
            is_long = self.lost_s > SLOW_AFTER_S
            self.next_search_s = self.lost_s + (SLOW_SEARCH_S if is_long else SEARCH_S)
        return is_due


def _print_to_stderr(text: str) -> None:
    with suppress(OSError, ValueError):
        print(text, file=sys.stderr, flush=True)


class Locator:
    """The place of one run, which all connections of this process share.

    An endpoint of the form HOST:PORT#KEY is a socket that never moves, not the run's port.
    """

    _shared: ClassVar[dict[tuple[str, bytes, bytes], Locator]] = {}

    def __init__(self, endpoint: str, key: ClientKey) -> None:
        self.given, separator, _ = endpoint.partition("#")
        self.key = key
        self.is_direct = bool(separator)
        self.endpoint = self.given  # where the run has responded last
        self.found_s = 0.0  # when a search has last ended an outage
        self.is_gone = False
        self.tell: Callable[[str], object] = _print_to_stderr
        self.refused_limit_s = 0.0  # that of the most patient channel
        self.asks_for_addresses = not self.is_direct
        self.has_workspace = False  # see `ProbeResponse`
        self._told: list[str] = []
        self.has_met = self._is_tunnel = self._was_on_this_machine = False
        self._own_host = self._refused_host = ""  # at the last contact, and at the last refusal
        self._connections: set[Connection] = set()
        self._running: set[str] = set()  # the searches that are under way
        self._outage: Outage | None = None
        self._lock = threading.Lock()
        self._inherit(os.environ.get(ADDRESSES_VARIABLE, ""))

    @classmethod
    def of(cls, endpoint: str, key: ClientKey) -> Locator:
        """Return this process's locator of a run, by its first or its current endpoint."""
        for (_, *keys), known in list(cls._shared.items()):
            if known.endpoint == endpoint and keys == [key.server_public, key.agent_secret]:
                return known
        name = (endpoint, key.server_public, key.agent_secret)
        return cls._shared.get(name) or cls._shared.setdefault(name, cls(endpoint, key))

    @property
    def why_gone(self) -> str:
        """The error for a client whose run `is_gone`."""
        return (
            f"The run at {self.endpoint} has ended or was killed, because its port has refused "
            f"connections for {self._limit_s:.0f} s. {doctor_advice(self.endpoint)}"
        )

    def add(self, connection: Connection) -> None:
        """Watch a connection until it is removed."""
        with self._lock:
            if not self._connections:
                self._connections = {connection}
                self.is_gone = False
                self._outage = None
                watched = (self._connections,)
                threading.Thread(target=self._watch, args=watched, daemon=True).start()
            self._connections.add(connection)

    def remove(self, connection: Connection) -> None:
        with self._lock:
            self._connections.discard(connection)

    def record_contact(self, own_host: str) -> None:
        """Note that the run has proved its key to a connection from this address."""
        self.has_met, self._own_host = True, _plain(own_host)
        self.is_gone = False
        self._was_on_this_machine |= self._own_host == host_of(self.endpoint)

    def learn(self, response: ProbeResponse) -> None:
        """Remember what the run has told about itself."""
        self.has_met = True
        self.has_workspace = response.has_workspace
        if _is_local(self.given):  # Whoever uses a tunnel does not want a way around it.
            self._is_tunnel = response.machine_id not in ("", machine_id())
        elif self.asks_for_addresses and response.endpoints:
            self._told = list(response.endpoints[:MAX_ADDRESSES])

    @property
    def _limit_s(self) -> float:
        is_elsewhere = self._own_host not in ("", self._refused_host)
        is_doubtful = self._is_tunnel or is_elsewhere
        return max(self.refused_limit_s, DOUBTFUL_REFUSED_S if is_doubtful else 0.0)

    @property
    def _tag(self) -> str:
        return hashlib.sha256(self.key.server_public + self.given.encode()).hexdigest()[:16]

    def _inherit(self, text: str) -> None:
        for tag, *endpoints in map(str.split, filter(str.strip, text.split(","))):
            if tag == self._tag and endpoints:
                self.endpoint, self._told = endpoints[0], endpoints[1:]
                self.has_met = True

    def _watch(self, connections: set[Connection]) -> None:
        before_s = time.monotonic()
        refresh_s = 0.0
        while connections:
            time.sleep(POLL_S)
            now_s = time.monotonic()
            elapsed_s = min(now_s - before_s, 4 * POLL_S)
            before_s = now_s
            if any(each.is_responsive for each in list(connections)):
                self._end_outage()
                if now_s >= refresh_s and self.asks_for_addresses and not _is_local(self.given):
                    refresh_s = now_s + REFRESH_S
                    self._start("addresses", self._ask_for_addresses)
            elif connections:
                refresh_s = 0.0
                self._continue_outage(elapsed_s)

    def _end_outage(self) -> None:
        outage, self._outage = self._outage, None
        if outage is not None and outage.is_told:
            self.tell(f"The run responds again, at {self.endpoint}.")

    def _continue_outage(self, elapsed_s: float) -> None:
        outage = self._outage = self._outage or Outage()
        if outage.advance(elapsed_s):
            self._search()
        if outage.lost_s >= TELL_AFTER_S and self.has_met and not outage.is_told:
            outage.is_told = True
            self.tell(
                f"The run at {self.endpoint} does not respond. This machine waits for it, and "
                "continues by itself when it is back."
            )
        self.is_gone = outage.refused_s > self._limit_s

    def _ask_for_addresses(self) -> None:
        if isinstance(response := probe(self.endpoint, self.key, PROBE_TIMEOUT_S), ProbeResponse):
            self.learn(response)

    def _search(self) -> None:
        self._try(self.endpoint, *self._told)
        if self.is_direct or _is_local(self.given):
            return
        self._start("name", self._try_name)
        if self.has_met:  # Until then, a wrong address has to fail.
            self._start("multicast", lambda: self._try(*multicast.find_run(self.key.server_public)))
        if self._was_on_this_machine:
            port = split_host_port(self.endpoint)[1]
            self._try(*(format_host_port(host, port) for host in reachable_hosts()))

    def _try_name(self) -> None:
        host, port = split_host_port(self.given)
        with suppress(OSError):
            self._try(*(format_host_port(ip, port) for ip in resolve(host)))

    def _try(self, *endpoints: str) -> None:
        for endpoint in endpoints[: MAX_ADDRESSES + 1]:
            self._start(endpoint, lambda at=endpoint: self._look_at(at))  # type: ignore[misc]

    def _look_at(self, endpoint: str) -> None:
        outage = self._outage
        began_s = time.monotonic()
        finding, own_host = look_at(endpoint, None if self.is_direct else self.key)
        with self._lock:
            if outage is None or outage is not self._outage:
                return
            if endpoint == self.endpoint:
                outage.is_refusing = finding is Finding.REFUSED
                self._refused_host = own_host
            if finding is not Finding.RUN or outage.found_s > began_s:  # The fastest path wins.
                return
            if endpoint != self.endpoint or not outage.found_s:
                self.endpoint = endpoint
                outage.is_refusing = False
                self.found_s = time.monotonic()
            outage.found_s = time.monotonic()
            outage.next_search_s = outage.lost_s + SLOW_SEARCH_S  # Connections need a moment.

    def _start(self, name: str, search: Callable[[], object]) -> None:
        """Run a search in a thread of its own, so that a dead address delays no other one."""

        def run() -> None:
            try:
                search()
            finally:
                self._running.discard(name)

        with self._lock, suppress(RuntimeError):  # The process is exiting.
            if name not in self._running:
                self._running.add(name)
                threading.Thread(target=run, name="locator", daemon=True).start()


def current_endpoint(endpoint: str) -> str:
    """Return where the run that this process has first reached at an endpoint is now."""
    known = list(Locator._shared.values())
    return next((each.endpoint for each in reversed(known) if each.given == endpoint), endpoint)


def addresses_environment() -> dict[str, str]:
    """Return the variable with which another process finds the runs that this one has met."""
    met = [each for each in list(Locator._shared.values()) if each.has_met and not each.is_direct]
    entries = (" ".join([each._tag, each.endpoint, *each._told]) for each in met[-4:])
    return {ADDRESSES_VARIABLE: ",".join(entries)}


def _is_local(endpoint: str) -> bool:
    return is_loopback(dialable_host(host_of(endpoint)))


def _plain(host: str) -> str:
    return host.removeprefix("::ffff:")


call_in_forked_children(Locator._shared.clear)  # A child has none of the threads that watch.
