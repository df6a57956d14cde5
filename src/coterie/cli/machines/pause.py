"""The `pause` command, with which the owner of a lent machine takes it back."""

from __future__ import annotations

import math
import re
import time
from typing import Annotated

import typer

from coterie.cli.output import AsJson, command_output
from coterie.errors import JobError
from coterie.machine.host.lent_agents import OWNER_DEADLINE_S, stop_lent_agents
from coterie.machine.host.pause import describe_pause, lending_folder, set_pause

UNIT_S = {"s": 1, "m": 60, "h": 3600, "d": 86_400}
_PART = r"([0-9]{1,4}(?:\.[0-9]+)?) ?(s|min|m|h|d) ?"


def pause(
    duration: Annotated[
        str | None,
        typer.Option(
            "--for",
            metavar="TIME",
            help="End the pause after this time, such as `45m`, `2h` or `1d`. By default it lasts "
            "until `--end`, even across a reboot.",
        ),
    ] = None,
    end: Annotated[bool, typer.Option("--end", help="End the pause now.")] = False,
    as_json: AsJson = False,
) -> None:
    """Take this machine back from pools and from the runs of `join --stay`.

    Its agents have a few seconds to save, and the command returns when their memory is free. The
    pool does not have to be reachable.

        coterie pause --for 2h
        coterie pause --end
    """
    with command_output(as_json) as write_output:
        from coterie.pool.queue import Queue

        if end and duration is not None:
            raise JobError("--end cannot be combined with --for. Remove one of them.")
        if not end and Queue().is_on_ray():
            raise JobError(
                "The pool here runs its jobs on Ray, whose agents cannot be paused. Cancel the "
                "jobs with coterie cancel, or take a node out of the cluster with ray stop."
            )
        until_s = math.inf if duration is None else time.time() + parse_duration_s(duration)
        was_paused = bool(describe_pause())
        try:
            set_pause(0.0 if end else until_s)
        except OSError as error:
            raise JobError(
                f"Cannot write to {lending_folder()}: {error.strerror}. Make the folder writable, "
                "or stop the command that lends this machine."
            ) from None
        if end:
            line = "The pause has ended." if was_paused else "This machine was not paused."
            write_output({"paused": False, "until": None, "agents": []}, [line])
            return
        state = describe_pause() or "paused"
        stopped = stop_lent_agents()
        lines = [_describe_stop(title, was_killed) for title, was_killed in stopped]
        lines = lines or ["No agent of a pool or of `join --stay` was running."]
        state = "paused" if duration is None else state
        lines.append(f"This machine is {state}. To lend it again, run: coterie pause --end")
        agents = [{"work": title, "killed": was_killed} for title, was_killed in stopped]
        until = None if duration is None else until_s
        write_output({"paused": True, "until": until, "agents": agents}, lines)


def _describe_stop(title: str, was_killed: bool) -> str:
    if not was_killed:
        return f"The agent that joined {title} has left, and its memory is free."
    return (
        f"The agent that joined {title} was killed after {OWNER_DEADLINE_S:.0f} s, and its memory "
        "is free. The run may repeat some steps."
    )


def parse_duration_s(text: str, option: str = "--for") -> float:
    """Return a duration in seconds, or raise JobError if it is invalid.

    >>> parse_duration_s("2h"), parse_duration_s("1h30m"), parse_duration_s("0.5 min")
    (7200.0, 5400.0, 30.0)
    """
    parts = re.findall(_PART, text) if re.fullmatch(f"(?:{_PART})+", text) else []
    if duration_s := sum(float(number) * UNIT_S[unit[0]] for number, unit in parts):
        return duration_s
    raise JobError(f"{text!r:.40} is not a valid time for {option}. Write it like 45m, 2h or 1d.")
