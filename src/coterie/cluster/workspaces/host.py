"""Admits machines to a job's workspace, and waits for their files."""

from __future__ import annotations

import hmac
import os
import re
import shutil
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from coterie.cluster.transport.fetch.broker import FetchBroker
from coterie.cluster.transport.fetch.endpoint import FetchError
from coterie.cluster.workspaces import messages
from coterie.cluster.workspaces.foreign_names import decode_status
from coterie.cluster.workspaces.home import HomeWorkspace, Outside
from coterie.cluster.workspaces.intake import Intake
from coterie.cluster.workspaces.lacks import Lacks, nearest_unlinked_files, unlinked_files
from coterie.cluster.workspaces.messages import Application, Findings, Status, WorkspaceChanges
from coterie.cluster.workspaces.offer import WorkspaceOffer
from coterie.cluster.workspaces.tree import Tree, item_at, scan, stamp_at
from coterie.cluster.workspaces.verdict import OF_INPUTS, Circumstances, Verdict, decide
from coterie.runs.folder.written_files import key_of, timestamp_ns

POLL_S = 0.05
SILENCE_S = 10.0  # after which another machine may take over
RETURN_S = 600.0  # for which a job waits for the machine that has its results
EXIT_CANNOT_EXECUTE = (126, 127)  # of a shell


@dataclass
class Visitor:
    """A machine that has been admitted to run the job."""

    name: str
    is_own: bool
    missing: set[str]  # the keys of the project's files that it has not received
    status: Status
    known: Tree  # the workspace at home, as far as this machine has seen it
    lacks: Lacks | None = None  # on another machine
    heard_s: float = field(default_factory=time.monotonic)
    writes_since_s: float = 0.0
    unsent: dict[str, str] = field(default_factory=dict)  # with their stamps at home
    is_dismissed: bool = False
    lacked: set[str] = field(default_factory=set)  # the files that it has looked for in vain

    def is_present(self, silence_s: float = SILENCE_S) -> bool:
        return self.status.phase != "left" and time.monotonic() < self.heard_s + silence_s


@dataclass
class WorkspaceHost:
    """Handles the requests of the machines that run a job, in the threads of a fetch broker."""

    home: HomeWorkspace
    offer: WorkspaceOffer
    own_token: str
    can_continue: Callable[[], bool]  # whether a new start would use the files of an earlier one
    on_status: Callable[[str, Status], object]
    circumstances: Circumstances
    has_trained: Callable[[str], bool] = lambda machine: True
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

    def may_have_lacked(self, visitor: Visitor) -> bool:
        """Return whether a job that has failed on another machine might succeed at home."""
        if visitor.lacks is None:
            return False
        if visitor.missing or visitor.status.exit_code in EXIT_CANNOT_EXECUTE:
            return True
        differences = self.home.state.differences
        is_noted = any(
            visitor.name in differences.get(kind, ()) for kind in (*OF_INPUTS, "version")
        )
        return is_noted or visitor.lacks.has_missed_software()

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
                names = each.status.unfinished
                state.unfinished |= {name: stamp_at(self.home.path / name) for name in names}
                if each.writes_since_s and each.missing and plan.is_script:
                    self._record_unseen(each)
            if writers and not max(writers, key=lambda each: each.writes_since_s).is_own:
                state.at_home_since_ns = 0  # What it wrote here may be older than its last version.
            if writers or not is_final:  # Otherwise, an earlier process has seen the end.
                state.writer = next((w.name for w in writers if not _has_sent_all(w)), "")
            self.home.save()
            shutil.rmtree(self._intake.folder, ignore_errors=True)
        return " ".join(filter(None, (each.status.problem for each in writers)))

    def _record_unseen(self, visitor: Visitor) -> None:
        """Record the files that a machine has changed without having their earlier content."""
        home, findings = self.home, visitor.status.findings
        replaced = {*findings.replaced} - visitor.lacked
        changes = {n: i for n, i in home.changes().items() if not (i and i.kind == "folder")}
        unseen = [n for n in changes if key_of(n) in visitor.missing and n not in replaced]
        home.state.unseen += unseen

    def _judge_inputs(self, visitor: Visitor, status: Status) -> None:
        """End a machine's work as soon as it would have to be repeated at home."""
        home = self.home
        if status.was_guarded:  # Its agent has ended before it could act on what it missed.
            self._keep_at_home(self._verdict_on(visitor))
            for kind in ("lacked", "variable"):
                home.forget(kind, visitor.name)
        verdict = self._verdict_on(visitor)
        if verdict.outcome == "done" or not self.circumstances.may_go_home:
            return
        self._keep_at_home(verdict)
        if home.plan.kind == "command":
            is_lost = status.phase == "working"
        else:
            visitor.is_dismissed |= not self.is_closed
            if status.phase != "left":
                return
            has_worked = bool(visitor.writes_since_s) or self.has_trained(visitor.name)
            if not has_worked:
                for kind in OF_INPUTS:
                    home.forget(kind, visitor.name)
            is_lost = has_worked and not self.is_closed
        if is_lost and verdict.outcome == "repeat":
            with self.lock:
                home.state.is_void = True
                home.save()
            self.dismiss()

    def _verdict_on(self, visitor: Visitor) -> Verdict:
        differences = {
            kind: {visitor.name: names}
            for kind in OF_INPUTS
            if (names := self.home.state.differences.get(kind, {}).get(visitor.name))
        }
        return decide(differences, self.circumstances)

    def _keep_at_home(self, verdict: Verdict) -> None:
        self.home.state.obstacle = self.home.state.obstacle or verdict.text

    def _take_findings(self, visitor: Visitor, findings: Findings) -> None:
        """Note what the job has missed on a machine, or has left behind there."""
        home, plan, machine = self.home, self.home.plan, visitor.name
        home.state.appended += findings.appended
        home.state.updated += findings.updated
        home.state.removed_links += findings.removed_links
        home.note_words("stray", findings.strays, machine)
        if (lacks := visitor.lacks) is None:
            for path in findings.live_code if visitor.is_own else ():
                if (item := item_at(os.path.expanduser(path))) and item.mtime_ns > plan.frozen_ns:
                    home.note_words("newer", [path])
            if os.name == "nt":
                home.note("unlinked", unlinked_files(home, findings))
                if findings.has_hidden_writes:
                    home.note("unlinked_unobserved", nearest_unlinked_files(home))
            return
        lacks.absent_paths.update(findings.absent_outside)
        lacks.missing_modules.update(findings.missing_modules)
        home.state.hard_links += findings.hard_links
        home.note_words("unobserved", [*findings.unobserved_packages, *findings.services], machine)
        if findings.has_hidden_writes:
            home.note_words("unobserved", [home.run.name], machine)
        if findings.has_interrupted_call:
            home.note_words("interrupted", [home.run.name], machine)
        if lacks.has_missed_git(findings):
            home.note("git", [f"{plan.roots[0]}/.git"], machine)
        watched = {*plan.watched_variables}.intersection(findings.variables)
        home.note_words("variable", watched, machine)
        files = lacks.files(findings)
        visitor.lacked |= files
        home.note("lacked", files, machine)
        home.note_words("lacked_outside", lacks.outside(findings), machine)
        home.note_words("uncompared", lacks.uncompared(findings), machine)
        home.note("outdated_input", findings.outdated, machine)
        home.note_words("left_outside", lacks.left_outside(findings), machine)
        for name, shown in findings.sent_outside.items():
            if found := re.fullmatch(rf"{re.escape(messages.OUTSIDE_FOLDER)}/(home|tmp)/.+", name):
                top = findings.top_folders.get(found[1], "")
                home.state.outside[name] = Outside(machine, shown, top)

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
                if self.home.changes() or self.home.state.places:
                    self.home.create()
            if is_own and not self.present():
                self.home.adopt_paths()
            if is_own:
                self.home.state.at_home_since_ns = (
                    self.home.state.at_home_since_ns or timestamp_ns()
                )
            if is_own and os.name == "nt" and plan.kind == "command" and not plan.is_python:
                self.home.note("unlinked_unobserved", nearest_unlinked_files(self.home))
            if is_own:
                admission = self.offer.for_home()
            else:
                admission = self.offer.for_other(machine, self.circumstances.may_go_home)
            if not admission.refusal:
                status = Status(visit=machine.visit)
                self.visitors[machine.visit] = Visitor(
                    agent,
                    is_own,
                    {*admission.missing},
                    status,
                    {} if is_own else scan(self.home.path),
                    None if is_own or not plan.roots else Lacks(self.home, admission),
                )
                if plan.roots and not is_own:
                    self.home.state.places |= {machine.place: agent} if machine.place else {}
                    self.home.state.writer = agent if plan.is_script else ""
                    self.home.save()
        return admission.model_copy(update={"is_first": is_first}).encode()

    def _on_status(self, agent: str, body: bytes) -> bytes:
        status, misread = decode_status(body)
        if (visitor := self.visitors.get(status.visit)) is None:
            return messages.DISMISSED
        visitor.heard_s = time.monotonic()
        if status.is_writer and not visitor.writes_since_s:
            visitor.writes_since_s = visitor.heard_s
        if status.number > visitor.status.number:
            visitor.unsent = {name: stamp_at(self.home.path / name) for name in status.unsent}
            if status.findings != Findings():
                self._take_findings(visitor, status.findings)
            self.home.note("backslash", misread, visitor.name)
            if visitor.lacks:
                self._judge_inputs(visitor, status)
            self.on_status(visitor.name, status)
            visitor.status = status
        return messages.DISMISSED if visitor.is_dismissed else b""

    def _on_offer(self, agent: str, body: bytes) -> bytes:
        offer = WorkspaceChanges.decode(body)
        with self.lock:
            if offer.visit not in self.visitors or self.home.plan.kind == "built-in":
                raise FetchError("The job has started again on another machine.")
            visitor = self.visitors[offer.visit]
            state = self.home.state
            for name, entry in offer.entries.items():
                is_created = visitor.lacks and name not in visitor.lacks.received
                if entry.kind == "folder" and is_created and name in state.project:
                    state.foreign_folders.append(name)
                    state.unseen_folders.append(name)
            return " ".join(self._intake.take(offer.entries, visitor.known, agent)).encode()


def _has_sent_all(visitor: Visitor) -> bool:
    return visitor.is_own or (visitor.status.phase == "left" and not visitor.status.problem)
