"""Starts the invitations of a command with `--invite`, and shows their codes."""

from __future__ import annotations

import math
import shlex
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from coterie.cluster.transport.control.admission import GUEST_KEY_FILE, RUN_KEY_FILE
from coterie.cluster.transport.control.key_files import guest_key_file
from coterie.cluster.transport.control.keys import JoinKey
from coterie.cluster.transport.control.port_reservation import PortReservation
from coterie.cluster.transport.pairing.inviter import InvitationState, Inviter
from coterie.cluster.transport.pairing.server import PairingServer
from coterie.errors import JobError, JoinError
from coterie.launch.display.output import WriteOutput
from coterie.launch.display.screens import SCREEN_HEADER
from coterie.machine.network.interfaces import reachable_endpoint
from coterie.runs.log.event_text import EventCallback

if TYPE_CHECKING:
    from coterie.config.job import Job

SHOW_TIMEOUT_S = 5.0
INVITED_FILE = "invited"  # the public keys of the guests who have received their keys


@dataclass(frozen=True)
class CodePrinter:
    """Prints each new code as the command to run on the other machine."""

    write_output: WriteOutput
    endpoint: str
    ships_code: bool
    key_instructions: Callable[[], list[str]]  # how to join once codes are no longer accepted
    set_header: Callable[[str], object] = lambda text: None

    def tell(self, text: str) -> None:
        self.write_output(None, [text])

    def show(self, state: InvitationState, is_advertised: bool) -> None:
        if state.code is None:
            locked = "Too many attempts have failed, so this run no longer accepts codes."
            self.set_header(locked if state.is_locked else "")
            if state.is_locked:
                self.write_output(None, [locked, *self.key_instructions()])
            return
        at = f" --at {shlex.quote(self.endpoint)}"
        command = f"coterie join {state.code}" + ("" if is_advertised else at)
        command += " --data my_data.yaml" if state.guest else " --accept-code" * self.ships_code
        who = f"the guest {state.guest}" if state.guest else "a machine"
        limits = f"The code works once, within {math.ceil(round(state.remaining_s) / 60)} min."
        advice = f" If the run is not found, add{at}" if is_advertised else ""
        lines = [f"To add {who}, run this there:", f"  {command}", limits + advice]
        self.write_output(None, ["\n".join(lines)])  # The screen prints from another thread.
        self.set_header(f"To add {who}: {command}")


class EarlyInvitation:
    """Shows a code before the run exists. Machines that use it wait until `admit` is called."""

    def __init__(self, server: PairingServer, printer: CodePrinter, workload: str) -> None:
        self.server = server
        self._header = ""
        self._printer = replace(printer, set_header=self._keep_header)
        self._inviter = Inviter(None, printer.tell, is_starting=True, workload=workload)
        self._is_shown = threading.Event()
        server.start(self._inviter, printer.endpoint, self._show)
        self._is_shown.wait(SHOW_TIMEOUT_S)  # The command's imports would delay the thread.

    def admit(self, inviter: Inviter, printer: CodePrinter) -> bool:
        """Give out the run's key for the shown code, or return False if its command is wrong."""
        shown = self._printer
        is_same = (shown.endpoint, shown.ships_code) == (printer.endpoint, printer.ships_code)
        if not is_same or inviter.key is None or math.isfinite(inviter.until_s):
            printer.tell("The job's settings need a new code, which replaces the one above.")
            return False
        self._printer = printer
        printer.set_header(self._header)
        self._inviter.admit(inviter.key)
        return True

    def _keep_header(self, text: str) -> None:
        self._header = text

    def _show(self, state: InvitationState, is_advertised: bool) -> None:
        self._printer.show(state, is_advertised)
        self._is_shown.set()


_early: ContextVar[EarlyInvitation | None] = ContextVar("early_invitation", default=None)


@contextmanager
def inviting_early(
    listen: str, ships_code: bool, write_output: WriteOutput, workload: str = ""
) -> Iterator[None]:
    """Show a code at once, unless an enclosing block has. `inviting` later takes it over."""
    with ExitStack() as stack:
        if _early.get() is None:
            server = stack.enter_context(closing(PairingServer()))
            with suppress(JobError):  # The run reports a taken port, unless it has a better cause.
                port = stack.enter_context(closing(PortReservation(listen)))
                printer = CodePrinter(
                    write_output, reachable_endpoint(port.endpoint), ships_code, list
                )
                stack.callback(_early.reset, _early.set(EarlyInvitation(server, printer, workload)))
        yield


@contextmanager
def inviting(
    job: Job,
    on_screen: EventCallback,
    write_output: WriteOutput,
    key_instructions: Callable[[dict[str, Any], Job], list[str]],
) -> Iterator[EventCallback]:
    """Yield a callback that shows a run's events, and that invites once the run listens."""
    from coterie.cluster.offers.offer import offer_lines

    inviter: Inviter | None = None
    early = _early.get()

    def set_header(text: str) -> None:
        on_screen({"kind": SCREEN_HEADER, "text": text})

    def show(event: dict[str, Any]) -> None:
        nonlocal inviter
        on_screen(event)
        if event["kind"] == "run" and inviter is None:
            at = reachable_endpoint(event["endpoint"])
            printer = CodePrinter(
                write_output, at, job.agents.ship, lambda: key_instructions(event, job), set_header
            )
            with suppress(JoinError):  # The run has already ended, and has removed its keys.
                inviter = _make_inviter(job, Path(event["folder"]), printer.tell)
                sharing = _describe_sharing(job, is_split=event.get("is_split", False))
                write_output(None, offer_lines(event.get("offers", ())) + sharing)
                if not (early and early.admit(inviter, printer)):
                    server.start(inviter, at, printer.show)
        elif event["kind"] == "agent" and inviter is not None:
            inviter.skip_guest(event["member"])

    with closing(early.server if early else PairingServer()) as server:
        yield show


def _describe_sharing(job: Job, is_split: bool) -> list[str]:
    if job.federation is not None:
        from coterie.config.user_code import read_sources
        from coterie.federation.terms import Terms

        files = ", ".join(read_sources(Terms.of(job).job_at(job.root)))
        return [f"Each guest needs its own code, and a copy of {files}."] if files else []
    if is_split:  # Such a run refuses --no-share-data.
        return []
    if job.share_data:
        return ["To keep the samples on this machine, pass --no-share-data."]
    return ["Each machine needs its own copy of the data, because `share_data` is off."]


def _make_inviter(job: Job, run_folder: Path, tell: Callable[[str], object]) -> Inviter:
    if job.federation is not None:
        return _guest_inviter(job, run_folder, tell)
    if (minutes := job.agents.key_minutes) is None:
        return Inviter(JoinKey.read(run_folder / RUN_KEY_FILE), tell)
    until_s = time.monotonic() + 60 * minutes
    return Inviter(JoinKey.read(run_folder / GUEST_KEY_FILE), tell, until_s=until_s)


def _guest_inviter(job: Job, run_folder: Path, tell: Callable[[str], object]) -> Inviter:
    """Invite each guest once, even across a resume, because a key is a guest's identity."""
    assert job.federation is not None
    folder = job.given_keys or run_folder
    path = run_folder / INVITED_FILE
    keys = {name: JoinKey.read(folder / guest_key_file(name)) for name in job.federation.names}
    invited = set(path.read_bytes().split() if path.exists() else ())
    waiting = {name: key for name, key in keys.items() if key.agent_public not in invited}

    def tell_if_complete() -> None:
        if not waiting:
            tell(f"Every guest has a key. To replace a lost key, copy its file from {folder}.")

    def record(name: str) -> None:
        with suppress(OSError), path.open("ab") as file:  # A full disk must not stop the run.
            file.write(keys[name].agent_public + b"\n")
        tell_if_complete()

    tell_if_complete()
    return Inviter(None, tell, waiting, record)
