"""A replica on a machine that has joined a server, and that gets its weights from that server."""

from __future__ import annotations

import asyncio
import json
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import yaml

from coterie.data.pretrained.received_models import received_model
from coterie.errors import JobError
from coterie.machine.event_loop import run_with_sockets
from coterie.serving.http.app import Limits, ServingApp
from coterie.serving.loading.open import open_model
from coterie.serving.models.model import ServedModel
from coterie.serving.replicas.model_files import LOAD, ModelFiles
from coterie.serving.replicas.replica import ending_on_hang, respond
from coterie.transport.control.keys import JoinKey
from coterie.transport.data.calls import CallAnswerer

ABOUT = json.dumps({"model": "", "version": ""}).encode()  # it has no model yet


@dataclass
class JoinedReplica:
    """Serves the newest model that it has received."""

    open_model: Callable[[ModelFiles], ServedModel]
    limits: Limits
    on_hang: Callable[[bool], object] = lambda is_hung: None
    _app: ServingApp | None = field(default=None, init=False)

    async def respond(self, frames: Sequence[Any]) -> Sequence[Any]:
        """Load the model that the frames hold, or handle a forwarded request."""
        if bytes(frames[0]) != LOAD:
            assert self._app is not None, "only replicas with a model get requests"
            return await respond(self._app, frames)
        model = await asyncio.to_thread(self.open_model, ModelFiles.from_frames(frames))
        if self._app is None:
            self._app = await asyncio.to_thread(ServingApp, model, self.limits)
            self._app.on_hang = self.on_hang
        else:
            await asyncio.to_thread(self._app.replace_model, model)
        return [model.version.encode()]


def run_joined_replica(
    offer: Mapping[str, Any], root: Path, key: JoinKey, name: str, forwarder: str
) -> str:
    """Serve as a replica until the server stops, and return the reason for stopping.

    `offer` is the job from the server's welcome, and `root` is the folder of the user's code.

    Raises:
        JoinError: If the connection to the server is lost.
    """
    job = {**offer["run"], "root": str(root.resolve())}
    worker = JoinedReplica(partial(open_sent, job, offer["model"]), Limits(**offer["limits"]))

    async def run() -> None:
        async with ending_on_hang() as on_hang:
            worker.on_hang = on_hang
            await CallAnswerer(offer["address"], key, name, [ABOUT], forwarder).run(worker.respond)

    run_with_sockets(run())
    return "the server has ended"


def open_sent(job: Mapping[str, Any], name: str, files: ModelFiles, **options: Any) -> ServedModel:
    """Open a model from files that another machine sent. `options` go to `open_model`."""
    if not files.files:
        if (received := received_model(name, files.version)) is None:
            raise JobError(f"The server did not send {name}. Save it in safetensors format.")
        return replace(open_model(str(received), **options), name=name, version=files.version)
    # Windows cannot delete weights that the model has mapped into memory.
    with tempfile.TemporaryDirectory(prefix="coterie-", ignore_cleanup_errors=True) as folder:
        # Code is imported from next to `runs`, so that must be a private folder.
        run = Path(folder, "runs", "sent")
        run.mkdir(parents=True)
        if job.keys() - {"root"}:  # A Hugging Face folder has no job.
            (run / "job.yaml").write_text(yaml.safe_dump(job), encoding="utf-8")
        opened = open_model(files.write(run), **options)
    return replace(opened, name=name, version=files.version)
