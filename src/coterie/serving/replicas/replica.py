"""The service of an agent that holds a whole model, and responds to a front server's requests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

from coterie.cluster.transport.data.calls import send_part
from coterie.cluster.workers.transfer import in_background, receive_temporarily
from coterie.cluster.workers.wire import Message
from coterie.cluster.workers.worker import StageContext, command
from coterie.data.pretrained.received_models import received_model
from coterie.errors import JobError
from coterie.serving.http.app import Limits, ServingApp
from coterie.serving.http.application import request_in_memory
from coterie.serving.http.descriptions import context_of
from coterie.serving.http.events import EMIT
from coterie.serving.http.response import GENERATION_PATHS
from coterie.serving.loading.open import open_model
from coterie.serving.models.model import ServedModel
from coterie.serving.replicas.model_files import ModelFiles, open_sent
from coterie.serving.replicas.wire import Frames, Request, response_frames


class Replica:
    """Serves `app`, or else the newest model that the server has sent."""

    def __init__(self, context: StageContext, app: ServingApp | None = None) -> None:
        self._context = context
        self._app = app

    @property
    def is_hung(self) -> bool:
        """Whether the model hangs, which only a restart fixes."""
        return self._app is not None and self._app.is_hung

    @command
    def describe(self, request: Message) -> Message:
        """Report the model's name and version, and the context length of a chat model."""
        if self._app is None:
            return Message({"version": ""})
        model = self._app.model
        context = [*(context_of(model) or ())]
        values = {"name": model.name, "version": model.version, "context": context}
        return Message({**values, "warning": getattr(model, "purpose_warning", "")})

    @command
    async def load_run(self, request: Message) -> None:
        """Fetch a run's weights and switch to them, while the current model keeps serving."""
        offer = self._context.offer
        values = request.values
        job = {**offer["run"], "root": str(self._context.root)}
        with await receive_temporarily(self._context, request) as folder:
            paths = {path.name: path for path in Path(folder).iterdir()}
            files = ModelFiles(values["version"], values["learner"], paths)
            model = await asyncio.to_thread(open_sent, job, offer["model"], files, folder)
        await self._serve(model)

    @command
    async def load_pretrained(self, request: Message) -> None:
        """Fetch a version of the served Hugging Face folder into the cache, and switch to it."""
        name = self._context.offer["model"]
        version = request.values["version"]
        if (folder := await in_background(lambda: received_model(name, version))) is None:
            raise JobError(f"The server did not send {name}. Save it in safetensors format.")
        model = await asyncio.to_thread(open_model, str(folder))
        await self._serve(replace(model, name=name, version=version))

    async def _serve(self, model: ServedModel) -> None:
        offer = self._context.offer
        if self._app is None:
            self._app = await asyncio.to_thread(ServingApp, model, Limits(**offer["limits"]))
        else:
            await asyncio.to_thread(self._app.replace_model, model)

    async def respond(self, frames: Frames) -> Frames:
        """Handle a forwarded request."""
        assert self._app is not None, "only replicas with a model get requests"
        return await respond(self._app, frames)


async def respond(
    app: ServingApp, frames: Frames, send_part: Callable[[Frames], object] = send_part
) -> Frames:
    """Run a forwarded request through the application, and append the model's version."""
    request = Request.from_frames(frames)
    scope: dict[str, Any] = {"type": "http", "method": request.method, "path": request.path}
    if request.path.rstrip("/") in GENERATION_PATHS:
        scope[EMIT] = lambda data, record: send_part([data, record])
    response = await request_in_memory(app, {**scope, "headers": request.headers}, request.body)
    return *response_frames(response), app.model.version.encode()
