"""The side of a job's process, which admits machines to the workspace and awaits their files."""

from __future__ import annotations

import hmac
import shutil
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from coterie.runs.folder.written_files import key_of
from coterie.transport.fetch.broker import FetchBroker
from coterie.transport.fetch.endpoint import FetchError
from coterie.workspaces import messages
from coterie.workspaces.home import HomeWorkspace
from coterie.workspaces.intake import Intake
from coterie.workspaces.messages import Application, Offer, Status
from coterie.workspaces.offer import WorkspaceOffer
from coterie.workspaces.tree import Tree, scan, stamp_at

POLL_S = 0.05
SILENCE_S = 10.0  # after which another machine may take over
RETURN_S = 600.0  # for which a job waits for the machine that has its results


@dataclass
class Visitor:
    """A machine that has been admitted to run the job."""

    name: str
    is_own: bool
    missing: set[str]  # the keys of the project's files that it has not received
    status: Status
    known: Tree  # the workspace at home, as far as this machine has seen it
    heard_s: float = field(default_factory=time.monotonic)
    writes_since_s: float = 0.0
    unsent: dict[str, str] = field(default_factory=dict)  # with their stamps at home
    is_dismissed: bool = False

    def is_present(self, silence_s: float = SILENCE_S) -> bool:
        return self.status.phase != "left" and time.monotonic() < self.heard_s + silence_s


@dataclass
class WorkspaceHost:
    """Responds to machines in the threads of a broker."""

    home: HomeWorkspace
    offer: WorkspaceOffer
    own_token: str
    can_continue: Callable[[], bool]  # whether a new start would use the files of an earlier one
    on_status: Callable[[str, Status], object]
    visitors: dict[str, Visitor] = field(default_factory=dict)
    lock: threading.Lock = field(default_factory=threading.Lock)  # for changes of the workspace
    is_closed: bool = False

    def serve(self, broker: FetchBroker) -> None:
        self._intake = Intake(self.home)
        broker.provide(messages.TERMS, lambda agent, body: self.offer.terms().encode())
        broker.provide(messages.ENTER, self._on_application)
        broker.provide(messages.BLOCKS, self.offer.blocks.respond)
        broker.provide(messages.STATUS, self._on_status)
        broker.provide(messages.OFFERS, self._on_offer)
        broker.provide(messages.UPLOADS, self._intake.store_block)

    def present(self) -> list[Visitor]:
        return [each for each in [*self.visitors.values()] if each.is_present()]

    def last_writers(self) -> list[Visitor]:
        """Return the machines that have written the job's files, unless another one took over."""
        writers = [each for each in [*self.visitors.values()] if each.writes_since_s]
        takeover_s = max((each.writes_since_s for each in writers), default=0.0)
        newest_s = max((each.heard_s for each in writers), default=0.0)
        return [each for each in writers if each.heard_s >= max(takeover_s, newest_s - SILENCE_S)]

    def dismiss(self) -> None:
        """Tell all machines to stop the job's processes, and to kill those that do not exit."""
        self.is_closed = True
        for each in [*self.visitors.values()]:
            each.is_dismissed = True

    def finish(self, has_succeeded: bool) -> str:
        """Wait for the machines' last files, and return why some cannot be sent, if so."""
        self.is_closed = True
        plan, state = self.home.plan, self.home.state
        is_final = has_succeeded and plan.is_script
        if is_final:
            self._await_reports()
        writers = self.last_writers() if is_final else []
        for each in [*self.visitors.values()]:
            each.is_dismissed |= each not in writers  # A writer's exit handlers may still save.
        while self.present() or any(w.is_present(RETURN_S) and not w.is_dismissed for w in writers):
            time.sleep(POLL_S)
        time.sleep(POLL_S)  # The last response is still on its way.
        if plan.kind == "built-in":
            return ""
        with self.lock:
            for each in self.visitors.values():
                state.unsent |= each.unsent
                if each.writes_since_s and each.missing and plan.is_script:
                    state.unseen += [n for n in self.home.changes() if key_of(n) in each.missing]
            if writers or not is_final:  # Otherwise, an earlier process has seen the end.
                state.writer = next((w.name for w in writers if not _has_sent_all(w)), "")
            self.home.save()
            shutil.rmtree(self._intake.folder, ignore_errors=True)
        return " ".join(filter(None, (each.status.problem for each in writers)))

    def _await_reports(self) -> None:
        """Wait until each machine has said that it still works, has left, or is silent."""
        now_s = time.monotonic()
        while any(v.heard_s < now_s or v.status.phase == "leaving" for v in self.present()):
            time.sleep(POLL_S)

    def _on_application(self, agent: str, body: bytes) -> bytes:
        machine = Application.decode(body)
        self.visitors.pop(machine.visit, None)
        is_own = hmac.compare_digest(machine.own_token.encode(), self.own_token.encode())
        plan = self.home.plan
        if plan.is_script:
            self._await_reports()
        with self.lock:
            if self.is_closed or (plan.kind == "command" and self.present()):
                raise FetchError("The job takes no further machine.")
            if is_first := plan.is_script and not (self.present() or self.can_continue()):
                self.visitors.clear()
                if self.home.changes():
                    self.home.create()
            admission = self.offer.for_home() if is_own else self.offer.for_other(machine)
            if not admission.refusal:
                status = Status(visit=machine.visit)
                self.visitors[machine.visit] = Visitor(
                    agent,
                    is_own,
                    {*admission.missing},
                    status,
                    {} if is_own else scan(self.home.path),
                )
                if plan.is_script and not is_own:
                    self.home.state.writer = agent
                    self.home.save()
        return admission.model_copy(update={"is_first": is_first}).encode()

    def _on_status(self, agent: str, body: bytes) -> bytes:
        status = Status.decode(body)
        if (visitor := self.visitors.get(status.visit)) is None:
            return messages.DISMISSED
        visitor.heard_s = time.monotonic()
        if status.is_writer and not visitor.writes_since_s:
            visitor.writes_since_s = visitor.heard_s
        if status.number > visitor.status.number:
            visitor.unsent = {name: stamp_at(self.home.path / name) for name in status.unsent}
            self.on_status(visitor.name, status)
            visitor.status = status
        return messages.DISMISSED if visitor.is_dismissed else b""

    def _on_offer(self, agent: str, body: bytes) -> bytes:
        offer = Offer.decode(body)
        with self.lock:
            if offer.visit not in self.visitors or self.home.plan.kind == "built-in":
                raise FetchError("The job has started again on another machine.")
            known = self.visitors[offer.visit].known
            return " ".join(self._intake.take(offer.entries, known)).encode()


def _has_sent_all(visitor: Visitor) -> bool:
    return visitor.is_own or (visitor.status.phase == "left" and not visitor.status.problem)
