"""The terms on which other machines join a server: its port, its keys, its job and its models."""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path

from coterie.cluster.host.ray_workers import RayWorkers
from coterie.cluster.offers.models import ModelOffer
from coterie.cluster.offers.offer import RunOffer, offer_lines
from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.cluster.transport.fetch.messages import ModelRequest
from coterie.cluster.workers.open_workers import WorkerSettings
from coterie.config.data_paths import with_data_below_root
from coterie.config.job import Job
from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.model_files import ADAPTER_FILE, MODULE_FOLDER
from coterie.errors import JobError
from coterie.serving.loading.source import Source


@dataclass(frozen=True)
class Invitation:
    """Lets other machines join. `on_open` receives the address and the key that they need.

    Raises:
        JobError: If the model has no job file, and is not a Hugging Face folder.
    """

    listen: str
    source: Source
    step: str
    ships_code: bool
    on_open: Callable[[str, JoinKey], object]
    keys: CoordinatorKeys = field(default_factory=CoordinatorKeys.make)
    tell: Callable[[list[str]], object] = lambda lines: None  # shows what is offered
    state: str = ""  # names what every machine receives, in place of a server's words
    ray: RayWorkers | None = None  # places the machines that join

    def __post_init__(self) -> None:
        check_sendable(self.source)

    def extend(self, workers: WorkerSettings, models: ModelOffer | None = None) -> WorkerSettings:
        """Let other machines join the workers. Replicas need the `models` of `model_offer`."""
        job = self._job()
        files = RunOffer.of_server(job, self.ships_code, models)
        files = replace(files, state=self.state or files.state)

        def on_listen(endpoint: str, key: JoinKey) -> None:
            self.tell(offer_lines(files.describe()))
            self.on_open(endpoint, key)

        return replace(
            workers,
            job=job,
            listen=self.listen,
            files=files,
            keys=self.keys,
            on_listen=on_listen,
            ray=self.ray,
        )

    def _job(self) -> Job | None:
        job = self.source.job_for_agents
        return job and with_data_below_root(job.model_copy(update={"root": self.source.root}))

    def model_offer(self, model: str) -> ModelOffer:
        """Offer a run's pretrained models, or a served folder and the base model of its adapter."""
        source = self.source
        job = self._job()
        if job is not None:
            offer = ModelOffer.of(job)
            if isinstance(job.task, LanguageModelSpec):
                source.check_base()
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


def check_sendable(source: Source) -> None:
    """Raise JobError if other machines could not build a model from what they receive."""
    if source.spec is None and not source.is_huggingface:
        raise JobError(
            f"Other machines build the model from a job file, and {source.path} has none "
            "that describes it. Remove --listen or --invite."
        )
    for folder in (path.parent for path in source.path.glob("*/config.json")):
        listed = source.path / "modules.json"
        is_module = listed.is_file() and json.dumps(folder.name).encode() in listed.read_bytes()
        if is_module and not re.fullmatch(MODULE_FOLDER, folder.name):
            raise JobError(
                f"The module in {folder} cannot be sent to other machines. Save the model again "
                "with sentence-transformers."
            )
