"""The links to the machine that runs the coordinator and the parameter server."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from coterie.planner.cost.goodput import speeds_to_server
from coterie.world import Link


class FirstMachine:
    """Times messages to and from a machine that the cluster file does not describe.

    As in the planner, each agent reaches it over its best link to any other agent. All agents share
    the machine's own link, which is as fast as the best of those.

    >>> first = FirstMachine([Link("a", "b", latency_s=0.5, bytes_per_s=100.0)])
    >>> [first.transfer_s(name, True, 100, now_s=0.0) for name in "ab"]
    [1.5, 2.5]
    """

    def __init__(self, links: Sequence[Link]) -> None:
        self._speeds = speeds_to_server(links, {end for link in links for end in (link.a, link.b)})
        self._bytes_per_s = max((each.bytes_per_s for each in self._speeds.values()), default=1.0)
        # By agent (None for this machine) and direction, when its link will be idle.
        self._idle_at_s = defaultdict[tuple[str | None, bool], float](float)

    def latency_s(self, name: str) -> float:
        """Return the latency to an agent, or 0 if it has no link."""
        return self._speeds[name].latency_s if name in self._speeds else 0.0

    def transfer_s(self, name: str, is_upload: bool, num_bytes: int, now_s: float) -> float:
        """Queue a message on both links, and return the time until it arrives."""
        if (speed := self._speeds.get(name)) is None:
            return 0.0
        for end, bytes_per_s in ((name, speed.bytes_per_s), (None, self._bytes_per_s)):
            start_s = max(now_s, self._idle_at_s[end, is_upload])
            self._idle_at_s[end, is_upload] = start_s + num_bytes / bytes_per_s
        sent_s = max(self._idle_at_s[end, is_upload] for end in (name, None))
        return sent_s + speed.latency_s - now_s
