"""The options that concern the devices and the other machines of a run."""

from __future__ import annotations

import os
from dataclasses import dataclass
from typing import Annotated

import typer

from coterie.errors import JobError
from coterie.machine.compute import devices
from coterie.machine.limits.resources import DEVICE_VARIABLE

Device = Annotated[
    str,
    typer.Option(
        metavar="DEVICE",
        help="The device to compute on, such as `cpu`, `mps` or `cuda:0`. Defaults to a GPU if "
        "there is one.",
    ),
]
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

    invite: Annotated[
        bool | None,
        typer.Option(
            "--invite/--no-invite",
            help="Listen on the network, and print a short code with which another machine joins. "
            "A resumed run invites again by default.",
            show_default=False,
        ),
    ] = None
    listen: Annotated[
        str,
        typer.Option(
            metavar="HOST:PORT",
            help="Let other machines join at this address, with a key or an invitation. For `up` "
            "and `--invite`, it defaults to this machine's address and a free port.",
        ),
    ] = ""
    share_data: Annotated[
        bool | None,
        typer.Option(
            "--share-data/--no-share-data",
            help="Send samples to agents that lack the data. This is the default with `--invite` "
            "and in a pool.",
            show_default=False,
        ),
    ] = None
    keep_samples: Annotated[
        bool,
        typer.Option(
            "--keep-samples",
            help="Let machines keep the samples that they receive, for later runs on the same "
            "data. By default, the samples disappear with the run.",
        ),
    ] = False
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


def use_device(name: str) -> None:
    """Apply `--device` to this process and its children, before any of them starts a driver."""
    if not name:
        return
    os.environ.pop(DEVICE_VARIABLE, None)
    if name == "cpu":  # Scripts that choose their own device must not find a GPU either.
        os.environ.update(dict.fromkeys((devices.CUDA_VARIABLE, devices.HIP_VARIABLE), "-1"))
    else:
        usable = zip(devices.find_devices().indices, devices.visible_gpus(), strict=False)
        gpus = {f"cuda:{index}": gpu for index, gpu in usable}
        known = sorted({"cpu", devices.find_devices().kind, *gpus})
        if name not in known:
            raise JobError(f"PyTorch offers no device {name!r} here. Use {' or '.join(known)}.")
        if name in gpus:
            os.environ.update(devices.gpu_environment([gpus[name]]))
    os.environ[DEVICE_VARIABLE] = name.partition(":")[0]
