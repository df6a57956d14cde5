"""The `serve` command."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Annotated

import typer

from coterie.cli.inspection.dashboard import TlsCert, TlsKey, WithDashboard
from coterie.cli.machines.machine_options import Invite
from coterie.cli.models.model_options import RayAddress, Sources, SplitOptions
from coterie.cli.option_groups import expand_options
from coterie.cli.output import DEFAULT_RUNS_FOLDER, AsJson, RunsFolder, command_output
from coterie.launch.inference.serve_settings import ServeSettings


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


@expand_options(ServeOptions)
def serve(source: Sources, options: ServeOptions, as_json: AsJson = False) -> None:
    """Serve a trained model over HTTP.

    The server switches to newer weights as the run saves them. Stop it with Ctrl-C or SIGTERM. A
    language model gets an OpenAI-compatible API and a chat page. Several LoRA adapters share one
    copy of their base model, and each request chooses an adapter by its name.

        coterie serve digits
        coterie serve digits --host 0.0.0.0 --token-file digits.token
        coterie serve support sales
        coterie serve big --agents 3 --memory 2GB
    """
    with command_output(as_json) as write_output:
        from coterie.launch.inference.serve import serve as serve_models

        serve_models(source, options, write_output)
