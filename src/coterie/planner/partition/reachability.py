"""Determines which machines can connect to each other, as peer-to-peer transport requires."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import combinations, pairwise, permutations

MAX_FULL_MESH = 24  # up to this many machines, all pairs are tested


def pairs_to_dial(hosts: Sequence[str]) -> Iterable[tuple[str, str]]:
    """Return the connections to test, which are all pairs in both directions.

    With more than 24 machines, each is tested only against the first machine and its neighbours.

    >>> sorted(pairs_to_dial("ab"))
    [('a', 'b'), ('b', 'a')]
    """
    if len(hosts) <= MAX_FULL_MESH:
        return permutations(hosts, 2)
    pairs = {*pairwise(hosts), *((hosts[0], other) for other in hosts[1:])}
    return {*pairs, *((b, a) for a, b in pairs)}


def unreachable_pairs(
    dial_results: Mapping[tuple[str, str], bool], hosts: Mapping[str, str]
) -> tuple[tuple[str, str], ...]:
    """Return the pairs of agents that failed to connect in at least one direction.

    `hosts` maps each agent to its machine.

    >>> dial_results = {("pc", "pi"): True, ("pi", "pc"): False}
    >>> unreachable_pairs(dial_results, {"a": "pc", "b": "pi", "c": "pc"})
    (('a', 'b'), ('b', 'c'))
    """
    unreachable = {frozenset(pair) for pair, answered in dial_results.items() if not answered}
    pairs = combinations(sorted(hosts), 2)
    return tuple((a, b) for a, b in pairs if {hosts[a], hosts[b]} in unreachable)
