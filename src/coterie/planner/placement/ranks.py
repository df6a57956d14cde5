"""Places the ranks of a script on agents.

Every rank has the same work, and a step ends when the last rank has finished. Its time is therefore
the largest number of ranks on an agent divided by that agent's speed.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby

IDLE_PREFERENCE = 1.15  # Ranks that share a device disturb each other, and measured speeds vary.
MAX_SUGGESTED_PER_AGENT = 4  # on average
MIN_SUGGESTED_GAIN = 1.15
GOOD_ENOUGH_FRACTION = 0.9  # of the best balance


@dataclass(frozen=True)
class RankHost:
    """An agent that can run ranks."""

    name: str
    speed: float
    max_ranks: float = math.inf  # that fit into its memory
    machine: str = ""
    gpu: str = ""


def count_ranks(hosts: Sequence[RankHost], num_ranks: int, use_all: bool = False) -> dict[str, int]:
    """Return each host's number of ranks. The first host always gets one.

    A host gets more than its memory allows only if all hosts are full.

    >>> count_ranks([RankHost("pi", 1), RankHost("desk", 4), RankHost("laptop", 2)], 7)
    {'pi': 1, 'desk': 4, 'laptop': 2}
    """
    counts = {host.name: int(host is hosts[0]) for host in hosts}

    def cost(host: RankHost) -> tuple[float, bool, float]:
        num = counts[host.name]
        fullness = max(1.0, (num + 1) / max(host.max_ranks, 1e-9))
        return fullness, use_all and num > 0, (num + 1) / host.speed / (IDLE_PREFERENCE, 1)[num > 0]

    for _ in range(num_ranks - 1):
        counts[min(hosts, key=cost).name] += 1
    return counts


def overfull(hosts: Sequence[RankHost], counts: Mapping[str, int]) -> list[str]:
    """Return the hosts that lack the memory for their ranks."""
    return [host.name for host in hosts if counts.get(host.name, 0) > host.max_ranks]


def balance(hosts: Sequence[RankHost], counts: Mapping[str, int]) -> float:
    """Return the fraction of the hosts' summed speed that a placement uses."""
    step_time = max(counts[host.name] / host.speed for host in hosts)
    return sum(counts.values()) / step_time / sum(host.speed for host in hosts)


def suggest_ranks(hosts: Sequence[RankHost], counts: Mapping[str, int]) -> tuple[int, float] | None:
    """Return a small world size that fits and balances clearly better, and its balance.

    >>> hosts = [RankHost("desk", 4), RankHost("laptop", 2), RankHost("pi", 1)]
    >>> suggest_ranks(hosts, count_ranks(hosts, 3)), suggest_ranks(hosts, count_ranks(hosts, 7))
    ((7, 1.0), None)
    """
    if (needed := MIN_SUGGESTED_GAIN * balance(hosts, counts)) > 1:
        return None
    sizes = range(1, MAX_SUGGESTED_PER_AGENT * len(hosts) + 1)
    options = {num: count_ranks(hosts, num) for num in sizes}
    scores = {num: balance(hosts, c) for num, c in options.items() if not overfull(hosts, c)}
    needed = max(needed, GOOD_ENOUGH_FRACTION * max(scores.values(), default=0.0))
    return next(((num, score) for num, score in scores.items() if score >= needed), None)


def form_nodes(hosts: Sequence[RankHost], counts: Mapping[str, int]) -> list[list[RankHost]]:
    """Return the host of each rank in order, grouped into what torchrun calls nodes.

    A machine is one node. Scripts use the local rank as the index of their GPU, so a machine forms
    several nodes if its ranks share GPUs.

    >>> hosts = [RankHost("a", 2, gpu="0"), RankHost("b", 1, gpu="1")]
    >>> [[host.name for host in node] for node in form_nodes(hosts, {"a": 2, "b": 1})]
    [['a', 'b'], ['a']]
    """
    machines = [host.machine for host in hosts]
    ordered = sorted(hosts, key=lambda host: machines.index(host.machine))
    nodes: list[list[RankHost]] = []
    for _, neighbours in groupby(ordered, key=lambda host: (host.machine, bool(host.gpu))):
        first = len(nodes)
        for host in (each for each in neighbours for _ in range(counts[each.name])):
            free = [n for n in nodes[first:] if not any(o.gpu and o.gpu == host.gpu for o in n)]
            if free:
                free[0].append(host)
            else:
                nodes.append([host])
    return nodes
