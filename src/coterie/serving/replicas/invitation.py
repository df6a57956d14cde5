"""Admits machines that join a server with `coterie join`, and sends them the model's weights."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coterie.config.data_paths import with_data_below_root
from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.config.user_code import check_shippable, digests, read_sources
from coterie.coordinator.files.models import ModelOffer, ModelProvider
from coterie.errors import CoterieError, JobError, quoted
from coterie.serving.loading.source import ADAPTER_FILE, Source
from coterie.serving.replicas.model_files import ModelFiles
from coterie.stages.admission import ReplicaAdmission
from coterie.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.transport.control.messages import Welcome
from coterie.transport.data.calls import CallLost, CallServer
from coterie.transport.fetch.messages import ModelRequest

if TYPE_CHECKING:
    from coterie.stages.open_pool import PoolSettings

_LOGGER = logging.getLogger("coterie.serving")

POLL_S = 1.0


@dataclass(frozen=True)
class Invitation:
    """Lets other machines join. `on_open` receives the address and the key that they need.

    Raises:
        JobError: If the model has no job file, and is not a plain Hugging Face folder.
    """

    listen: str
    source: Source
    step: str
    limits: Mapping[str, Any]
    ships_code: bool
    on_open: Callable[[str, JoinKey], object]

    def __post_init__(self) -> None:
        is_folder = self.source.is_huggingface
        # The modules of sentence-transformers are in subfolders, which are not sent.
        if self.source.spec is None and (
            not is_folder or (self.source.path / "modules.json").exists()
        ):
            raise JobError(
                f"Other machines build the model from a job file, and {self.source.path} has none "
                "that describes it. Remove --listen or --invite."
            )

    def extend(self, pool: PoolSettings) -> PoolSettings:
        """Let other machines join the agents of a split model."""
        return replace(
            pool,
            job=self._job(),
            listen=self.listen,
            ships_code=self.ships_code,
            on_listen=self.on_open,
        )

    def _job(self) -> Job | None:
        job = self.source.job and self.source.job.model_copy(update={"root": self.source.root})
        return job and with_data_below_root(job)

    def _model_offer(self, model: str) -> ModelOffer:
        """Offer a run's pretrained models, or a served folder and the base model of its adapter."""
        source, job = self.source, self._job()
        if job is not None:
            offer = ModelOffer.of(job)
            if isinstance(job.task, LanguageModelSpec):
                return replace(offer, root=Path(source.find_root((), [job.task.model])))
            # The run's own weights replace the pretrained ones.
            needed = [each.model_copy(update={"with_weights": False}) for each in offer.needed]
            return replace(offer, needed=needed)
        needed, folder = [ModelRequest(name=model, revision=source.newest_version())], source.path
        if source.is_adapter:
            config = json.loads((folder / ADAPTER_FILE).read_bytes())
            base = str(config.get("base_model_name_or_path"))
            needed.append(ModelRequest(name=base, revision=config.get("revision")))
        return ModelOffer(folder.resolve().parent, needed, folders={model: folder.resolve()})

    def open(
        self, keys: CoordinatorKeys, model: str, address: str, is_taken: Callable[[str], bool]
    ) -> ReplicaAdmission:
        """Start admitting machines, and tell them the job and the `address` to connect to."""
        job = self._job()
        code = read_sources(job) if job else {}
        offer = {
            "kind": "serving",
            "run": job.model_dump(by_alias=True, mode="json") if job else {},
            "task": self.source.task,
            "model": model,
            "limits": dict(self.limits),
            "address": address,
        }
        shipped = check_shippable(code) if self.ships_code else {}
        welcome = Welcome(job=offer, code_digests=digests(code), source_files=shipped)
        admission = ReplicaAdmission(self.listen, keys, welcome, address, is_taken)
        ModelProvider(admission.broker, self._model_offer(model))
        self.on_open(admission.endpoint, keys.join_key)
        return admission


@dataclass
class WeightsSender:
    """Sends a run's weights to joined replicas, and sends newer weights when they appear."""

    source: Source
    step: str
    server: CallServer
    on_loaded: Callable[[str], object]  # called with the name of a replica that is ready
    _versions: dict[str, str] = field(default_factory=dict)  # by replica

    async def send(self, name: str) -> None:
        """Send the current weights to a replica."""
        try:
            files = await asyncio.to_thread(self._read)
            await self.server.call(name, files.frames())
        except CallLost:
            return
        except CoterieError as error:
            _LOGGER.warning("The weights could not be sent to %s: %s", name, quoted(error))
            return
        is_new = name not in self._versions
        self._versions[name] = files.version
        if is_new:
            self.on_loaded(name)

    def _read(self) -> ModelFiles:
        if self.source.is_huggingface:  # The replica fetches it, and keeps it in its cache.
            return ModelFiles(self.source.newest_version(), "", {})
        return ModelFiles.read(self.source, self.step)

    def forget(self, name: str) -> None:
        """Stop sending weights to a replica that has left."""
        self._versions.pop(name, None)

    @asynccontextmanager
    async def watching(self) -> AsyncIterator[None]:
        """Poll for newer weights until the context exits."""
        task = asyncio.create_task(self._watch())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _watch(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            newest = self.source.newest_version(self.step)
            outdated = [name for name, version in self._versions.items() if version != newest]
            if newest:
                await asyncio.gather(*map(self.send, outdated))
