"""Finds groups of agents whose links to each other are much faster than all other links.

This is single-linkage clustering: links merge groups from the fastest to the slowest, and merging
stops before the largest drop in speed.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from coterie.world import Link, World

PROBE_BYTES = 1 << 20  # links are compared by the time of 1 MiB, as they are measured
MIN_SPEED_RATIO = 2.0  # slowest link within a group over the fastest between groups

Groups = tuple[tuple[str, ...], ...]


def find_fast_link_groups(world: World) -> Groups:
    """Return the agents of each fast-link group, or () if the links show no groups.

    Every link within a group must be at least twice as fast as every link between groups. A single
    agent behind a slow link is a group too.

    >>> from coterie.world import Device
    >>> devices = tuple(Device(name, 0.0, 0.1, 8) for name in ("a1", "a2", "b1"))
    >>> speeds = {("a1", "a2"): 1e8, ("a1", "b1"): 1e6, ("a2", "b1"): 1e6}
    >>> links = tuple(Link(*pair, 1e-4, speed) for pair, speed in speeds.items())
    >>> find_fast_link_groups(World(devices, links, 8, 100))
    (('a1', 'a2'), ('b1',))
    """
    members = tuple(sorted(device.name for device in world.devices))
    member_names = frozenset(members)
    links = [
        link for link in world.links if link.joins(member_names) and probe_time_s(link) < math.inf
    ]
    joining_links = _joining_links(members, sorted(links, key=probe_time_s))
    if len(joining_links) < 2:
        return ()
    cut = max(
        range(1, len(joining_links)),
        key=lambda i: probe_time_s(joining_links[i]) / probe_time_s(joining_links[i - 1]),
    )
    groups = _connected_groups(members, joining_links[:cut])
    return groups if _are_separated(groups, links) else ()


def probe_time_s(link: Link) -> float:
    """Return the seconds to send 1 MiB over a link, which is infinite if the link is down."""
    is_open = link.bytes_per_s > 0 and math.isfinite(link.latency_s)
    return link.latency_s + PROBE_BYTES / link.bytes_per_s if is_open else math.inf


def _joining_links(members: Sequence[str], links: Sequence[Link]) -> list[Link]:
    """Return the links that merge two groups in the given order, as in Kruskal's algorithm."""
    parent_of = {name: name for name in members}
    joining = []
    for link in links:
        a, b = _find_root(parent_of, link.a), _find_root(parent_of, link.b)
        if a != b:
            parent_of[a] = b
            joining.append(link)
    return joining


def _connected_groups(members: Sequence[str], links: Sequence[Link]) -> Groups:
    parent_of = {name: name for name in members}
    for link in links:
        parent_of[_find_root(parent_of, link.a)] = _find_root(parent_of, link.b)
    members_by_root: dict[str, list[str]] = {}
    for name in members:
        members_by_root.setdefault(_find_root(parent_of, name), []).append(name)
    return tuple(map(tuple, members_by_root.values()))


def _find_root(parent_of: dict[str, str], name: str) -> str:
    while parent_of[name] != name:
        parent_of[name] = name = parent_of[parent_of[name]]
    return name


def _are_separated(groups: Groups, links: Sequence[Link]) -> bool:
    """Return whether groups are fully linked, and clearly faster within than between them."""
    group_of = {name: number for number, names in enumerate(groups) for name in names}
    inside = [probe_time_s(link) for link in links if group_of[link.a] == group_of[link.b]]
    between = [probe_time_s(link) for link in links if group_of[link.a] != group_of[link.b]]
    is_complete = len(inside) == sum(len(names) * (len(names) - 1) // 2 for names in groups)
    return is_complete and MIN_SPEED_RATIO * max(inside) <= min(between, default=math.inf)
