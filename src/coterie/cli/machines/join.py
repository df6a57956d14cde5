"""The `join` command, which adds this machine to a run as an agent or as a guest."""

from __future__ import annotations

import getpass
import os
import sys
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from coterie.cli.machines.machine_options import Device, YieldAbove, use_device
from coterie.cli.option_groups import expand_options
from coterie.cli.output import DEFAULT_RUNS_FOLDER, Memory, RunsFolder, command_output
from coterie.errors import JobError, JoinError
from coterie.machine.compute.devices import visible_gpus
from coterie.machine.compute.gpu_use import YIELD_ABOVE
from coterie.machine.compute.memory_limit import limit_environment
from coterie.machine.console.terminal import outliving_terminal
from coterie.machine.host.lent_agents import follow_lender
from coterie.machine.processes.child_process import RELAUNCH_KEY_VARIABLE

if TYPE_CHECKING:
    from coterie.cluster.transport.control.keys import JoinKey
    from coterie.launch.processes.join_settings import LendSettings

KeyOption = Annotated[
    str | None,
    typer.Option(
        metavar="KEY",
        help="The key that the run printed, the path of a key file, or `-` to type the key "
        "at a prompt. Other users of this machine can see command lines.",
    ),
]


@dataclass(frozen=True)
class GuestOptions:
    """The options of `coterie join` that apply to guests."""

    root: Annotated[
        Path, typer.Option(metavar="DIR", help="The folder that contains the task's code.")
    ] = Path()
    threads: Annotated[
        int, typer.Option(metavar="N", help="The number of compute threads. 0 uses one per core.")
    ] = 0
    allow: Annotated[
        list[str] | None,
        typer.Option(
            metavar="MODULE",
            help="An installed module that the run may call in addition to its own code. Can be "
            "repeated, and `'*'` allows all modules. `hub-datasets` lets the run download datasets "
            "from the Hub, and `private-models` lets it use this machine's Hub token and its "
            "private models.",
        ),
    ] = None
    data: Annotated[
        str | None,
        typer.Option(
            metavar="FILE",
            help="Join a federation as a guest, and train on the data in this file. The data "
            "stays on this machine.",
        ),
    ] = None
    yes: Annotated[
        bool, typer.Option("--yes", help="Accept the federation's terms without being asked.")
    ] = False
    wait: Annotated[
        bool, typer.Option("--wait", help="Wait until the run is reachable, without a time limit.")
    ] = False
    edge: Annotated[
        Path | None,
        typer.Option(
            metavar="DIR",
            help="Join as an edge guest, which keeps a model for serving in this folder and "
            "continues to train while it is offline.",
        ),
    ] = None
    runs: RunsFolder = DEFAULT_RUNS_FOLDER


@dataclass(frozen=True)
class LendOptions(GuestOptions):
    """The options of `coterie join`, including those that apply only to agents."""

    accept_code: Annotated[
        bool,
        typer.Option(
            "--accept-code",
            help="Run the code that the run sends. That code can do anything that your user "
            "account can do.",
        ),
    ] = False
    device: Device = ""
    memory: Memory = None
    all_gpus: Annotated[
        bool,
        typer.Option(
            "--all-gpus", help="Join with one agent for each GPU, instead of only the first GPU."
        ),
    ] = False
    at: Annotated[
        str,
        typer.Option(
            metavar="HOST:PORT",
            help="Use the code at this address instead of searching the local network, for "
            "example through a VPN or an SSH tunnel.",
        ),
    ] = ""
    stay: Annotated[
        bool,
        typer.Option(
            "--stay",
            help="Keep working for the owner's pool and later runs. Without a code, use the "
            "stored pairings.",
        ),
    ] = False
    yield_above: YieldAbove = YIELD_ABOVE
    pause_when: Annotated[
        str,
        typer.Option(
            metavar="COMMAND",
            help="With `--stay`, run this shell command every few seconds, and pause while it "
            "succeeds.",
        ),
    ] = ""
    only: Annotated[
        list[str] | None,
        typer.Option(
            metavar="FILE",
            help="The script or module below `--root` that the run may start. Can be repeated. By "
            "default, it may start any file of the project of which it has an identical copy.",
        ),
    ] = None


@outliving_terminal()
@expand_options(LendOptions)
def join(
    endpoint: Annotated[
        str,
        typer.Argument(
            metavar="CODE|HOST:PORT",
            help="The code or the address that the run printed.",
            show_default=False,
        ),
    ] = "",
    words: Annotated[
        list[str] | None,
        typer.Argument(metavar="WORDS", help="The rest of a code that is typed with spaces."),
    ] = None,
    key: KeyOption = None,
    name: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="The name of this agent. Defaults to the host name."),
    ] = None,
    options: LendOptions = LendOptions(),
    beside: Annotated[str, typer.Option(metavar="PID@DUTY", hidden=True)] = "0@1",
) -> None:
    """Add this machine to a run, a federation or a server.

    Use the code that a command with `--invite` printed, or else the run's address and key. A guest
    of a federation passes `--data`, and keeps its model in the `--runs` folder.

        coterie join 7-maple-river
        coterie join 7-maple-river --stay
        coterie join 192.0.2.7:7000 --key join.key --root path/to/code
    """
    with command_output(as_json=False):
        from coterie.launch.processes.join_settings import LendSettings
        from coterie.launch.processes.joining_agent import (
            choose_name,
            join_as_agent,
            join_with_gpus,
        )

        follow_lender()
        settings = LendSettings(**vars(options))
        target = " ".join([endpoint, *(words or ())])
        key = os.environ.pop(RELAUNCH_KEY_VARIABLE, key)
        is_address = ":" in target or key is not None
        settings.check(target, is_address, name)
        if settings.stay:
            _stay(target, name, settings)
            return
        use_device(settings.device)
        os.environ.update(limit_environment(settings.memory))
        if not is_address:
            endpoint, key = _redeem(target, choose_name(name), settings)
        if settings.is_guest:
            from coterie.launch.processes.guest import join_as_guest

            join_as_guest(
                endpoint, lambda own_key: _read_key(key or own_key), settings, _ask_consent
            )
            return
        if settings.all_gpus and len(gpus := visible_gpus()) > 1:
            exit_code = join_with_gpus(endpoint, _read_key(key), name, settings, gpus)
        else:
            exit_code = join_as_agent(endpoint, partial(_read_key, key), name, settings, beside)
        if exit_code:
            raise typer.Exit(exit_code)


def _redeem(code: str, name: str, settings: LendSettings) -> tuple[str, str]:
    """Return the endpoint and the join key of the run that has issued a code."""
    from coterie.cli.machines.join_code import obtain_key
    from coterie.launch.processes.joining_agent import import_ahead

    redeemed = obtain_key(code, settings.at, name, settings.wait, partial(import_ahead, settings))
    if redeemed.is_guest and not settings.is_guest:
        raise JobError("This code invites a guest of a federation. Use it again with --data FILE.")
    if settings.is_guest and not redeemed.is_guest:
        raise JobError("This run is not a federation. Use the code again without --data or --edge.")
    return redeemed.endpoint, redeemed.key


def _stay(code: str, name: str | None, settings: LendSettings) -> None:
    from coterie.cli.machines.join_code import pair, stay
    from coterie.launch.processes.joining_agent import choose_name

    agent_name = choose_name(name)
    arguments = settings.agent_arguments()
    if code:
        arguments = [f"--name={name}"] * bool(name) + arguments
        rules = {"yield_above": settings.yield_above, "pause_when": settings.pause_when}
        pair(code, settings.at, agent_name, settings.wait, arguments, **rules)
    elif name or arguments or settings.at or settings.has_stay_options:
        raise JobError(
            "Without a code, --stay uses the options that are stored with each pairing. Remove "
            "the other options, or change them by passing the owner's code as well."
        )
    stay()


def stand_by(
    job: Annotated[Path, typer.Argument(metavar="JOB.yaml")],
    endpoint: Annotated[str, typer.Argument(metavar="HOST:PORT")],
    key: Annotated[Path, typer.Option()],
    root: Annotated[Path, typer.Option()] = Path(),
    threads: Annotated[int, typer.Option()] = 0,
    beside: Annotated[int, typer.Option()] = 0,
) -> None:
    """Build the task and wait as a spare agent that can replace a failed one."""
    with command_output(as_json=False):
        from coterie.launch.processes.joining_agent import wait_as_spare

        raise typer.Exit(wait_as_spare(job, endpoint, key, root, threads, beside))


def _read_key(text_or_path: str | None) -> Path | JoinKey:
    """Interpret `--key` as the key itself, as a path, or as `-` for standard input."""
    from coterie.cluster.transport.control.keys import JoinKey

    if not text_or_path:
        raise JobError("A key is needed to join. Add --key with the key that the run printed.")
    if text_or_path == "-":
        return JoinKey.parse(getpass.getpass("join key: ") if sys.stdin.isatty() else input())
    return (
        JoinKey.parse(text_or_path) if text_or_path.startswith("coterie:") else Path(text_or_path)
    )


def _ask_consent() -> None:
    if not sys.stdin.isatty():
        raise JoinError(
            "There is no terminal on which to ask for your consent. Add --yes to accept the terms."
        )
    if not typer.confirm("Do you agree?"):
        print("Nothing was sent.")
        raise typer.Exit(1)
