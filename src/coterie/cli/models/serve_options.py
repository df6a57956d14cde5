"""The options of `coterie serve`, and those that it shares with `chat`."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import typer

from coterie.cli.inspection.dashboard import TlsCert, TlsKey, WithDashboard
from coterie.cli.machines.machine_options import Invite
from coterie.cli.models.model_options import Bits, ModelOptions, RayAddress
from coterie.cli.output import DEFAULT_RUNS_FOLDER, Memory, RunsFolder
from coterie.launch.inference.serve_settings import ServeSettings
from coterie.launch.inference.settings import PlacementSettings


@dataclass(frozen=True)
class SplitOptions(ModelOptions, PlacementSettings):
    """The options that spread a model over several processes."""

    agents: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            min=0,
            help="Run a language model on N local agents, which split it if it fits on none.",
        ),
    ] = None
    memory: Memory = None
    stages: Annotated[
        str,
        typer.Option(
            metavar="N|auto",
            help="Split the model's layers over N processes or joined machines. `auto` chooses N "
            "from measurements, and is the default with `--agents`.",
        ),
    ] = ""
    bits: Bits = None
    speculation: Annotated[
        bool,
        typer.Option(
            "--speculation/--no-speculation",
            help="Let a language model verify several drafted tokens in one forward pass where "
            "that is faster. Responses stay the same, apart from rounding.",
        ),
    ] = True
    draft: Annotated[
        str,
        typer.Option(
            metavar="MODEL",
            help="A much smaller language model with the same vocabulary, which drafts tokens. "
            "Without it, drafts come only from the request's own text.",
        ),
    ] = ""
    context: Annotated[
        int | None,
        typer.Option(
            metavar="TOKENS",
            min=2,
            help="The maximum length of a prompt with its response. Defaults to the model's whole "
            "context, or as much of it as fits into a quarter of the free memory.",
        ),
    ] = None


@dataclass(frozen=True)
class ServeOptions(SplitOptions, ServeSettings):
    """The options of `coterie serve`."""

    port: Annotated[
        int,
        typer.Option(
            metavar="PORT", min=0, max=65535, help="The port to listen on. 0 picks a free port."
        ),
    ] = 8080
    grpc_port: Annotated[
        int | None,
        typer.Option(
            metavar="PORT", min=0, max=65535, help="Also serve predictions over gRPC on this port."
        ),
    ] = None
    host: Annotated[
        str,
        typer.Option(
            metavar="HOST",
            help="The address to listen on. If other machines can reach it, clients need a token.",
        ),
    ] = "127.0.0.1"
    name: Annotated[
        str,
        typer.Option(
            metavar="NAME", help="The model's name in URLs. Defaults to the name of the run."
        ),
    ] = ""
    token_file: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="A file with the token that clients must send. It is created if it does not "
            "exist.",
        ),
    ] = None
    allow_origin: Annotated[
        list[str] | None,
        typer.Option(
            metavar="ORIGIN",
            help="Accept requests from web pages of this origin, such as http://localhost:3000. "
            "Repeat it for more.",
        ),
    ] = None
    tls_cert: TlsCert = None
    tls_key: TlsKey = None
    max_batch: Annotated[
        int,
        typer.Option(metavar="N", min=1, help="The maximum number of samples in one forward pass."),
    ] = 64
    max_body_mb: Annotated[
        int,
        typer.Option(
            metavar="N",
            min=1,
            help="The maximum size of a request in megabytes. Larger requests get status 413.",
        ),
    ] = 64
    max_wait_s: Annotated[
        float,
        typer.Option(
            metavar="SECONDS",
            min=0.0,
            help="New requests get status 503 while more than this many seconds of work are "
            "queued.",
        ),
    ] = 10.0

    replicas: Annotated[
        int,
        typer.Option(
            metavar="N",
            min=0,
            help="The number of processes that each hold a copy of the model. With 0, only the "
            "machines that join serve requests.",
        ),
    ] = 1
    invite: Invite = False
    listen: Annotated[
        str,
        typer.Option(
            metavar="HOST:PORT",
            help="Let other machines join at this address and serve requests too.",
        ),
    ] = ""
    keys: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="Use the keys that `coterie keys` wrote to this folder, so that joined machines "
            "find the server again after a crash.",
        ),
    ] = None
    ship: Annotated[
        bool,
        typer.Option(
            "--ship", help="Send the job's code to machines that join with `--accept-code`."
        ),
    ] = False
    engine: Annotated[
        str,
        typer.Option(
            metavar="local|ray", help="Run the replicas as local processes or on Ray Serve."
        ),
    ] = "local"
    ray_address: RayAddress = ""
    wait: Annotated[bool, typer.Option("--wait", help="Wait until the run has saved weights.")] = (
        False
    )
    dashboard: WithDashboard = False
    runs: RunsFolder = DEFAULT_RUNS_FOLDER
