"""The server's handle on a machine that computes some of a model's layers."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from coterie.serving.replicas.wire import Frames
from coterie.serving.stages.outline import Outline
from coterie.serving.stages.stage import CLEAR, LOAD, MEASURE, PING, RUN, STORE, write_order
from coterie.transport.data.calls import CallLost

NUM_PINGS = 5
PROBE_BYTES = (1 << 16, 1 << 19, 1 << 22)  # A larger probe follows if one is too quick to time.
MIN_PROBE_S = 0.2


class StageFailed(Exception):
    """A command failed on a stage's machine."""

    def __init__(self, name: str, reason: str) -> None:
        super().__init__(f"{reason} on {name}")
        self.name = name


@dataclass
class RemoteStage:
    """One connection to a `StageWorker`. Its methods raise `CallLost` and `StageFailed`."""

    name: str
    call: Callable[[str, Frames], Awaitable[Frames]]
    is_lost: bool = False  # This is final, since a machine that reconnects may hold other layers.

    async def measure_layers(self, outline: Outline) -> tuple[str, int, tuple[float, ...]]:
        """Return the device, its free bytes, and the time of each layer that fits."""
        cuts = [layer.name for layer in outline.chain[1:]]
        (found,) = await self._request(MEASURE, write_order(outline.model.signature, cuts))
        device, free_bytes, layers_s = json.loads(bytes(found))
        return device, free_bytes, tuple(layers_s)

    async def measure_link(self) -> tuple[float, float]:
        """Return the link's latency in seconds, and its bandwidth in bytes per second."""
        round_trip_s = min([await self._ping_s(0) for _ in range(NUM_PINGS)])
        for num_bytes in PROBE_BYTES:
            if (seconds := await self._ping_s(num_bytes)) > round_trip_s + MIN_PROBE_S:
                break
        return round_trip_s / 2, num_bytes / max(seconds - round_trip_s, seconds / 100)

    async def store(self, parts: Iterator[bytes]) -> None:
        """Send new weights, while the stage keeps serving with its current ones."""
        await self._request(CLEAR)
        while part := await asyncio.to_thread(next, parts, b""):
            await self._request(STORE, part)

    async def load(self, outline: Outline, cuts: Sequence[str], index: int) -> None:
        """Make the machine stage number `index`, with the weights that were sent."""
        await self._request(LOAD, write_order(outline.model.signature, cuts, index))

    async def run(self, tensors: Frames) -> Frames:
        """Run the stage's layers on serialised tensors."""
        return await self._request(RUN, *tensors)

    async def _ping_s(self, num_bytes: int) -> float:
        start_s = time.perf_counter()
        await self._request(PING, bytes(num_bytes))
        return time.perf_counter() - start_s

    async def _request(self, *frames: Any) -> Frames:
        if self.is_lost:
            raise CallLost(self.name, was_sent=False)
        failure, *results = await self.call(self.name, frames)
        if len(failure):
            raise StageFailed(self.name, bytes(failure).decode(errors="replace"))
        return results
