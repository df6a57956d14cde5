"""A pipeline of stages that together hold one model and act as one replica."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from numpy.typing import NDArray

from coterie.serving.choose_batching import model_batching
from coterie.serving.http.app import Limits, ServingApp
from coterie.serving.model import Arrays
from coterie.serving.replicas.replica import respond
from coterie.serving.replicas.wire import Frames
from coterie.serving.rows import batch_axes, fit_outputs, join_outputs
from coterie.serving.stages.outline import Outline
from coterie.serving.stages.stage import (
    CLEAR,
    LOAD,
    MEASURE,
    PING,
    RUN,
    STORE,
    pack_tensors,
    unpack_tensors,
    write_order,
)
from coterie.serving.torch_model import TorchModel, as_array
from coterie.transport.data.calls import CallLost

NUM_PINGS = 5
PROBE_BYTES = (1 << 16, 1 << 19, 1 << 22)  # A larger probe follows if one is too quick to time.
MIN_PROBE_S = 0.2
StageCall = Callable[[Sequence[Any]], Awaitable[Sequence[Any]]]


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


class StagedModel:
    """A model that preprocesses locally and computes on remote stages.

    `outline` describes the model, and has no weights. `loop` is the loop that calls the stages.
    """

    def __init__(
        self, outline: TorchModel, stages: Sequence[StageCall], loop: asyncio.AbstractEventLoop
    ) -> None:
        self.outline, self.stages, self.loop = outline, stages, loop
        self.name, self.version, self.batching = outline.name, outline.version, outline.batching
        self.inputs, self.outputs = outline.inputs, outline.outputs
        self.class_names, self.logits = outline.class_names, outline.logits

    def predict(self, inputs: Arrays) -> dict[str, NDArray[Any]]:
        """Split a batch into micro-batches, so that the stages compute in parallel."""
        data = self.outline.preprocessing.prepare(inputs)
        parts = data.tensor_split(1 if self.batching.obstacle else min(len(self.stages), len(data)))
        future = asyncio.run_coroutine_threadsafe(self._run_parts(parts), self.loop)
        results = []
        for part, frames in zip(parts, future.result(), strict=True):
            outputs = {name: as_array(each) for name, each in unpack_tensors(frames).items()}
            results.append(fit_outputs(outputs, self.outputs, len(part)))
        return join_outputs(results, batch_axes(self))

    async def _run_parts(self, parts: Sequence[Any]) -> list[Sequence[Any]]:
        return await asyncio.gather(
            *(self._run_stages(pack_tensors({"0": part})) for part in parts)
        )

    async def _run_stages(self, frames: Sequence[Any]) -> Sequence[Any]:
        for call in self.stages:
            frames = await call(frames)
        return frames


async def with_batching(outline: TorchModel, stages: Sequence[RemoteStage]) -> TorchModel:
    """Test on the loaded stages whether requests can share batches, and record the result."""
    calls, loop = tuple(stage.run for stage in stages), asyncio.get_running_loop()
    batching = await asyncio.to_thread(
        model_batching, outline, lambda model: StagedModel(model, calls, loop)
    )
    return replace(outline, batching=batching)


class Pipeline:
    """Handles forwarded requests in batches, on stages that have loaded their weights."""

    def __init__(
        self,
        outline: TorchModel,
        stages: Sequence[RemoteStage],
        limits: Limits,
        on_hang: Callable[[bool], object] = lambda is_hung: None,
    ) -> None:
        self.version, self.stages = outline.version, tuple(stages)
        calls, loop = tuple(stage.run for stage in stages), asyncio.get_running_loop()
        self._app = ServingApp(StagedModel(outline, calls, loop), limits)
        self._app.on_hang = on_hang
        self._num_open, self._has_responded = 0, asyncio.Event()

    @property
    def lost(self) -> str:
        """The name of a lost stage, or "" while all are connected."""
        return next((stage.name for stage in self.stages if stage.is_lost), "")

    async def call(self, request: Frames) -> Frames:
        """Handle a request, or raise `CallLost` if a stage was lost in the meantime."""
        self._num_open += 1
        try:
            response = await respond(self._app, request)
        finally:
            self._num_open -= 1
            self._has_responded.set()
        if self.lost:
            raise CallLost(self.lost, was_sent=True)
        return response

    async def finish(self) -> None:
        """Wait for the pending requests, after which the stages can load other weights."""
        while self._num_open:
            self._has_responded.clear()
            await self._has_responded.wait()
        self._app.close()
