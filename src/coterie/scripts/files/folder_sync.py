"""Exchanges the files that a script writes between a joined machine and the run's machine.

One thread reports to the run, so that it hears from this agent while the other moves files.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager, suppress
from itertools import islice
from pathlib import Path

from coterie.cluster.transport.fetch import shared_folder as shared
from coterie.cluster.transport.fetch.client import FetchClient
from coterie.cluster.transport.fetch.download import Block, list_blocks
from coterie.cluster.transport.fetch.endpoint import FetchError, ProviderUnavailable
from coterie.cluster.transport.fetch.shared_folder import (
    Entries,
    Entry,
    FolderOrder,
    FolderStatus,
    FolderUse,
    as_unicode,
)
from coterie.cluster.transport.fetch.upload import Upload
from coterie.errors import CoterieError, quoted
from coterie.machine.files.atomic_file import is_temporary
from coterie.runs.folder.run_lock import exclusive_use
from coterie.runs.folder.written_files import (
    JOINED_FOLDER,
    Record,
    WrittenFiles,
    folder_of,
    identity_of,
    key_of,
    stamp_of,
    timestamp_ns,
)
from coterie.scripts.files.folder_fetch import ABSENCE_S, FolderFetch
from coterie.scripts.files.outdated_files import OutdatedFiles
from coterie.scripts.files.saving import paths_being_saved
from coterie.scripts.files.write_watcher import unwatched

POLL_S = 0.25
MAX_WRITING_S = 120.0  # for which a reader waits while another machine rewrites a file
RETRY_S = 3.0  # after the run has put off a file; it doubles each time
CLOCK_DRIFT_NS = 50_000  # between two reports
MAX_OFFERED = 200
MAX_ANNOUNCED = 1000
WITHOUT_CONTENT = ("link", "moved", "folder")


class FolderSync:
    """Sends finished files as they appear, and fetches the others' files when that is due.

    With shared batches, `is_main` returns whether this agent runs the main process.
    """

    def __init__(
        self, client: FetchClient, project: Path, is_main: Callable[[], bool] | None = None
    ) -> None:
        self._client = client
        self._clock_offset_ns = 2**63  # The first response lowers it.
        self._order = ""
        self._status_number = 0
        self._reporting = threading.Lock()
        self._reported_uses: dict[tuple[str, str], FolderUse] = {}
        order = self._report(FolderStatus(), wait_s=None)
        # In the run's own folder, the script's files are already in place, and share its records.
        records = Path(order.records)
        self._is_at_hub = bool(order.identity) and order.identity == identity_of(project, records)
        folder = records if self._is_at_hub else project / JOINED_FOLDER / order.run_id
        self.files = WrittenFiles(project, folder)
        self._folder = shared.SharedFolder(self.files, client.name, is_hub=False)
        self._fetch = FolderFetch(client, self._folder)
        self._outdated = OutdatedFiles(self.files)
        self.is_main = is_main
        self._may_write = is_main is None
        self._is_current = False
        self._is_sending = False
        self._has_failed = False
        self._done_order, self._notes = "", deque[str]()
        self._retries: dict[str, tuple[float, float]] = {}  # by version: the time and the delay
        self._lock, self._closing = threading.RLock(), threading.Lock()
        self._closed = False
        self._left = threading.Event()
        self._threads = [
            threading.Thread(target=self._repeat, args=(step,), name="script files", daemon=True)
            for step in (self.report, self.work)
        ]

    def start(self) -> None:
        """Start exchanging files."""
        for thread in self._threads:
            thread.start()

    def await_files(self) -> None:
        """If this agent has become the main process, wait until it has its predecessors' files."""
        if not self._has_failed:  # After a failure, only the background thread tries again.
            with suppress(CoterieError):
                self._catch_up()

    def _catch_up(self) -> None:
        if not (self.is_main and self.is_main()):
            self._is_current = False
        elif not (self._is_current or self._closed):
            with self._lock:
                self._may_write = True
                try:
                    if not self._is_current:
                        self.fetch()
                        self._is_current = True
                finally:
                    self._has_failed = not self._is_current

    def exchange(self, fetches: bool) -> None:
        """Fetch the files before this agent becomes the main process, or else send its own now."""
        with self._lock:
            if fetches:
                self.fetch()
            else:
                self.send(is_last=True)

    def pass_barrier(self, fetches: bool) -> None:
        """Send this machine's files while its ranks wait at a barrier, or fetch the others'."""
        with self._lock:
            if fetches:
                self.fetch(is_at_barrier=True)
            else:
                self._check_reads()
                self.send(is_last=False, is_at_barrier=True)
                self.report()

    def close(self) -> None:
        """Send the last files, and leave. Any thread may call it."""
        with self._closing, unwatched():
            if self._closed:
                return
            self._closed = True
            with self._lock, suppress(CoterieError, OSError):
                self.send(is_last=True)
            with self._lock, suppress(OSError):
                self._outdated.close()
            self._left.set()
            status = self._status(self._new_uses())
            with suppress(CoterieError):
                self._report(status, wait_s=2.0)
            self._client.close()
            if unsent := shared.name_files(status.unsent):
                print(f"The run has not received {unsent} in {status.folder}.", flush=True)

    def _repeat(self, step: Callable[[], object]) -> None:
        with unwatched():
            while not self._left.is_set():
                began_s = time.thread_time()
                with suppress(CoterieError, OSError):  # The next step tries again.
                    step()
                self._left.wait(min(2.0, max(POLL_S, 10 * (time.thread_time() - began_s))))

    def report(self) -> None:
        """Tell the run which files it lacks, and learn what it asks for."""
        with self._reporting:
            uses = self._new_uses()
            self._report(self._status(uses))
            self._reported_uses |= {(use.action, use.folder): use for use in uses}

    def _new_uses(self) -> list[FolderUse]:
        """Return the uses of folders that the run does not know yet."""
        # A file has its record before its folder does, so this order misses no unsent file.
        records = [*self.files.filled.all().values(), *self.files.taken.all().values()]
        if self._is_at_hub or not records:
            return []
        unsent = {folder_of(each.name) for each in self._unsent() if each.state != "folder"}
        uses = []
        for record in records:
            is_sent = record.reason == "filled" and record.name not in unsent
            use = FolderUse.of(record, is_sent)
            if self._reported_uses.get((use.action, use.folder)) != use:
                uses.append(use)
        return uses

    def work(self) -> None:
        """Do what the run has asked for, or else send the files that are due."""
        with self._lock:
            if self._closed:
                return
            self._check_reads()
            self._catch_up()
            if (order := self._order) in ("", self._done_order):
                self.send(is_last=False)
                return
            try:
                self.send(is_last=True)
                if order.startswith("fetch"):
                    self.fetch()
            except ProviderUnavailable:
                raise
            except Exception as error:  # The run waits for this agent.
                problem = f"{self._client.name} could not exchange the script's files"
                self._notes.append(f"{problem}: {quoted(error)}")
            self._done_order = order

    def _check_reads(self) -> None:
        if self._outdated.has_reads():
            with self._turn():
                self._outdated.check()

    def _status(self, uses: list[FolderUse]) -> FolderStatus:
        done_order = self._done_order  # It is read first, because the notes must precede it.
        unsent = [each for each in self._unsent() if self._can_send(each)][:MAX_ANNOUNCED]
        self._status_number += 1
        self._may_write |= bool(unsent or (self.is_main and self.is_main()))
        if self._may_write:
            self.files.mark_as_writer()
        return FolderStatus(
            number=self._status_number,
            folder=as_unicode(str(self.files.project)),
            unsent={
                as_unicode(each.name): each.version * (each.state != "open") for each in unsent
            },
            notes=[*map(as_unicode, [*self._notes])],
            stranded=sorted(self._folder.stranded)[:MAX_ANNOUNCED],
            stale_reads=dict(islice(self._outdated.problems.items(), MAX_ANNOUNCED)),
            uses=[
                each.model_copy(update={"time_ns": max(0, each.time_ns + self._clock_offset_ns)})
                for each in uses
            ],
            done_order=done_order,
            may_write=self._may_write,
            has_ranks=self.is_main is None,
            is_sending=self._is_sending,
            is_leaving=self._left.is_set(),
        )

    def _report(self, status: FolderStatus, wait_s: float | None = ABSENCE_S) -> FolderOrder:
        sent_ns = timestamp_ns()
        response = self._client.request(shared.STATUS, status.encode(), wait_s)
        order = FolderOrder.decode(response.result())
        # The offset errs on the late side, so that no file seems older than a later deletion.
        # Uploads delay this request, so keep the earlier estimate unless the response rules it out.
        earlier_ns = self._clock_offset_ns + CLOCK_DRIFT_NS
        is_possible = order.now_ns - timestamp_ns() <= earlier_ns <= order.now_ns - sent_ns
        self._clock_offset_ns = earlier_ns if is_possible else order.now_ns - sent_ns
        self._order = order.order
        with suppress(IndexError):
            for _ in status.notes:
                self._notes.popleft()
        return order

    @contextmanager
    def _turn(self) -> Iterator[None]:
        """Wait for the other agents that use this folder, and pass on the notes afterwards."""
        self.files.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not (ignored := self.files.folder / ".gitignore").exists():
            ignored.write_text("*\n", "ascii")
        with ExitStack() as stack, unwatched():
            while True:
                with suppress(CoterieError):
                    stack.enter_context(exclusive_use(self.files.folder))
                    break
                time.sleep(POLL_S)
            self._is_sending = True
            try:
                yield
            finally:
                self._is_sending = False
                self._notes.extend(self._folder.take_notes())

    # -- sending ----------------------------------------------------------------------------------

    def _unsent(self) -> list[Record]:
        if self._is_at_hub:
            return []
        exchanged = {name: each.version for name, each in self.files.exchanged.all().items()}
        return [
            each
            for name, each in self.files.records.all().items()
            if not (shared.is_hidden(name) or is_temporary(name))
            if (self._may_write and each.state in ("open", "withheld"))
            or (each.written_ns and each.version != exchanged.get(name))
        ]

    def _can_send(self, record: Record) -> bool:
        num_bytes = int(record.stamp.partition(" ")[0] or 0)
        return num_bytes <= shared.MAX_FILE_BYTES and self.files.own(record.name) is not None

    def _due(self, is_awaited: bool) -> list[Record]:
        if is_awaited:
            return self._unsent()
        if paths_being_saved(self.files):  # A checkpoint leaves this machine only as a whole.
            return []
        return [
            each
            for each in self._unsent()
            if each.state not in ("open", "withheld")
            if self._retries.get(each.version, (0.0,))[0] <= time.monotonic()
        ]

    def send(self, is_last: bool, is_at_barrier: bool = False) -> None:
        """Offer the new files. `is_last` says that no script here continues to write."""
        self.files.close_abandoned(is_idle=is_last and self.is_main is None)
        is_awaited = is_last or is_at_barrier
        if self._is_at_hub or not (self._due(is_awaited) or (is_awaited and self._deleted())):
            return
        empty = Entries(
            entries=[],
            is_last_chance=is_last,
            is_at_barrier=is_at_barrier,
            status_number=self._status_number,
        )
        with self._turn():
            # A rename records the new names first, so each of these has its successor in `records`.
            deleted = self._deleted() if is_awaited or not paths_being_saved(self.files) else []
            records = sorted(self._due(is_awaited), key=lambda each: each.written_ns)
            last = [each for each in records if each.state in WITHOUT_CONTENT]
            first = [each for each in records if each.state not in WITHOUT_CONTENT]
            is_complete = True
            for start in range(0, len(first), MAX_OFFERED):
                is_complete &= self._offer(self._describe(first[start:][:MAX_OFFERED]), empty)
            # The run keeps an old checkpoint until the new one has arrived.
            entries = [*self._describe(last), *deleted]
            if not is_complete:
                entries = [each for each in entries if each.state in ("link", "folder")]
            self._offer(entries, empty)

    def _describe(self, records: Sequence[Record]) -> list[Entry]:
        entries = []
        for record in records:
            entry, base = None, self.files.exchanged.get(record.name)
            try:
                entry = self._folder.describe(record, self._clock_offset_ns)
            except OSError as error:
                if stamp_of(self.files.project / record.name):
                    self._folder.keep(record.name, f"it cannot be read ({error.strerror})")
            if entry is None:
                self._put_off(record.version)
            else:
                entries.append(entry.model_copy(update={"base": base.version if base else ""}))
        return entries

    def _deleted(self) -> list[Entry]:
        records = self.files.records.all()
        return [
            Entry(name=name, state="deleted", base=record.version)
            for name, record in self.files.exchanged.all().items()
            if name not in records and not name.endswith("/")
            if not stamp_of(self.files.project / name)
        ]

    def _offer(self, entries: Sequence[Entry], empty: Entries) -> bool:
        """Fill an empty offer, upload what the run wants, and return whether that has arrived."""
        entries = shared.in_order(entries)
        is_complete = True
        for may_upload in (True, False):
            if not entries:
                break
            offer = empty.model_copy(update={"entries": [*entries]})
            response = self._client.request(shared.OFFERS, offer.encode(), ABSENCE_S).result()
            verdicts = shared.Verdicts.decode(response).verdicts
            wanted = []
            for entry, verdict in zip(entries, verdicts, strict=False):
                if verdict == "done" and entry.state == "deleted":
                    self.files.exchanged.drop(entry.name)
                elif verdict == "done":
                    self.files.exchanged.put(Record(entry.name, "finished", version=entry.version))
                elif verdict == "send" and may_upload:
                    wanted.append(entry)
                else:
                    self._put_off(entry.version)
                    is_complete &= verdict == "later" and not empty.is_last_chance
            self._upload(entries := wanted)
        return is_complete

    def _put_off(self, version: str) -> None:
        delay_s = 2 * self._retries.get(version, (0.0, RETRY_S / 2))[1]
        self._retries[version] = time.monotonic() + delay_s, delay_s

    def _upload(self, entries: Sequence[Entry]) -> None:
        blocks = [block for entry in entries for block in list_blocks(entry.name, entry.info)]
        for response in Upload(self._send_block, self.files.project).responses(blocks):
            # If the run could not store a block, it asks for that file again.
            if isinstance(error := response.exception(), ProviderUnavailable):
                raise error

    def _send_block(self, block: Block, data: bytes) -> Future[bytes]:
        key = key_of(f"{self._client.name}/{block.name}")
        body = key.encode() + block.number.to_bytes(8) + data
        return self._client.request(shared.UPLOADS, body, ABSENCE_S)

    # -- fetching ---------------------------------------------------------------------------------

    def fetch(self, is_at_barrier: bool = False) -> None:
        """Learn which files the other machines have changed, and fetch those that cannot wait."""
        with unwatched():
            self._fetch.clock_offset_ns = self._clock_offset_ns
            changes = self._fetch.list_changes(is_at_barrier)
            # In the run's folder, the response only says that earlier writers have finished.
            if self._is_at_hub or not (changes or self.files.offered.all()):
                return
            try:
                with self._turn():
                    self._outdated.check()
                    self._outdated.remove_placeholders({e.name for e in changes if e.is_withheld})
                    self._fetch.apply(changes)
                    self._outdated.update()
            except OSError as error:
                raise FetchError(
                    f"Cannot store the script's files in {self.files.project}: {error.strerror}."
                ) from None

    def read(self, names: Collection[str]) -> None:
        """Fetch the files that the script is about to use, or raise FetchError."""
        deadline_s = time.monotonic() + MAX_WRITING_S
        while True:
            with self._lock, self._turn():
                names = self._fetch.read(names)
                self._outdated.update()
            if not names:
                return
            if time.monotonic() > deadline_s:
                raise FetchError(
                    f"{shared.name_files(names)} has not arrived within {MAX_WRITING_S:.0f} s, "
                    "because another machine keeps writing it. Call a barrier before you read it."
                )
            time.sleep(POLL_S)
