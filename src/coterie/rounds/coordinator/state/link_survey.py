"""The links that remain to be tested or measured, and the agents that are busy with that."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import replace
from typing import Literal

from coterie.cluster.transport.control.messages import SERVER
from coterie.world import Device, Link

HostPair = tuple[str, str]  # the host that dials, and its target


class LinkSurvey:
    """Pairs agents so that each takes part in one measurement at a time.

    `SERVER` stands for the coordinator's port, through which agents reach a parameter server.

    >>> survey = LinkSurvey()
    >>> survey.add("new", "a"), survey.add("new", "b")
    (None, None)
    >>> survey.next_pairs(), survey.next_pairs()
    ([('new', 'a')], [])
    >>> survey.release("new"), survey.next_pairs()
    ('a', [('new', 'b')])
    """

    def __init__(self) -> None:
        self.is_active = False
        self.phases: dict[str, Literal["dialing", "measuring", "done"]] = {}  # by agent
        self.dials: dict[HostPair, tuple[str, str]] = {}  # open ones, with the agents at both ends
        self.doubted_dials: set[HostPair] = set()  # failed ones that are worth another try
        self.outdated: set[frozenset[str]] = set()  # known links that are to be measured again
        self.round_trips_s: dict[HostPair, float] = {}  # of successful dials
        self.is_sampling = False  # whether each agent measures only one link so far
        self.assumed: set[frozenset[str]] = set()  # links whose bandwidth is not measured yet
        self.guessed: set[str] = set()  # agents without a measured link or a finished exchange
        # The version of a group that waits for a transfer with them, and whether it is forming.
        self.waiting_group: tuple[int, bool] | None = None
        self.waiting_since_s = 0.0
        self.doubted: set[frozenset[str]] = set()  # links to measure while training continues
        self.contended: dict[frozenset[str], set[str]] = {}  # links, and who downloaded meanwhile
        self.server_links: dict[str, Link] = {}  # by agent
        self.partners: dict[str, str] = {}  # both ends of each open measurement
        self.measuring_names: set[str] = set()  # the ends that owe the results
        self._queues = defaultdict[str, dict[str, str]](dict)  # the peers, and which end measures
        self._free: dict[str, None] = {}  # agents that may be able to begin a measurement

    def with_server_link(self, device: Device) -> Device:
        """Return a device with its link to the server, if that was measured."""
        if (link := self.server_links.get(device.name)) is None:
            return device
        return replace(device, server_latency_s=link.latency_s, server_bytes_per_s=link.bytes_per_s)

    def is_busy(self, name: str) -> bool:
        """Return whether a measurement of one of an agent's links is open or queued."""
        return name in self.partners or bool(self._queues.get(name))

    def add(self, name: str, peer: str) -> None:
        """Queue the measurement of a link by `name`, unless it is queued or open already."""
        if peer not in self._queues[name] and self.partners.get(name) != peer:
            self._queues[name][peer] = self._queues[peer][name] = name
            self._free[name] = None

    def remove(self, name: str, peer: str) -> None:
        """Remove a link from the queue."""
        self._queues[name].pop(peer, None)
        self._queues[peer].pop(name, None)

    def next_pairs(self) -> list[tuple[str, str]]:
        """Open all measurements that can begin, and return the measuring agents and their peers."""
        pairs = []
        free, self._free = self._free, {}
        for name in free:
            peers = (peer for peer in self._queues[name] if peer not in self.partners)
            if name not in self.partners and (peer := next(peers, None)) is not None:
                pairs.append((name, peer) if self._queues[name][peer] == name else (peer, name))
                self.measuring_names.add(pairs[-1][0])
                self.remove(name, peer)
                self.partners |= {name: peer, peer: name}
        return pairs

    def release(self, name: str) -> str:
        """Close an agent's open measurement, and return its partner or ""."""
        if partner := self.partners.pop(name, ""):
            del self.partners[partner]
            self.measuring_names -= {name, partner}
            self._free |= dict.fromkeys((name, partner))
        return partner

    def forget(self, name: str) -> None:
        """Drop the requests that involve an agent, so that its survey starts again."""
        assert name != SERVER
        self.phases.pop(name, None)
        self.release(name)
        for peer in [*self._queues[name]]:
            self.remove(name, peer)
        self.dials = {pair: ends for pair, ends in self.dials.items() if name not in ends}
