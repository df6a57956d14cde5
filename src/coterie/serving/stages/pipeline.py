"""A pipeline of stages that together hold one model and act as one replica."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from numpy.typing import NDArray

from coterie.cluster.transport.data.calls import CallLost
from coterie.cluster.workers.chain import Hop, run_chain
from coterie.cluster.workers.connected import RemoteAgent, StageFailed
from coterie.cluster.workers.routes import Routes
from coterie.cluster.workers.wire import Message, Tickets
from coterie.serving.choose_batching import model_batching
from coterie.serving.http.app import Limits, ServingApp
from coterie.serving.models.model import Arrays
from coterie.serving.models.torch_model import TorchModel, as_array
from coterie.serving.replicas.replica import respond
from coterie.serving.replicas.wire import Frames
from coterie.serving.rows import batch_axes, fit_outputs, join_outputs


@dataclass(frozen=True)
class Stages:
    """Agents that have loaded consecutive layers, and the routes between them."""

    agents: Sequence[RemoteAgent]
    routes: Routes

    async def run(self, inputs: Message) -> Message:
        """Pass inputs through all layers."""
        hops = [Hop(agent, partial(self._run_layers, agent)) for agent in self.agents]
        return (await run_chain(self.routes, hops, inputs))[-1]

    async def _run_layers(
        self, agent: RemoteAgent, inputs: Message, tickets: Tickets | None
    ) -> Message:
        for each in self.agents:
            if each.is_lost:  # Waiting requests would keep the others from loading a new plan.
                raise CallLost(each.name, was_sent=False)
        return await agent.call("predict.run", inputs, tickets=tickets)


class StagedModel:
    """A model that preprocesses locally and computes on remote stages.

    `outline` describes the model, and has no weights. `loop` is the loop that calls the stages.
    """

    def __init__(
        self, outline: TorchModel, stages: Stages, loop: asyncio.AbstractEventLoop
    ) -> None:
        self.outline = outline
        self.stages = stages
        self.loop = loop
        self.name = outline.name
        self.version = outline.version
        self.batching = outline.batching
        self.inputs = outline.inputs
        self.outputs = outline.outputs
        self.class_names = outline.class_names
        self.logits = outline.logits

    def predict(self, inputs: Arrays) -> dict[str, NDArray[Any]]:
        """Split a batch into micro-batches, so that the stages compute in parallel."""
        data = self.outline.preprocessing.prepare(inputs)
        parts = data.tensor_split(
            1 if self.batching.obstacle else min(len(self.stages.agents), len(data))
        )
        future = asyncio.run_coroutine_threadsafe(self._run_parts(parts), self.loop)
        results = []
        for part, response in zip(parts, future.result(), strict=True):
            outputs = {name: as_array(each) for name, each in response.tensors.items()}
            results.append(fit_outputs(outputs, self.outputs, len(part)))
        return join_outputs(results, batch_axes(self))

    async def _run_parts(self, parts: Sequence[Any]) -> list[Message]:
        return await asyncio.gather(
            *(self._run_stages(Message(tensors={"0": part})) for part in parts)
        )

    async def _run_stages(self, message: Message) -> Message:
        try:
            return await self.stages.run(message)
        except StageFailed as error:  # A `CoterieError` would be reported as the client's mistake.
            raise RuntimeError(f"{error.reason} on {error.name}") from None


async def with_batching(outline: TorchModel, stages: Stages) -> TorchModel:
    """Test on the loaded stages whether requests can share batches, and record the result."""
    loop = asyncio.get_running_loop()
    batching = await asyncio.to_thread(
        model_batching, outline, lambda model: StagedModel(model, stages, loop)
    )
    return replace(outline, batching=batching)


class Pipeline:
    """Handles forwarded requests in batches, on stages that have loaded their weights."""

    def __init__(
        self,
        outline: TorchModel,
        stages: Stages,
        limits: Limits,
        on_hang: Callable[[bool], object] = lambda is_hung: None,
    ) -> None:
        self.version = outline.version
        self.stages = tuple(stages.agents)
        self._app = ServingApp(StagedModel(outline, stages, asyncio.get_running_loop()), limits)
        self._app.on_hang = on_hang
        self._num_open = 0
        self._has_responded = asyncio.Event()

    @property
    def lost(self) -> str:
        """The name of a lost stage, or "" while all are connected."""
        return next((stage.name for stage in self.stages if stage.is_lost), "")

    async def call(self, request: Frames) -> Frames:
        """Handle a request, or raise `CallLost` if a stage was lost in the meantime."""
        if self.lost:
            raise CallLost(self.lost, was_sent=False)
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
