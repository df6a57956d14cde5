"""Joined agents in one process, with links whose delay and failures a test controls."""

import asyncio
import json
from collections import Counter
from dataclasses import replace

from coterie.cluster.transport.link_probe import LinkEstimate
from coterie.cluster.workers.connected import in_process_agent
from coterie.cluster.workers.worker import StageContext
from coterie.errors import PeerUnreachable


class Network:
    """Counts the bytes on each route. A message takes `delay_s` in each direction."""

    def __init__(self, delay_s=0.0):
        self.delay_s, self.receivers, self.blocked = delay_s, {}, set()
        self.direct_bytes, self.relayed_bytes = Counter(), Counter()
        self.on_send = lambda pair: None

    def agent(self, name, services, context=None):
        context = replace(context or StageContext(), peers=Peers(self, name))
        agent = in_process_agent(name, services, context)
        agent.is_local, respond = False, agent.send

        async def send(frames):
            await asyncio.sleep(self.delay_s)
            if json.loads(frames[0])[0] == "link.deliver":
                self.relayed_bytes[name] += sum(map(len, frames[1:]))
            response = await respond(frames)
            await asyncio.sleep(self.delay_s)
            return response

        async def measure_link():
            agent.link = LinkEstimate(1e-4, 1e9)

        agent.send, agent.measure_link = send, measure_link
        return agent


class Peers:
    def __init__(self, network, name):
        self.network, self.name = network, name

    def listen(self, on_output):
        self.network.receivers[self.name] = on_output
        return self.name

    def connect(self, peer, contact):
        pass

    async def ping(self, peer, wait_s):
        return (await self.measure(peer)).round_trip_s

    async def measure(self, peer):
        self.check(peer)
        return LinkEstimate(1e-4, 1e9)

    async def send(self, peer, ticket, frames):
        network, pair = self.network, frozenset((self.name, peer))
        self.check(peer)
        await asyncio.sleep(network.delay_s)
        network.on_send(pair)
        self.check(peer)
        network.direct_bytes[pair] += sum(map(len, frames))
        network.receivers[peer](ticket, frames)
        await asyncio.sleep(network.delay_s)
        self.check(peer)  # The output has arrived, but its acknowledgement is lost.

    def check(self, peer):
        pair = frozenset((self.name, peer))
        if pair in self.network.blocked or peer not in self.network.receivers:
            raise PeerUnreachable(peer)
