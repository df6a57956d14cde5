"""Tests and measures an agent's links in a thread, so that its training does not pause."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from queue import SimpleQueue

from coterie.cluster.transport.control.messages import (
    ECHO_TICKET,
    SERVER,
    HostReachability,
    LinkMeasurements,
    ProbeHosts,
    ProbeLink,
    StateChunk,
    WireMessage,
)
from coterie.cluster.transport.link_probe import LinkEstimate, probe_link
from coterie.errors import Aborted

Dial = Callable[[Mapping[str, str]], dict[str, float | None]]  # returns the round trip to each host
Measure = Callable[[str, str], LinkEstimate]  # from a peer's name and contact


class LinkProber:
    """Responds to the coordinator's requests about links, one at a time."""

    def __init__(self, send: Callable[[WireMessage], None], dial: Dial, measure: Measure) -> None:
        self._send = send
        self._dial = dial
        self._measure = measure
        self._orders = SimpleQueue[ProbeHosts | ProbeLink | None]()
        self._echoes = dict[str, Future[None]]()  # open ones, by their file names
        self._num_echoes = 0
        self._lock = threading.Lock()
        threading.Thread(target=self._respond_to_all, name="links", daemon=True).start()

    def intercept(self, message: object) -> bool:
        """Take a message if it is meant for the prober, and return whether it was."""
        if isinstance(message, ProbeHosts | ProbeLink):
            self._orders.put(message)
            return True
        if not isinstance(message, StateChunk) or message.ticket != ECHO_TICKET:
            return False
        with self._lock:
            if (future := self._echoes.pop(message.file, None)) is not None:
                future.set_result(None)
        return True

    def abort(self) -> None:
        """End a measurement of the link to the coordinator, whose echoes may have been lost."""
        with self._lock:
            while self._echoes:
                self._echoes.popitem()[1].set_exception(Aborted("an echo was lost"))

    def close(self) -> None:
        self.abort()
        self._orders.put(None)

    def _respond_to_all(self) -> None:
        while (order := self._orders.get()) is not None:
            if isinstance(order, ProbeHosts):
                self._send(self._reachability(order))
            else:
                self._send(self._measurements(order))

    def _reachability(self, order: ProbeHosts) -> HostReachability:
        times_s = self._dial(order.endpoints)
        reached = {host: seconds for host, seconds in times_s.items() if seconds is not None}
        hosts = {host: host in reached for host in times_s}
        return HostReachability(hosts=hosts, round_trips_s=reached)

    def _measurements(self, order: ProbeLink) -> LinkMeasurements:
        peer = order.peer
        try:
            link = probe_link(self._echo) if peer == SERVER else self._measure(peer, order.contact)
        except Aborted, OSError:
            return LinkMeasurements(peer=peer, links=())
        return LinkMeasurements(peer=peer, links=((peer, link.round_trip_s / 2, link.bytes_per_s),))

    def _echo(self, num_bytes: int) -> Future[None]:
        self._num_echoes += 1
        file = str(self._num_echoes)
        future = Future[None]()
        with self._lock:
            self._echoes[file] = future
        self._send(
            StateChunk(ticket=ECHO_TICKET, file=file, index=0, total=1, blob=bytes(num_bytes))
        )
        return future
