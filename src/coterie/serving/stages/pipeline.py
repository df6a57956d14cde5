"""Stages that hold a model together, and count as one replica of it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import replace

from coterie.serving.choose_batching import model_batching
from coterie.serving.http.app import Limits, ServingApp
from coterie.serving.replicas.replica import answer
from coterie.serving.replicas.wire import Frames
from coterie.serving.stages.remote_stage import RemoteStage
from coterie.serving.stages.staged_model import StagedModel
from coterie.serving.torch_model import TorchModel
from coterie.transport.data.calls import CallLost


async def with_batching(outline: TorchModel, stages: Sequence[RemoteStage]) -> TorchModel:
    """The outline, with what trying its loaded stages has established about batches."""
    asks, loop = tuple(stage.run for stage in stages), asyncio.get_running_loop()
    batching = await asyncio.to_thread(
        model_batching, outline, lambda model: StagedModel(model.name, model, asks, loop)
    )
    return replace(outline, batching=batching)


class Pipeline:
    """Answers forwarded requests in batches, with stages that have loaded their weights."""

    def __init__(
        self,
        outline: TorchModel,
        stages: Sequence[RemoteStage],
        limits: Limits,
        on_hang: Callable[[bool], object] = lambda is_hung: None,
    ) -> None:
        self.version, self.stages = outline.version, tuple(stages)
        asks, loop = tuple(stage.run for stage in stages), asyncio.get_running_loop()
        self._app = ServingApp(StagedModel(outline.name, outline, asks, loop), limits)
        self._app.on_hang = on_hang
        self._num_open, self._has_answered = 0, asyncio.Event()

    @property
    def lost(self) -> str:
        """The name of a stage that is gone; empty while all are there."""
        return next((stage.name for stage in self.stages if stage.is_lost), "")

    async def call(self, request: Frames) -> Frames:
        """The answer to a request; CallLost if a stage has gone meanwhile."""
        self._num_open += 1
        try:
            answered = await answer(self._app, request)
        finally:
            self._num_open -= 1
            self._has_answered.set()
        if self.lost:
            raise CallLost(self.lost, was_sent=True)
        return answered

    async def finish(self) -> None:
        """Wait for the last answer; then the stages can take other weights."""
        while self._num_open:
            self._has_answered.clear()
            await self._has_answered.wait()
        self._app.close()
