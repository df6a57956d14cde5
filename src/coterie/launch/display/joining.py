"""Tells the user how other machines can join a run, a server or a batch job."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coterie.errors import CoterieError
from coterie.launch.display.output import WriteOutput, write_lines
from coterie.launch.display.screens import SCREEN_HEADER, showing_run
from coterie.machine.host.identity import config_folder
from coterie.machine.network.addresses import LOOPBACK_HOSTS, host_of
from coterie.machine.network.interfaces import reachable_endpoint
from coterie.runs.folder.find_run import JOB_NAME_VARIABLE
from coterie.runs.log.event_text import Event, EventCallback, join_some

if TYPE_CHECKING:
    from coterie.config.job import Job

# With these keys, only the complete job shows how machines join.
JOINING_KEYS = ("listen", "engine", "federation", "agents=", "agents.ship", "agents.key_minutes")


def inviting_before_job(
    listen: str, overrides: Sequence[str], write_output: WriteOutput, workload: str = ""
) -> AbstractContextManager[None]:
    """Show the code of a built-in task before its data and model are read."""
    from coterie.launch.display.invite_codes import inviting_early

    if any(each.replace(" ", "").startswith(JOINING_KEYS) for each in overrides):
        return nullcontext()
    return inviting_early(listen or "*:0", False, write_output, workload)


def inviting_before_run(job: Job, write_output: WriteOutput) -> AbstractContextManager[None]:
    """Show the code of a job before its run is checked and started."""
    from coterie.launch.display.invite_codes import inviting_early
    from coterie.launch.start.early_imports import workload_of

    if job.federation or job.agents.key_minutes is not None:
        return nullcontext()
    return inviting_early(job.listen, job.agents.ship, write_output, workload_of(job)[0])


def showing_how_to_join(
    job: Job, invites: bool, on_screen: EventCallback, write_output: WriteOutput
) -> AbstractContextManager[EventCallback]:
    """Add invitation codes, or else the address and key, to the events on the screen."""
    instructions = _guest_instructions if job.federation else _join_instructions
    if invites:
        from coterie.launch.display.invite_codes import inviting

        return inviting(job, on_screen, write_output, instructions)

    def show(event: dict[str, Any]) -> None:
        if event["kind"] == "run" and (job.agents.remote or job.federation):
            from coterie.cluster.offers.offer import offer_lines

            write_output(None, offer_lines(event.get("offers", ())) + instructions(event, job))
        on_screen(event)

    return nullcontext(show)


def python_screen(
    show: EventCallback | None, has_dashboard: bool = False
) -> AbstractContextManager[EventCallback]:
    """Return the screen for the run of a Python function, or else the caller's `show`."""
    if show is not None:
        return nullcontext(show)
    return showing_run(write_lines, has_dashboard, as_json=False)


@contextmanager
def showing_in_python(
    job: Job, invite: bool | None, show: EventCallback | None, has_dashboard: bool = False
) -> Iterator[EventCallback]:
    """Yield the callback for the run of a Python function, and print how machines can join."""
    if show is None and invite is None:
        mention_idle_machines(job, "pass invite=True", write_lines)
    with python_screen(show, has_dashboard) as on_screen:
        if not (job.agents.remote or job.federation):
            yield on_screen  # Training in this process recognises Keras callbacks by their class.
            return
        if show is not None:
            on_screen = partial(_pass_on, show)
        invites = bool(invite or job.agents.invited)
        with showing_how_to_join(job, invites, on_screen, write_lines) as on_event:
            yield on_event


def _pass_on(show: EventCallback, event: dict[str, Any]) -> None:
    if event["kind"] != SCREEN_HEADER:
        show(event)


def mention_idle_machines(job: Job, remedy: str, write_output: WriteOutput) -> None:
    """Name the paired machines that could work for a run that uses no other machine."""
    has_others = job.agents.remote or job.federation or job.engine.kind != "local"
    if has_others or JOB_NAME_VARIABLE in os.environ or not _has_pairings():
        return
    from coterie.cluster.transport.pairing.store import PairingStore

    if names := sorted({each.peer.name for each in PairingStore().idle_agents()}):
        noun = "machine" if len(names) == 1 else "machines"
        text = f"To train on your paired {noun} {join_some(names, ', ')} too, {remedy}."
        write_output(None, [text])


def _has_pairings() -> bool:
    """Look for pairings without importing their store, which would delay every run."""
    with suppress(OSError, RuntimeError):  # The user may have no home.
        return any(config_folder().glob("*.pairing"))
    return False


def key_instructions(endpoint: str, key: str, ships_code: bool, listen_option: str) -> list[str]:
    """Return the lines that say how to join a run, a server or a batch job with its key.

    Args:
        endpoint: The address on which it listens.
        key: The key's text, or the path of its file.
        ships_code: Whether it sends code, which the joining machine must accept.
        listen_option: The name of the option that changes the address.
    """
    words = ["coterie", "join", reachable_endpoint(endpoint), "--key", key]
    if ships_code:
        words.append("--accept-code")
    who = _who_can_join(endpoint, "agents", "Other machines", listen_option)
    return [
        f"{who} can join at any time with:",
        f"  {shlex.join(words)}",
        "Keep the key secret. Anyone who has it can join.",
    ]


def _who_can_join(endpoint: str, role: str, everyone: str, listen_option: str) -> str:
    if host_of(endpoint) in LOOPBACK_HOSTS:
        return f"Only {role} on this machine (others need a network address in `{listen_option}`)"
    return everyone


def _join_instructions(event: Event, job: Job) -> list[str]:
    from coterie.cluster.transport.control.admission import GUEST_KEY_FILE, RUN_KEY_FILE
    from coterie.cluster.transport.control.keys import JoinKey

    folder = Path(event["folder"])
    minutes = job.agents.key_minutes
    key_file = folder / (RUN_KEY_FILE if minutes is None else GUEST_KEY_FILE)
    try:
        key = JoinKey.read(key_file).text()
    except CoterieError:  # the run has ended already
        key = key_file.name
    if job.given_keys and minutes is None:  # Keep long-lived keys out of collected logs.
        key = str(job.given_keys / RUN_KEY_FILE)
    lines = key_instructions(event["endpoint"], key, job.agents.ship, "listen")
    if minutes is not None:
        lines[-1] += f" It is valid for {minutes:g} min."
    return lines


def _guest_instructions(event: Event, job: Job) -> list[str]:
    from coterie.cluster.transport.control.key_files import guest_key_file
    from coterie.config.user_code import read_sources
    from coterie.federation.terms import Terms

    assert job.federation is not None
    address = shlex.quote(reachable_endpoint(event["endpoint"]))
    folder = job.given_keys or Path(event["folder"])
    files = read_sources(Terms.of(job).job_at(job.root))
    data = "chats.jsonl" if job.task and job.task.kind == "language_model" else "my_data.yaml"
    key = shlex.quote(str(folder / guest_key_file(job.federation.names[0])))
    who = _who_can_join(event["endpoint"], "guests", "Guests", "listen")
    return [
        f"Give each guest its own secret key, {folder / guest_key_file('NAME')}"
        + (f", and {', '.join(files)}." if files else "."),
        f"{who} can join at any time, for example with:",
        f"  coterie join {address} --key {key} --data {data}",
    ]
