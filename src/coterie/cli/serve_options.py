"""The options of the command serve, and what the parts of a server share."""

from __future__ import annotations

import sys
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.dashboard import WithDashboard
from coterie.cli.model_options import ModelOptions
from coterie.cli.output import WriteOutput
from coterie.errors import JobError

if TYPE_CHECKING:
    from coterie.serving.http.access import Access
    from coterie.serving.http.app import Limits
    from coterie.serving.http.endpoint import Endpoint
    from coterie.serving.open import OpenedModel
    from coterie.serving.serving_log import ServingLog

OWN_REPLICAS = "replica-"  # begins the names of this machine's; their start is no news
MAX_STAGES = 10  # that the planner considers


@dataclass(frozen=True)
class ServeOptions(ModelOptions):
    """Which model answers, where, whom, and how much."""

    port: Annotated[int, typer.Option(min=0, max=65535, help="To listen on; 0 is any.")] = 8080
    host: Annotated[
        str, typer.Option(help="To listen on; beyond this machine, clients need a token.")
    ] = "127.0.0.1"
    name: Annotated[str, typer.Option(help="The model's name in URLs; by default the run's.")] = ""
    token_file: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Holds the token that clients need; made if missing."),
    ] = None
    tls_cert: Annotated[
        Path | None, typer.Option(metavar="FILE", help="A certificate in PEM, for https.")
    ] = None
    tls_key: Annotated[
        Path | None, typer.Option(metavar="FILE", help="Its key, if that is in another file.")
    ] = None
    max_batch: Annotated[int, typer.Option(min=1, help="Samples that the model gets at once.")] = 64
    max_body_mb: Annotated[int, typer.Option(min=1, help="The size of a request.")] = 64
    max_wait_s: Annotated[
        float, typer.Option(min=0.0, help="The wait from which on new requests are refused.")
    ] = 10.0

    replicas: Annotated[
        int, typer.Option(metavar="N", min=1, help="Processes that answer, each with the model.")
    ] = 1
    listen: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="Where machines connect that join, to answer.")
    ] = ""
    stages: Annotated[
        str, typer.Option(metavar="N|auto", help="Processes or machines that share the layers.")
    ] = "1"
    ship: Annotated[
        bool, typer.Option("--ship", help="Send the job's code to machines with --accept-code.")
    ] = False
    engine: Annotated[
        str, typer.Option(metavar="local|ray", help="What runs the replicas; ray is Ray Serve.")
    ] = "local"
    ray_address: Annotated[
        str, typer.Option(metavar="HOST:PORT", help="Of the Ray cluster; local starts one here.")
    ] = ""
    wait: Annotated[bool, typer.Option("--wait", help="Wait until the run has weights.")] = False
    dashboard: WithDashboard = False

    def check(self) -> None:
        """Raise JobError for options that do not go together."""
        if self.engine not in ("local", "ray"):
            raise JobError(f"expected local or ray for --engine, found {self.engine!r}; correct it")
        if (self.num_stages != 1 or self.listen) and self.engine == "ray":
            raise JobError(
                "expected neither --stages nor --listen beside --engine ray, whose nodes hold the "
                "whole model, found one; leave it out, or --engine"
            )
        if self.ray_address and self.engine != "ray":
            raise JobError("expected --engine ray beside --ray-address, found none; add it")

    @property
    def num_stages(self) -> int | None:
        """Among how many the layers are shared; None leaves it to measured times."""
        if self.stages == "auto":
            return None
        if not self.stages.isdecimal() or not 1 <= int(self.stages) <= MAX_STAGES:
            raise JobError(
                f"expected auto or a number from 1 to {MAX_STAGES} for --stages, found "
                f"{self.stages!r}; correct it"
            )
        return int(self.stages)

    @property
    def limits(self) -> Limits:
        """What each process takes on."""
        from coterie.serving.http.app import Limits

        return Limits(self.max_batch, self.max_wait_s, self.max_body_mb << 20)

    def open_model(self, source: str, runs: Path) -> OpenedModel:
        """The trained model under the name that it is served by."""
        opened = super().open_model(source, runs)
        return replace(opened, name=self.name) if self.name else opened


@dataclass(frozen=True)
class ServeSession:
    """What the parts of a server share."""

    source: str
    runs: Path
    options: ServeOptions
    access: Access
    endpoint: Endpoint
    log: ServingLog
    write_output: WriteOutput

    def report(self, name: str, version: str) -> None:
        """Say where the model answers, and what clients need."""
        url, token = self.endpoint.url, self.access.token
        self.log.write("run", name=name, model=name, version=version, url=url)
        lines = [
            f"{name}, step {version}, answers at {url}; try it there in a browser.",
            f"Programs send inputs to {url}/v2/models/{name}/infer; Ctrl-C ends the server.",
        ]
        if self.options.token_file:  # it outlives the server, and logs are collected
            lines.append(f"Clients need the token in {self.options.token_file}")
        elif token:
            lines.append(f"Clients need the token {token}")
        self.write_output({"url": url, "model": name, "version": version, "token": token}, lines)

    def tell(self, name: str, state: str, reason: str) -> None:
        """Say that a process that answers has come or gone."""
        self.log.write("agent", member=name, state=state, reason=reason)
        if state != "ready" or not name.startswith(OWN_REPLICAS):
            print(f"{name} {state}{reason and f': {reason}'}", file=sys.stderr, flush=True)
