"""The settings of a server. `coterie serve` declares them as options, and the pool stores them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from coterie.config.support import unsupported
from coterie.errors import JobError
from coterie.launch.inference.placement import Placement, PlacementRules, choose_placement
from coterie.launch.inference.settings import DRAFT_NEEDS_LANGUAGE_MODEL, PlacementSettings
from coterie.runs.folder.find_run import DEFAULT_RUNS_FOLDER

if TYPE_CHECKING:
    from coterie.serving.http.app import Limits
    from coterie.serving.loading.open import OpenedModel
    from coterie.serving.loading.source import Source

PACKAGES = ("orjson", "prometheus_client", "python_multipart", "uvicorn", "zttp")
GRPC_PACKAGES = ("grpc", "google.protobuf")


@dataclass(frozen=True)
class ReplicaSettings(PlacementSettings):
    """What a process needs to open the served models and to respond to requests."""

    name: str = ""
    max_batch: int = 64
    max_body_mb: int = 64
    max_wait_s: float = 10.0
    replicas: int = 1
    runs: Path = DEFAULT_RUNS_FOLDER

    @property
    def limits(self) -> Limits:
        """The request limits of each serving process."""
        from coterie.serving.http.app import Limits

        return Limits(
            self.max_batch,
            self.max_wait_s,
            self.max_body_mb << 20,
            speculates=self.speculation,
            context_tokens=self.context,
            num_replicas=max(1, self.replicas),
        )

    def open_model(self, source: str, runs: Path) -> OpenedModel:
        """Load the trained model under the name that it is served with."""
        from coterie.serving.inputs.preprocessing import require_preprocessing

        opened = super().open_model(source, runs)
        require_preprocessing(opened)
        return replace(opened, name=self.name) if self.name else opened

    def open_models(self, sources: Sequence[str]) -> OpenedModel:
        """Load one model, or several adapters together with their common base model."""
        if len(sources) == 1:
            return self.with_draft(self.open_model(sources[0], self.runs), self.runs)
        from coterie.serving.loading.open_adapters import open_adapters
        from coterie.serving.loading.source import find_sources

        found = find_sources(sources, self.runs)
        model = open_adapters(found, self.step, self.device or None, self.use_keys, self.bits)
        return self.with_draft(model, self.runs)


@dataclass(frozen=True)
class ServeSettings(ReplicaSettings):
    """Also says how clients and other machines reach the server."""

    port: int = 8080
    grpc_port: int | None = None
    host: str = "127.0.0.1"
    token_file: Path | None = None
    allow_origin: list[str] | None = None
    tls_cert: Path | None = None
    tls_key: Path | None = None
    invite: bool = False
    listen: str = ""
    keys: Path | None = None
    ship: bool = False
    engine: str = "local"
    ray_address: str = ""
    wait: bool = False
    dashboard: bool = False
    # The remaining fields are not options. The pool and `coterie resume` set them.
    log_to: Path | None = None  # the folder of the event log
    code_root: Path | None = None  # the copy of the model's code that joined machines receive

    def check_start(self, num_sources: int) -> None:
        """Raise JobError if this machine cannot serve that many models with these settings."""
        from coterie.config.installed import require_package

        self.check()
        if num_sources > 1:
            self.check_several()
        for package in PACKAGES:
            require_package(package, "coterie serve")
        if self.grpc_port is not None:
            for package in GRPC_PACKAGES:
                require_package(package, "--grpc-port")

    def check(self) -> None:
        """Raise JobError for options that cannot be combined."""
        if not (self.replicas or self.listen):
            raise JobError("With --replicas 0, other machines must join. Add --listen or --invite.")
        if self.draft and not (self.replicas or self.has_agents or self.bits or self.stages):
            raise JobError("Replicas that join use no draft model. Remove --draft or --replicas 0.")
        super().check()
        if self.engine == "ray":
            self._check_ray()
        if self.port and self.port == self.grpc_port:
            raise JobError(f"HTTP already has the port {self.port}. Choose another --grpc-port.")
        if self.agents is not None and self.replicas > 1:
            raise JobError(unsupported("serve/replicas"))
        if self.engine not in ("local", "ray"):
            raise JobError(f"--engine must be local or ray, but it is {self.engine!r}.")
        if self.keys and not self.listen:
            raise JobError("--keys is for machines that join. Add --listen HOST:PORT.")
        if self.ray_address and self.engine != "ray":
            raise JobError("--ray-address needs --engine ray.")

    def _check_ray(self) -> None:
        if self.has_agents or self.bits or self.num_stages != 1:
            raise JobError(unsupported("serve-ray/split"))
        if self.invite or self.listen:
            raise JobError(unsupported("serve-ray/joining"))
        if self.draft:
            raise JobError(unsupported("serve-ray/draft"))
        if self.grpc_port is not None:
            raise JobError(unsupported("serve-ray/grpc"))

    def check_several(self) -> None:
        """Raise JobError for options that do not work with several adapters."""
        if self.has_agents or self.num_stages != 1 or self.listen or self.engine == "ray":
            raise JobError(unsupported("serve-several/machines"))
        if self.name or self.model:
            raise JobError(unsupported("serve-several/options"))

    def place(self, source: Source, num_sources: int = 1) -> Placement:
        """Choose where the model runs."""
        rules = PlacementRules(
            num_replicas=self.replicas,
            is_open=bool(self.listen),
            keeps_headroom=bool(self.listen or self.bits),
            replicas_support_bits=not self.listen,
            traces_other_models=True,
            can_split=num_sources == 1 and self.engine != "ray",
        )
        return choose_placement(source, self, rules)

    def check_route(self, placement: Placement, name: str) -> None:
        """Raise JobError for options that the model's route cannot apply."""
        from coterie.serving.models.model import NO_CONTEXT

        if placement.route == "traced" and self.draft:
            raise JobError(DRAFT_NEEDS_LANGUAGE_MODEL.format(name))
        if placement.route == "traced" and self.context:
            raise JobError(NO_CONTEXT.format(name))
        if placement.route == "whole" and self.listen and self.use:
            raise JobError(unsupported("serve/joining", f"--use {self.use[0]}"))
        if self.listen and self.model:
            raise JobError(unsupported("serve/joining", f"--model {self.model}"))
