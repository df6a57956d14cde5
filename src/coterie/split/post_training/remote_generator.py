"""The coordinator's handle on one generator."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from coterie.cluster.workers.concurrency import Window
from coterie.cluster.workers.connected import RemoteAgent
from coterie.cluster.workers.wire import Message
from coterie.llm.post_training.episodes import Dialogue, Episode
from coterie.split.planning.roles import PlannedGenerator

PART_VALUES = 1 << 16  # A request for responses waits behind at most a few parts of an adapter.
SPEED_WEIGHT = 0.5  # of the latest measurement

_NUMBERS = itertools.count()


@dataclass(eq=False)
class RemoteGenerator:
    """One connection to an agent that generates."""

    agent: RemoteAgent
    planned: PlannedGenerator
    group_s: float
    is_loaded: bool = False
    version: int = -1  # of the newest adapter that it has completely received
    is_measured: bool = False
    _number: int = -1  # of its latest generation

    async def load(self, values: Mapping[str, Any]) -> None:
        """Load the model, whose weights the agent must have."""
        planned = {"bits": self.planned.bits, "cache_bytes": self.planned.cache_bytes}
        await self.agent.call("generator.load", Message({**values, **planned}))
        self.is_loaded = True

    async def send_adapter(self, version: int, vector: Tensor) -> None:
        """Send an adapter in parts, with only as many in flight as the link needs."""
        link = self.agent.link
        size = len(vector) if self.agent.is_local else PART_VALUES
        part_bytes = size * vector.itemsize
        window_bytes = 2 * part_bytes + int(2 * link.round_trip_s * link.bytes_per_s if link else 0)
        async with Window[Message](window_bytes) as window:
            for start in range(0, len(vector), size):
                values = {"version": version, "start": start}
                part = vector[start : start + size]
                request = Message(values, {"part": part})
                await window.add(self.agent.call("generator.receive", request), part_bytes)
        await self.agent.call("generator.complete", Message({"version": version}))
        self.version = version

    async def add_turn(self, episodes: Sequence[Episode], dialogue: Dialogue) -> None:
        """Generate the next turn of each episode. Equal prompts are sent once."""
        groups = [
            [*members]
            for _, members in itertools.groupby(
                episodes, lambda e: (e.all_tokens, dialogue.room(e))
            )
        ]
        described = [
            {
                "prompt": members[0].all_tokens,
                "max_tokens": dialogue.room(members[0]),
                "seeds": [each.seed for each in members],
            }
            for members in groups
        ]
        self._number = next(_NUMBERS)
        request = Message({"groups": described, "number": self._number})
        response = await self.agent.call("generator.generate", request)
        lengths = response.values["lengths"]
        parts = (torch.split(response.tensors[name], lengths) for name in ("tokens", "logprobs"))
        for episode, tokens, logprobs in zip(episodes, *parts, strict=True):
            if episode.version is None:
                episode.version = response.values["version"]
            dialogue.add_turn(episode, tokens.tolist(), logprobs.tolist())

    async def cancel(self) -> None:
        """End the latest generation, if it is still running."""
        await self.agent.call("generator.cancel", Message({"number": self._number}))

    def add_time(self, group_s: float) -> None:
        """Update the time that the responses to one prompt take."""
        weight = SPEED_WEIGHT if self.is_measured else 1.0
        self.group_s = self.group_s + weight * (group_s - self.group_s)
        self.is_measured = True
