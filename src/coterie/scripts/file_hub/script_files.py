"""Keeps the files that a script writes on any machine, and hands them to the other machines."""

from __future__ import annotations

import math
import os
import secrets
import shutil
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

from coterie.cluster.transport.fetch import shared_folder as shared
from coterie.cluster.transport.fetch.broker import FetchBroker
from coterie.cluster.transport.fetch.endpoint import FetchError
from coterie.cluster.transport.fetch.files import BlockServer
from coterie.cluster.transport.fetch.progress import check_free_space
from coterie.cluster.transport.fetch.shared_folder import Entries, Entry, FolderStatus, Verdict
from coterie.cluster.transport.fetch.upload import IncomingFile
from coterie.errors import CoterieError
from coterie.machine.files.atomic_file import atomic_write
from coterie.planner.listing import format_names
from coterie.runs.folder.liveness import mark_alive
from coterie.runs.folder.written_files import (
    CHANGED,
    FILE_TIME_ERROR_NS,
    RECORDS_FOLDER,
    Record,
    WrittenFiles,
    folder_of,
    identity_of,
    key_of,
    stamp_of,
    timestamp_ns,
)
from coterie.runs.log import events
from coterie.runs.log.event_text import printable
from coterie.scripts.file_hub import doubts
from coterie.scripts.file_hub.folder_order import FolderOrderCheck
from coterie.scripts.file_hub.listing import HOME, Listing

SILENCE_S = 15.0  # after which an agent's files count as lost
REPORT_S, SEND_DELAY_S = 2.5, 0.5  # within which an agent normally reports, and sends a file
NOTICE_AFTER_S = 5.0
IDLE_TIMEOUT_S = 30.0  # at the end, for agents that neither send a file nor leave
POLL_S = 0.05
UNREPORTED_S = 60.0  # by which the ranks of two machines may save one checkpoint apart
INCOMPLETE_NOTE = (
    "{} may be incomplete, because a rank has renamed, copied, read or deleted a folder before "
    "another machine's files had arrived in it. Those files keep their original names. Call "
    "`torch.distributed.barrier()` after all ranks have saved, and do not save into hidden folders."
)
MISSED_NOTE = (
    "A rank may have missed {} or read an earlier version, because no barrier lies between another "
    "machine's change and that read. Call `torch.distributed.barrier()` between them."
)
LOST_AT_EXIT = (
    "{machine} was lost before the script's threads and exit handlers had finished there, so their "
    "files may be only in {folder} on that machine. Copy them, or resume the run."
)
UNCONFIRMED_NOTE = (
    "{} may be incomplete, because {} was lost at about the time when the script wrote there. "
    "Check that before you load a checkpoint from it."
)
STALE_LOG_END = shared.STALE_LOG_PROBLEM.partition("{}")[2]


@dataclass
class _Peer:
    heard_s: float
    status: FolderStatus = field(default_factory=FolderStatus)
    uploads: dict[str, IncomingFile] = field(default_factory=dict)  # by the keys of their names
    reported: set[str] = field(default_factory=set)  # as lost
    received: dict[str, str] = field(default_factory=dict)  # versions by name
    blocks: BlockServer = field(default_factory=BlockServer)  # of its last listing
    complete_ns: int = 0  # the last time at which the run had all of its files
    is_loss_judged: bool = False
    is_expelled: bool = False
    stranded: set[str] = field(default_factory=set)  # its results that cannot be sent
    unconfirmed: set[str] = field(default_factory=set)  # folders that were written as it was lost


class FolderHub:
    """The user's copy of the shared folder. Only the coordinator's thread writes to the log.

    Args:
        project: The folder against which the script's relative paths resolve.
        run_folder: The folder that keeps the records.
        log: Logs an event.
        is_idle: Returns whether no script on this machine relies on the files that it has written.
    """

    def __init__(
        self, project: Path, run_folder: Path, log: events.Log, is_idle: Callable[[], bool]
    ) -> None:
        self.files = WrittenFiles(project, run_folder / RECORDS_FOLDER)
        self.files.remember()
        self._folder = shared.SharedFolder(self.files, HOME, is_hub=True)
        self._log = log
        self._is_idle = is_idle
        self._peers: dict[str, _Peer] = {}
        self._order_check = FolderOrderCheck(self.files)
        self._lock = threading.Lock()
        self._new_notes = deque[str]()
        self.notes: list[str] = []  # for the summary
        self.failure = ""  # after `finish`: why the script's files or results cannot be trusted
        self.stale_read = ""  # why the run must stop at once
        self._doubts = doubts.FileDoubts(self.files)
        self._run_id = self._order = ""
        self._attempt = -1
        self._opened_ns = timestamp_ns() - FILE_TIME_ERROR_NS
        self._began_s = 0.0
        self._has_notified = False
        self.last_sending_s = -math.inf
        self.shares_data = True  # whether other machines may read files that could hold data

    def serve(self, broker: FetchBroker) -> None:
        """Start responding to agents."""
        broker.provide(shared.STATUS, self._on_status)
        broker.provide(shared.OFFERS, self._on_offer)
        broker.provide(shared.UPLOADS, self._on_block)
        broker.provide(shared.LISTING, self._on_listing)
        broker.provide(shared.BLOCKS, self._on_download)

    def tick(self) -> None:
        """Log new problems, and the files that silent agents have not sent."""
        for name, peer in [*self._peers.items()]:
            if not self._is_present(peer):
                self._doubt_parts(name, peer)
                self._report_loss(name, peer)
        self._doubts.update()
        while self._new_notes:
            if (text := printable(self._new_notes.popleft())) not in self.notes:
                self.notes.append(text)
                self._log(events.RunWarning(text=text))

    def exchange(self, attempt: int, names: Collection[str]) -> bool:
        """Have agents send their files and then fetch the others'. Return whether they have."""
        if attempt != self._attempt:
            self._attempt, self._order = attempt, f"send {secrets.token_hex(4)}"
            self._begin_wait()
        peers = {name: self._peer(name) for name in names}
        late = [name for name, peer in peers.items() if peer.status.done_order != self._order]
        leaving = [n for n, each in [*self._peers.items()] if each.is_expelled and n not in peers]
        if awaited := [name for name in late + leaving if self._is_present(self._peers[name])]:
            self._notify(awaited)
            return False
        if self._order.startswith("send"):
            self._order = self._order.replace("send", "fetch")
            return self.exchange(attempt, names)
        for name in late:
            self._new_notes.append(f"{name} is silent, and may lack some of the script's files.")
        for name in [*self._peers.keys() - peers.keys()]:
            self._doubt_parts(name, self._peers[name])
            self._report_loss(name, self._peers[name])
        for name in peers.keys() - late:
            peers[name].complete_ns = timestamp_ns()
        self._attempt, self._order = -1, ""
        self._report_incomplete()
        self.tick()
        return True

    def expel(self, name: str) -> None:
        """Note that the run has sent an agent away, which still sends its last files."""
        if peer := self._peers.get(name):
            peer.is_expelled = True

    def outdated_files(self) -> list[str]:
        """Name the files whose newest version was lost with its machine."""
        return [name for name, each in self.files.records.all().items() if each.is_outdated]

    def finish(self, busy_agent: Callable[[], str], is_cut_short: bool = False) -> None:
        """Wait until the agents have sent their last files, and name those that are missing.

        Args:
            busy_agent: Returns the agent, if any, whose script may take as long as it needs to
                exit.
            is_cut_short: Whether the run has failed or was interrupted. Otherwise the ranks have
                started again after each loss, and have repeated or loaded the last save.
        """
        self._order = ""
        self._begin_wait()
        while awaited := [name for name, peer in [*self._peers.items()] if self._may_send(peer)]:
            idle_s = time.monotonic() - max(self._began_s, self.last_sending_s)
            if busy_agent() not in awaited and idle_s > IDLE_TIMEOUT_S:
                break
            self._notify(awaited)
            mark_alive()
            time.sleep(POLL_S)
        for name, peer in [*self._peers.items()]:
            self._report_loss(name, peer)
            self._doubt_stranded(name, peer)
            if not self._is_present(peer):
                self._doubt_parts(name, peer)
            if is_cut_short and (folders := [*filter(self._exists, peer.unconfirmed)]):
                self._new_notes.append(UNCONFIRMED_NOTE.format(_name_folders(folders), name))
        self._report_incomplete()
        self._report_unfinished()
        self.tick()
        self._conclude(busy_agent())
        shutil.rmtree(self._folder.incoming, ignore_errors=True)

    def _peer(self, name: str) -> _Peer:
        return self._peers.setdefault(name, _Peer(time.monotonic()))

    def _is_present(self, peer: _Peer) -> bool:
        return not peer.status.is_leaving and time.monotonic() - peer.heard_s < SILENCE_S

    def _may_send(self, peer: _Peer) -> bool:
        is_outdated = time.monotonic() - REPORT_S < peer.heard_s < self._began_s
        return self._is_present(peer) and (peer.status.may_write or is_outdated)

    def _await_earlier_writers(self, agent: str) -> None:
        """Let an earlier main process send what it has finished, before its successor fetches."""
        due_s = time.monotonic() + SEND_DELAY_S
        while any(
            (peer.heard_s < due_s or peer.status.is_sending)
            and time.monotonic() < peer.heard_s + REPORT_S
            for name, peer in [*self._peers.items()]
            if name != agent and peer.status.may_write and not peer.status.is_leaving
        ):
            time.sleep(POLL_S)

    def _begin_wait(self) -> None:
        self._began_s = time.monotonic()
        self._has_notified = False

    def _notify(self, names: list[str]) -> None:
        if not self._has_notified and time.monotonic() > self._began_s + NOTICE_AFTER_S:
            self._has_notified = True
            text = f"Waiting for {format_names(names)} to exchange the script's files."
            self._log(events.ScriptMode(text=text))

    def _report_incomplete(self) -> None:
        with self._lock:
            offered = {name: peer.received.keys() for name, peer in [*self._peers.items()]}
            if folders := self._order_check.find_incomplete(offered):
                self._new_notes.append(INCOMPLETE_NOTE.format(_name_folders(folders)))
            if names := self._order_check.find_missed(offered):
                self._new_notes.append(MISSED_NOTE.format(shared.name_files(names)))

    def _report_unfinished(self) -> None:
        with self._lock, suppress(OSError):
            self.files.close_abandoned(is_idle=False)
        if names := doubts.unfinished_files(self.files, self._opened_ns):
            self._new_notes.append(
                f"The script was interrupted while it wrote {shared.name_files(names)}."
            )
        if self._peers:
            broken = (name for name in names if not doubts.is_log(self.files.project / name))
            self._doubts.add(broken, doubts.HALF_WRITTEN)

    def _doubt_stranded(self, name: str, peer: _Peer) -> None:
        """Doubt a machine's results that cannot be sent, unless this one has written them too."""
        for each in peer.stranded:
            stamp = stamp_of(self.files.project / each)
            is_outdated = not stamp or int(stamp.split()[1]) < self._opened_ns
            # Two main processes in turn have each appended only their own lines.
            own = None if peer.status.has_ranks else self.files.records.get(each)
            is_split = own is not None and own.reason == CHANGED and bool(own.target)
            if each.endswith("/") or is_outdated or is_split:
                self._doubts.add([each], doubts.STRANDED, name)

    def _conclude(self, main_agent: str) -> None:
        """Set `failure`, and remove the notes that it repeats or that no longer apply."""
        endings = INCOMPLETE_NOTE.format(""), MISSED_NOTE.partition("{}")[2]
        stale_logs = [text for text in self.notes if text.endswith(STALE_LOG_END)]
        self.notes = [text for text in self.notes if not text.endswith((*endings, STALE_LOG_END))]
        problems = [*filter(None, [self.stale_read]), *stale_logs[:1], *self._doubts.describe()]
        status = self._peers[main_agent].status if main_agent in self._peers else None
        if status and status.may_write and not (status.is_leaving or status.has_ranks):
            problems.append(LOST_AT_EXIT.format(machine=main_agent, folder=status.folder))
        if names := self._order_check.missed:
            problems.append(MISSED_NOTE.format(shared.name_files(names)))
        if folders := [*filter(self._exists, self._order_check.incomplete)]:
            problems.append(INCOMPLETE_NOTE.format(_name_folders(folders)))
        self.failure = printable(" ".join(problems))

    def _exists(self, name: str) -> bool:
        return os.path.lexists(self.files.project / name)

    def _doubt_parts(self, name: str, peer: _Peer) -> None:
        """Find the checkpoints that may lack the shards of the ranks on a lost machine.

        If its ranks have saved shards before, the run fails unless the script saves the newest
        checkpoint again. Otherwise no record shows whether they save any, so the folders that were
        written recently are only remembered for `finish`.
        """
        status = peer.status
        if peer.is_loss_judged or status.is_leaving or not (status.may_write and status.has_ranks):
            return
        peer.is_loss_judged = True
        heard_ns = timestamp_ns() - int(1e9 * (time.monotonic() - peer.heard_s))
        since_ns = max(peer.complete_ns - FILE_TIME_ERROR_NS, heard_ns - int(1e9 * REPORT_S))
        records = self.files.records.all().values()
        recent_ns = max(peer.complete_ns, heard_ns - int(1e9 * UNREPORTED_S)) - FILE_TIME_ERROR_NS
        newest = list[Record]()
        for record in records:
            stamp = stamp_of(self.files.project / record.name)
            is_file = record.state in ("open", "finished", "unfinished") and not record.is_appended
            if stamp and is_file:
                # A rename after a barrier gives a file a new record, but leaves its time alone.
                changed_ns = record.written_ns if record.origin else int(stamp.split()[1])
                if changed_ns > recent_ns and folder_of(record.name):
                    peer.unconfirmed.add(folder_of(record.name))
                if changed_ns > since_ns and record.origin != name:
                    newest.append(record)
        parts = [each for each in records if each.origin == name and each.stamp]
        self._doubts.add(doubts.lacking_parts(newest, parts), doubts.UNREPORTED, name)

    def _report_loss(self, name: str, peer: _Peer) -> None:
        versions = peer.status.unsent.items()
        if unsent := {n for n, each in versions if peer.received.get(n) != each} - peer.reported:
            peer.reported |= unsent
            # The steps in which a file was still open are repeated, and a log only lacks its end.
            logs = {each.name for each in map(self.files.own, unsent) if each and each.is_appended}
            closed = (each for each in unsent - logs if peer.status.unsent[each])
            self._doubts.add(closed, doubts.UNSENT, name, peer.status.folder)
            for record in filter(None, map(self.files.own, unsent)):
                if record.origin == name:
                    with suppress(OSError):
                        self.files.records.put(replace(record, is_outdated=True))
            self._new_notes.append(
                f"{name} has not sent the newest version of {shared.name_files(unsent)}. Only "
                f"{peer.status.folder} on its machine has it. To send it, join from that folder "
                "again, while the run continues or after --resume."
            )

    # -- requests ---------------------------------------------------------------------------------

    def _on_status(self, agent: str, body: bytes) -> bytes:
        now_ns = timestamp_ns()
        status = FolderStatus.decode(body)
        peer = self._peer(agent)
        self._new_notes.extend(status.notes)
        for use in status.uses:
            self._order_check.add(agent, use, now_ns)
        peer.status, peer.heard_s = status, time.monotonic()
        peer.is_loss_judged = False
        peer.stranded.update(status.stranded)
        if status.stale_reads:
            names = shared.name_files(status.stale_reads)
            self.stale_read = printable(
                f"Native code or another program on {agent} may have read {names}, which another "
                f"machine has written. {status.stale_reads[min(status.stale_reads)]}."
            )
        if status.is_sending:
            self.last_sending_s = peer.heard_s
        if gone := peer.reported.difference(status.unsent):
            peer.reported -= gone
            self._doubts.withdraw(gone)
            records = filter(None, map(self.files.own, gone))
            if names := shared.name_files(each.name for each in records if each.origin == agent):
                self._new_notes.append(f"{agent} has now sent {names}.")
        return shared.FolderOrder(
            run_id=self._id(),
            now_ns=now_ns,
            order=self._order,
            records=str(self.files.folder).encode(errors="replace").decode(),
            identity=identity_of(self.files.project, self.files.folder),
        ).encode()

    def _id(self) -> str:
        """Return the name under which other machines keep this run's records."""
        if not self._run_id:
            self._run_id, path = secrets.token_hex(6), self.files.folder / "id"
            with suppress(OSError):
                if not path.exists():
                    path.parent.mkdir(exist_ok=True)
                    with atomic_write(path, is_durable=True) as partial:
                        partial.write_text(self._run_id, "ascii")
                self._run_id = path.read_text("ascii")
        return self._run_id

    def _on_offer(self, agent: str, body: bytes) -> bytes:
        """Judge the offered files. An agent offers a file again once it has uploaded it."""
        offer = Entries.decode(body)
        peer = self._peer(agent)
        with self._lock:
            self.files.close_abandoned(is_idle=bool(self._order))
            self._folder.begin_receiving()
            uploads, peer.uploads = peer.uploads, {}
            entries = [each.model_copy(update={"origin": agent}) for each in offer.entries]
            complete = {key: file for key, file in uploads.items() if file.is_complete}
            verdicts = [self._judge(e, peer, complete, offer) for e in entries]
            judged = [*zip(entries, verdicts, strict=True)]
            arrived = {e.name: e.version for e, v in judged if v == "done" and e.version}
            status = peer.status
            for name in arrived.keys() & status.unsent.keys():
                was_open_or_sent = status.unsent[name] in ("", peer.received.get(name))
                if was_open_or_sent or offer.status_number >= status.number:
                    status.unsent[name] = arrived[name]
            peer.received |= arrived
            for key in uploads.keys() - peer.uploads.keys():
                (self._folder.incoming / key).unlink(missing_ok=True)
            self._new_notes.extend(self._folder.take_notes())
        return shared.Verdicts(verdicts=verdicts).encode()

    def _judge(
        self, entry: Entry, peer: _Peer, complete: dict[str, IncomingFile], offer: Entries
    ) -> Verdict:
        path = self._folder.incoming / (key := key_of(f"{entry.origin}/{entry.name}"))
        try:
            content = None
            if key in complete and complete[key].info == entry.info:
                with (content := path).open("r+b") as file:
                    os.fsync(file.fileno())
                os.utime(path, ns=(entry.mtime_ns, entry.mtime_ns))
            is_idle = offer.is_at_barrier or self._is_idle()
            verdict = self._folder.receive(entry, content, is_idle, offer.is_last_chance)
            if verdict == "send":
                path.parent.mkdir(parents=True, exist_ok=True)
                check_free_space(path.parent, entry.info.num_bytes, "it", "Free some space.")
                peer.uploads[key] = IncomingFile(path, entry.info)
        except (OSError, CoterieError) as error:
            self._folder.refuse(entry, getattr(error, "strerror", None) or str(error))
            return "later"
        return verdict

    def _on_block(self, agent: str, body: bytes) -> bytes:
        """Store a block, which follows the key of its file and its number."""
        key = body[:32].decode("latin-1")
        number = int.from_bytes(body[32:40])
        block = body[40:]
        peer = self._peers.get(agent)
        if peer and (file := peer.uploads.get(key)):
            try:
                file.add(number, block)
            except OSError as error:
                raise FetchError(f"the run cannot store it: {error.strerror}") from None
        return b""

    def _on_download(self, agent: str, block: bytes) -> bytes:
        return self._peer(agent).blocks.respond(agent, block)

    def _on_listing(self, agent: str, body: bytes) -> bytes:
        request = shared.KnownVersions.decode(body)
        peer = self._peer(agent)
        listing = Listing(self._folder, agent, self.shares_data)
        peer.blocks = listing.blocks
        if request.is_at_barrier:  # All machines have sent their files.
            peer.complete_ns = timestamp_ns()
            self._report_incomplete()
        elif not (self._order or request.wanted):
            self._await_earlier_writers(agent)
        with self._lock:
            if request.wanted:
                entries = listing.contents(request.wanted)
            else:
                self.files.close_abandoned(is_idle=bool(self._order))
                entries = listing.changes(request.versions)
            self._new_notes.extend(self._folder.take_notes())
        return Entries(entries=entries).encode()


def _name_folders(folders: Iterable[str]) -> str:
    return shared.name_files(f"{each}/" for each in folders)
