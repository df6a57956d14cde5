"""Prints the command by which other machines join a run."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coterie.cli.output import WriteOutput
from coterie.errors import CoterieError
from coterie.machine.local_address import LOOPBACK_HOSTS
from coterie.runs.event_text import Event, EventCallback

if TYPE_CHECKING:
    from coterie.config.job import Job


def with_join_instructions(
    job: Job, show: EventCallback, write_output: WriteOutput
) -> EventCallback:
    """Show a run's events and, if it takes remote agents, how they join."""

    def show_instructions(event: dict[str, Any]) -> None:
        if event["kind"] == "run":
            write_output(None, _join_instructions(event, job))
        show(event)

    return show_instructions if job.agents.remote else show


def _join_instructions(event: Event, job: Job) -> list[str]:
    from coterie.transport.control.admission import GUEST_KEY_FILE, RUN_KEY_FILE
    from coterie.transport.control.keys import JoinKey

    folder, minutes = Path(event["folder"]), job.agents.key_minutes
    key_file = folder / (RUN_KEY_FILE if minutes is None else GUEST_KEY_FILE)
    code_option = " --accept-code" if job.agents.ship else ""
    try:
        key_text = shlex.quote(JoinKey.read(key_file).text())
    except CoterieError:  # the run has ended already
        key_text = key_file.name
    if job.given_keys and minutes is None:  # they outlive the run, and logs are collected
        key_text = shlex.quote(str(job.given_keys / RUN_KEY_FILE))
    is_loopback = event["endpoint"].rpartition(":")[0] in LOOPBACK_HOSTS
    who_can_join = (
        "Only agents on this machine (set listen for others)" if is_loopback else "Other machines"
    )
    time_limit = "" if minutes is None else f" It is valid for {minutes:g} min."
    return [
        f"{who_can_join} can join at any time with:",
        f"  coterie join {event['endpoint']} --key {key_text}{code_option}",
        f"Keep the key secret: it is all that an agent needs to join.{time_limit}",
    ]
