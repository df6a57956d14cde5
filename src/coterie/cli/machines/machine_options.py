"""The options that concern the other machines of a run."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

import typer

Invite = Annotated[
    bool,
    typer.Option(
        "--invite",
        help="Listen on the network, and print a short code with which another machine joins.",
    ),
]
YieldAbove = Annotated[
    float,
    typer.Option(
        metavar="SHARE",
        help="Stop lending one of this machine's NVIDIA GPUs while other programs use more than "
        "this share of its memory. 1 turns the check off.",
    ),
]


@dataclass(frozen=True)
class MachineOptions:
    """The options for other machines, which all commands that train with agents have."""

    invite: Invite = False
    share_data: Annotated[
        bool | None,
        typer.Option(
            "--share-data/--no-share-data",
            help="Send samples to agents that lack the data. This is the default with `--invite`.",
            show_default=False,
        ),
    ] = None
    backup_on: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="Keep a copy of the newest checkpoint on the machine that joins with this name.",
        ),
    ] = None
    no_encrypt: Annotated[
        bool,
        typer.Option(
            "--no-encrypt",
            help="Do not encrypt the traffic between agents. Use this only on a trusted network.",
        ),
    ] = False
