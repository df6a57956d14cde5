"""Knows which joined agents reach each other directly, and moves outputs between them.

Local agents always use the coordinator, which is on their machine and so adds no link.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass

from coterie.cluster.transport.connection.silence import silence_limit_s
from coterie.cluster.transport.data.calls import CallLost
from coterie.cluster.transport.link_probe import LinkEstimate
from coterie.cluster.workers.concurrency import run_all
from coterie.cluster.workers.remote_agent import RemoteAgent, StageFailed
from coterie.model_split import DirectLink

MAX_PROBED_PEERS = 3  # of a newcomer, because each probe of a bandwidth can take seconds
SETTLE_S = 5.0  # Links often break or heal together, which needs only one new plan.
REPLAN_FACTOR = 2.0  # by which a bandwidth has to change


@dataclass
class _Route:
    """The direct link of two agents, which may be broken."""

    link: LinkEstimate
    is_direct: bool
    planned_bytes_per_s: float


class Routes:
    """The route of each pair of agents. `on_change` is called when plans should be reviewed."""

    def __init__(self, on_change: Callable[[], object]) -> None:
        self.num_changes = 0
        self.last_change = ""
        self._on_change = on_change
        self._reporting: asyncio.TimerHandle | None = None
        self._contacts: dict[RemoteAgent, str] = {}
        self._routes: dict[frozenset[RemoteAgent], _Route] = {}
        self._probing = asyncio.Lock()  # Probes would otherwise share a link.

    def forget(self, agent: RemoteAgent) -> None:
        """Drop what is known about a lost connection. The agent may return at another address."""
        self._contacts.pop(agent, None)
        self._routes = {pair: each for pair, each in self._routes.items() if agent not in pair}

    def direct_links(
        self, agent: RemoteAgent, others: Iterable[RemoteAgent]
    ) -> tuple[DirectLink, ...]:
        """Describe the working direct links from an agent to others."""
        routes = ((each.name, self._routes.get(frozenset((agent, each)))) for each in others)
        return tuple(
            DirectLink(name, route.link.round_trip_s / 2, route.link.bytes_per_s)
            for name, route in routes
            if route and route.is_direct
        )

    async def measure(self, agent: RemoteAgent) -> None:
        """Introduce a joined agent to the earlier ones, and measure its links."""
        contact, _ = await agent.call_link("contact")
        others = dict(self._contacts) if contact else {}
        if contact:
            self._contacts[agent] = contact
        await run_all(_introduce(agent, contact, *other) for other in others.items())
        async with self._probing:
            await agent.measure_link()
        round_trips_s = zip(
            others, await run_all(_ping(agent, each) for each in others), strict=True
        )
        reached = {each: seconds for each, seconds in round_trips_s if seconds is not None}
        for rank, peer in enumerate(sorted(reached, key=reached.__getitem__)):
            link = _assumed_link(agent, peer)._replace(round_trip_s=reached[peer])
            if rank < MAX_PROBED_PEERS and not peer.is_lost:
                async with self._probing:
                    found, _ = await agent.call_link("measure", peer=peer.name)
                if found is None:
                    continue
                link = LinkEstimate(*found)
            if not peer.is_lost:
                self._routes[frozenset((agent, peer))] = _Route(link, True, link.bytes_per_s)
                self._report(f"{agent.name} and {peer.name} reach each other directly")

    async def hand_over(self, sender: RemoteAgent, receiver: RemoteAgent, ticket: int) -> None:
        """Move an output to the agent that awaits it, through this process if necessary."""
        pair = frozenset((sender, receiver))
        if (route := self._routes.get(pair)) is None:
            link = _assumed_link(sender, receiver)
            route = _Route(link, False, link.bytes_per_s)
            if not (sender.is_lost or receiver.is_lost):
                self._routes[pair] = route
        transfer, frames = await sender.call_link("hand_over", ticket=ticket, peer=receiver.name)
        names = " and ".join(sorted((sender.name, receiver.name)))
        if route.is_direct == bool(frames):
            route.is_direct = not frames
            how = "lost their direct link" if frames else "reach each other directly"
            self._report(f"{names} {how}")
        if frames:
            await receiver.call_link("deliver", frames, ticket=ticket)
        elif transfer:
            route.link = route.link.corrected(*transfer)
            ratio = route.link.bytes_per_s / route.planned_bytes_per_s
            if max(ratio, 1 / ratio) >= REPLAN_FACTOR:
                route.planned_bytes_per_s = route.link.bytes_per_s
                self._report(f"the link between {names} is {'faster' if ratio > 1 else 'slower'}")

    def _report(self, change: str) -> None:
        self.num_changes = self.num_changes + 1
        self.last_change = change
        if self._reporting is not None:
            self._reporting.cancel()
        self._reporting = asyncio.get_running_loop().call_later(SETTLE_S, self._on_change)


async def _introduce(
    agent: RemoteAgent, contact: str, peer: RemoteAgent, peer_contact: str
) -> None:
    """Let both agents dial, because one of them may be behind NAT."""

    async def dial_back() -> None:
        with suppress(CallLost, StageFailed):
            await peer.call_link("connect", peer=agent.name, contact=contact)

    await run_all([dial_back(), agent.call_link("connect", peer=peer.name, contact=peer_contact)])


async def _ping(agent: RemoteAgent, peer: RemoteAgent) -> float | None:
    """Return the round trip of a direct link, or None if it does not open in time."""
    wait_s = silence_limit_s(_assumed_link(agent, peer).round_trip_s)
    round_trip_s: float | None = (await agent.call_link("ping", peer=peer.name, wait_s=wait_s))[0]
    return round_trip_s


def _assumed_link(*agents: RemoteAgent) -> LinkEstimate:
    """Estimate a direct link that was not probed, from both links to the coordinator."""
    links = [agent.link for agent in agents if agent.link] or [LinkEstimate(0.0, 1e6)]
    return LinkEstimate(
        max(link.round_trip_s for link in links), min(link.bytes_per_s for link in links)
    )
