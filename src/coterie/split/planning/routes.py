"""Prices the transfers between stages along the routes that they take.

Two stages use their direct link if they have one. Otherwise, the coordinator relays the tensor,
which then crosses the links of both.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from coterie.model_split import DirectLink, StageMachine

CALL_S = 0.0005  # of a request and its response, without a link


class Transfer(NamedTuple):
    """A tensor on its way from one stage to the next."""

    sender: StageMachine
    receiver: StageMachine
    num_bytes: float
    link: DirectLink | None

    @property
    def seconds(self) -> float:
        """The time until the tensor has arrived."""
        if self.link is not None:
            return CALL_S + self.link.latency_s + self.num_bytes / self.link.bytes_per_s
        ends = (self.sender, self.receiver)
        return CALL_S + sum(m.latency_s + self.num_bytes / m.link_bytes_per_s for m in ends)


def transfers(
    row: Sequence[StageMachine], received_bytes: Sequence[float], relays_embeddings: bool
) -> list[Transfer]:
    """Return the transfer into each stage. The first stage gets the last one's embeddings."""
    found = []
    for n, (receiver, num_bytes) in enumerate(zip(row, received_bytes, strict=True)):
        links = (each for each in row[n - 1].direct_links if each.peer == receiver.name)
        link = None if n == 0 and relays_embeddings else next(links, None)
        found.append(Transfer(row[n - 1], receiver, num_bytes, link))
    return found


def direct_pairs(rows: Iterable[Sequence[Transfer]]) -> tuple[tuple[str, str], ...]:
    """Return the names of the stages that send directly, with each pair once."""
    pairs: dict[frozenset[str], tuple[str, str]] = {}
    for each in (each for row in rows for each in (*row[1:], row[0]) if each.link):
        names = each.sender.name, each.receiver.name
        pairs.setdefault(frozenset(names), names)
    return tuple(pairs.values())


def relayed_bytes(all_transfers: Iterable[Transfer]) -> float:
    """Return the bytes that the coordinator receives and sends for these transfers."""
    return 2 * sum(each.num_bytes for each in all_transfers if each.link is None)


def busiest_link_s(all_transfers: Iterable[Transfer]) -> float:
    """Return how long the busiest link takes for these transfers and their gradients."""
    direct_s = defaultdict[StageMachine, float](float)
    relayed = defaultdict[StageMachine, float](float)
    for each in all_transfers:
        for machine in (each.sender, each.receiver):
            direct_s[machine] += each.num_bytes / each.link.bytes_per_s if each.link else 0.0
            relayed[machine] += 0.0 if each.link else each.num_bytes
    own_s = (direct_s[m] + relayed[m] / m.link_bytes_per_s for m in relayed)
    return max(to_coordinator_s(relayed.items()), *own_s)


def to_coordinator_s(sent_bytes: Iterable[tuple[StageMachine, float]]) -> float:
    """Return the time in which every remote machine sends its bytes to the coordinator.

    The coordinator's own link is assumed to be as fast as the best link that was measured.
    """
    links = [(size, m.link_bytes_per_s) for m, size in sent_bytes if m.link_bytes_per_s < math.inf]
    if not links:
        return 0.0
    shared_s = sum(num_bytes for num_bytes, _ in links) / max(rate for _, rate in links)
    return max(shared_s, *(num_bytes / rate for num_bytes, rate in links))
