"""Measures an agent's links to other agents."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations

import torch
from torch import Tensor

from coterie.agents.runtime import effects
from coterie.transport.control.messages import LinkMeasurements, Membership

PROBE_SIZES_BYTES = (1 << 16, 1 << 18, 1 << 20)
SLOW_TRIP_S = 0.1  # after a round trip this slow, larger probes add little
VERY_SLOW_TRIP_S = 1.0  # the limit for the smallest probe
NUM_PINGS = 5


def probe_links(own_name: str, membership: Membership) -> effects.EffectGenerator[LinkMeasurements]:
    """Measure the latency and the bandwidth of the link to each other agent."""
    links = []
    for a, b in combinations(membership.members, 2):
        if own_name not in (a, b):
            continue
        peer = b if own_name == a else a
        pings = []
        for _ in range(NUM_PINGS):
            pings.append((yield from _round_trip_s(own_name == a, peer, torch.zeros(1))))
        timed = yield from _time_transfers(own_name == a, peer)
        if own_name == a:
            latency_s = min(pings) / 2  # longer ones waited for a processor
            links.append((peer, latency_s, bandwidth_bytes_per_s(latency_s, timed)))
    return LinkMeasurements(group_version=membership.version, links=tuple(links))


def bandwidth_bytes_per_s(latency_s: float, timed: Sequence[tuple[int, float]]) -> float:
    """Compute a link's bandwidth from pairs of bytes and round-trip seconds, in ascending order.

    Traffic shaping lets the first bytes pass at once, so the time that the last bytes added is more
    accurate, unless a processor was slow to receive the smaller message.

    >>> bandwidth_bytes_per_s(0.5, [(100, 1.0), (1_100, 3.0)])
    1000.0
    """
    most_bytes, seconds = timed[-1]
    whole_per_s = most_bytes / max(seconds / 2 - latency_s, 1e-6)
    if len(timed) == 1:
        return whole_per_s
    fewer_bytes, sooner_s = timed[-2]
    return min(whole_per_s, (most_bytes - fewer_bytes) / max((seconds - sooner_s) / 2, 1e-6))


def _time_transfers(
    is_initiator: bool, peer: str
) -> effects.EffectGenerator[list[tuple[int, float]]]:
    """Time round trips of growing size, and stop early on a slow link."""
    timed: list[tuple[int, float]] = []
    for probe_bytes in PROBE_SIZES_BYTES:
        vector = torch.zeros(probe_bytes // 4)
        seconds = yield from _round_trip_s(is_initiator, peer, vector)
        timed.append((probe_bytes, seconds))
        is_slow = torch.tensor([seconds > (SLOW_TRIP_S if len(timed) > 1 else VERY_SLOW_TRIP_S)])
        if is_initiator:
            yield effects.SendTensor(peer, is_slow)
        else:
            is_slow = yield effects.ReceiveTensor(peer, is_slow)
        if bool(is_slow):
            return timed
    retry_s = yield from _round_trip_s(is_initiator, peer, vector)
    return [*timed[:-1], (probe_bytes, min(seconds, retry_s))]


def _round_trip_s(
    is_initiator: bool, peer: str, vector_N: Tensor
) -> effects.EffectGenerator[float]:
    began_s = yield effects.Now()
    if is_initiator:
        yield effects.SendTensor(peer, vector_N)
        yield effects.ReceiveTensor(peer, vector_N.clone())
    else:
        yield effects.ReceiveTensor(peer, vector_N.clone())
        yield effects.SendTensor(peer, vector_N)
    return float((yield effects.Now()) - began_s)
