"""Runs on an agent, where it loads a batch job's model and predicts the rows that it is sent."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from coterie.cluster.workers.transfer import in_background, receive_temporarily
from coterie.cluster.workers.wire import Message
from coterie.cluster.workers.worker import StageContext, command
from coterie.data.pretrained.received_models import received_model
from coterie.errors import JobError
from coterie.machine.dependencies.torch_import import keep_freed_memory, rare_collections
from coterie.serving.batch.messages import LOCAL_USE, ModelInfo, Order
from coterie.serving.batch.predictor import Predictor
from coterie.serving.loading.open import open_model
from coterie.serving.replicas.model_files import ModelFiles, open_sent


class BatchService:
    """Receives the job's model, unless `local` has arguments for `open_model`."""

    def __init__(self, context: StageContext, local: dict[str, Any] | None = None) -> None:
        self._context = context
        self._local = local
        self._order = Order(**context.offer["order"])
        self._predictor: Predictor | None = None
        keep_freed_memory()

    @command
    async def load(self, request: Message) -> Message:
        """Open the model unless it is open, and describe it."""
        offer = self._context.offer
        if self._predictor is None:
            with rare_collections():
                model = await self._open(request)
                given = replace(model, name=offer["model"]), self._order
                num_replicas = offer["num_local"] if self._local else 1
                self._predictor = await asyncio.to_thread(Predictor, *given, num_replicas)
        return Message(data=TypeAdapter(ModelInfo).dump_json(self._predictor.info))

    async def _open(self, request: Message) -> Any:
        offer, values = self._context.offer, request.values
        use = {key: value for key, value in self._order.use.items() if key not in LOCAL_USE}
        options: dict[str, Any] = {"use": use, "bits": self._order.bits}
        options["device"] = self._context.device
        if self._local:
            return await in_background(partial(open_model, **options | self._local))
        name, version = offer["model"], values["version"]
        if "files" not in values:
            if (found := await in_background(lambda: received_model(name, version))) is None:
                raise JobError(f"The job did not send {name}. Save it in safetensors format.")
            return await in_background(partial(open_model, str(found), **options))
        job = {**offer["run"], "root": str(self._context.root)}
        if offer["has_bare_weights"]:
            # The job only names the code, which this machine has checked.
            task = job["task"]
            options["model"] = task["model"]["call"]
            use["transform"] = task["use"]["transform"]
            job = {key: job[key] for key in ("name", "seed", "root")}
            job["script"] = {"path": ".", "digest": ""}
        with await receive_temporarily(self._context, request) as folder:
            paths = {path.name: path for path in Path(folder).iterdir()}
            files = ModelFiles(version, values["learner"], paths)
            return await in_background(partial(open_sent, job, name, files, folder, **options))

    @command
    def compute(self, request: Message) -> Message | Awaitable[Message]:
        """Compute a chunk. Generation continues on the event loop, beside that of other rows."""
        assert self._predictor is not None, "only loaded replicas get rows"
        result = self._predictor.compute(request.values["start"], request.data)
        return Message(data=result) if isinstance(result, bytes) else _as_message(result)


async def _as_message(result: Awaitable[bytes]) -> Message:
    return Message(data=await result)
