"""The options of the commands that load a trained model."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

import typer

from coterie.cli.machines.machine_options import Device
from coterie.cli.output import Memory, complete_run
from coterie.launch.inference.settings import ModelSettings, PlacementSettings

Source = Annotated[
    str,
    typer.Argument(
        metavar="RUN",
        help="A run's name or folder, a model on the Hub, or a file or folder with weights.",
        autocompletion=complete_run,
    ),
]

Sources = Annotated[
    list[str],
    typer.Argument(
        metavar="RUN...",
        help="A run's name or folder, a model on the Hub, or a file or folder with weights. "
        "Several must be LoRA adapters of one base model, or that model itself.",
        autocompletion=complete_run,
    ),
]
Bits = Annotated[
    int | None,
    typer.Option(
        metavar="32|16|8|4",
        help="Store each weight of a language model in this many bits. 8 and 4 save memory and "
        "time, but change the model's outputs.",
    ),
]
RayAddress = Annotated[
    str,
    typer.Option(
        metavar="HOST:PORT",
        help="The address of the Ray cluster, or `local` to start one here. Defaults to the "
        "cluster that this machine belongs to.",
    ),
]


@dataclass(frozen=True)
class ModelOptions(ModelSettings):
    """The options that select a model."""

    step: Annotated[
        str,
        typer.Option(
            metavar="best|latest|N",
            help="Use the best weights, the latest weights, or those of step N.",
        ),
    ] = "best"
    model: Annotated[
        str,
        typer.Option(
            metavar="MODULE:CALLABLE",
            help="The function or class that builds the model, such as `nets:Net`. It is needed "
            "if no job file names one, as for runs of a script.",
        ),
    ] = ""
    device: Device = ""
    use: Annotated[
        list[str] | None,
        typer.Option(
            metavar="KEY=VALUE",
            help="How raw input is read, like `task.use` in a job. An example is "
            "`classes=[cat,dog]`. Can be repeated.",
        ),
    ] = None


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
