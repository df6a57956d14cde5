"""Sets up the shared folder of a script on one agent, for either way to run the script."""

from __future__ import annotations

import atexit
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from coterie.cluster.transport.fetch.client import FetchClient
from coterie.cluster.transport.fetch.file_requests import fetch_files
from coterie.rounds.agents.runtime.preemption import before_leaving
from coterie.runs.folder.run_folder import first_step_s
from coterie.runs.folder.written_files import RECORDS_FOLDER, WrittenFiles, stamp_of
from coterie.scripts.files.folder_scan import FolderScan
from coterie.scripts.files.folder_sync import FolderSync
from coterie.scripts.files.read_on_demand import ReadOnDemand
from coterie.scripts.files.saved_state import mark_saved_state
from coterie.scripts.files.saving import await_checkpoint
from coterie.scripts.files.write_watcher import WriteWatcher, unwatched
from coterie.scripts.ranks.contract import SnapshotSettings
from coterie.scripts.ranks.files.read_filter import ReadFilter, filter_reads
from coterie.scripts.ranks.files.requests import FileRequestServer
from coterie.scripts.ranks.kept_files import KEPT_FOLDER, settle_kept_files
from coterie.scripts.ranks.restore.earlier_files import EarlierFiles
from coterie.scripts.ranks.restore.quiet import QuietScript


@dataclass(frozen=True)
class AgentFolder:
    """A local agent only records what the script writes. A joined agent also exchanges it."""

    staging_folder: Path | None  # of a local agent, in the run folder
    connect: Callable[[], FetchClient] | None  # of a joined agent
    withholds_data: bool = False  # whether only the state of training may reach other machines

    @contextmanager
    def for_ranks(self) -> Iterator[tuple[WrittenFiles | None, str, ReadFilter | None]]:
        """Yield the ranks' records, their requests' address and their filter. Then send files."""
        if self.connect is None:
            yield self._local_files(), "", None
            return
        with closing(sync := FolderSync(self.connect(), Path.cwd())), ExitStack() as stack:
            before_leaving.append(sync.close)
            server = FileRequestServer(sync.pass_barrier, sync.read, sync.report)
            stack.enter_context(closing(server))
            read_filter = None
            if sync.files.is_joined:
                read_filter = stack.enter_context(filter_reads(sync.files, server.address))
            if read_filter is not None:
                sync.files.has_filter = True
                # The script may have begun with shared batches, and asked for all files then.
                for name in sync.files.readers.all():
                    sync.files.readers.drop(name)
            sync.start()
            yield sync.files, server.address, read_filter

    def watch_script(
        self, is_main: Callable[[], bool], is_resumed: bool, name: str
    ) -> Callable[[], list[str]]:
        """Watch the script that this process is about to run, until its exit handlers have run.

        Returns:
            A function to call at the end of the script's set-up. It puts back the earlier files
            that the set-up has deleted, and returns a warning if others were overwritten.
        """
        if self.connect is None:
            if (files := self._local_files()) is None:
                return list
            (watcher := WriteWatcher(files)).install()
            if self.withholds_data:
                mark_saved_state(watcher)
            root = files.folder.with_name(KEPT_FOLDER)
            since_s = first_step_s(files.folder.parent)
            return _guard_set_up(watcher, root / name, since_s, is_resumed)
        sync = FolderSync(self.connect(), Path.cwd(), is_main)
        script = os.getpid(), threading.get_ident()

        def catch_up(path: str) -> None:
            is_inside = f"{path}{os.sep}".startswith(f"{sync.files.project}{os.sep}")
            if is_inside and script == (os.getpid(), threading.get_ident()):
                sync.await_files()

        if is_resumed:  # The script may read its files before it is known who is the main process.
            sync.fetch()
        atexit.register(lambda: sync.close() if os.getpid() == script[0] else None)
        before_leaving.append(sync.close)
        # A workspace finds and sends the files of child processes itself.
        needs_scan = sync.files.is_joined and not sync.files.is_workspace
        with unwatched():
            scan = FolderScan(sync.files) if needs_scan else None
        watcher = WriteWatcher(sync.files, is_main, catch_up, scan=scan)
        watcher.exchange = sync.exchange
        if sync.files.is_joined:
            watcher.report = sync.report
        watcher.install()
        if self.withholds_data:
            mark_saved_state(watcher)
        if sync.files.is_joined:  # A loader's worker cannot use this process's connection.
            server = FileRequestServer(sync.pass_barrier, sync.read)
            demand = ReadOnDemand(sync.files, partial(fetch_files, server.address), catch_up)
            demand.install()
            demand.provide_for_imported()
        if scan is not None:
            watcher.start_scanning()
        sync.start()
        since_s = min(_change_times_s(sync.files), default=None)
        return _guard_set_up(watcher, sync.files.folder / KEPT_FOLDER / name, since_s, is_resumed)

    def _local_files(self) -> WrittenFiles | None:
        staging = self.staging_folder
        return WrittenFiles(Path.cwd(), staging.with_name(RECORDS_FOLDER)) if staging else None


def _guard_set_up(
    watcher: WriteWatcher, root: Path, since_s: float | None, is_resumed: bool
) -> Callable[[], list[str]]:
    """Guard the script's set-up, and return the function that ends this.

    The set-up may look for the newest checkpoint while the main process is writing one.
    """
    usual = watcher.before_access

    def wait(path: str) -> None:
        if usual is not None:
            usual(path)
        await_checkpoint(watcher.files, path)

    watcher.before_access = wait
    put_back = _keep_files(watcher.files, root, since_s, is_resumed)

    def end() -> list[str]:
        watcher.before_access = usual
        return put_back()

    return end


def _keep_files(
    files: WrittenFiles, root: Path, since_s: float | None, is_resumed: bool
) -> Callable[[], list[str]]:
    """Keep the run's files while the script sets up, and return the function that ends this.

    `since_s` is the Unix time from which files may be results, or None if the run is new.
    """
    if since_s is None:
        return list
    with unwatched():
        warnings, paths = settle_kept_files(root, files.project), files.paths()
    settings = SnapshotSettings(files.folder, earlier_since_s=since_s, earlier_files=paths)
    earlier = EarlierFiles(settings, root / time.strftime("%Y-%m-%d-%H%M%S"))
    if not is_resumed:  # The main process may be writing to the same folder.
        earlier.close()  # Its links still cover what native code deletes.

    results = (Path(each) for each in paths if _time_s(each) >= since_s)
    offered = (Path(each) for each, at_s in files.offered_times_s().items() if at_s >= since_s)
    trained = {each for path in (*results, *offered) for each in (path, *path.parents)}

    def is_result(path: str) -> bool:
        """Return whether to protect a path. A resumed set-up may write its settings anew."""
        return _is_watched(files, path) and (not is_resumed or Path(path) in trained)

    (quiet := QuietScript(is_result)).protect_files()

    def end() -> list[str]:
        earlier.close()
        with unwatched():
            quiet.close()
            if not is_resumed:
                earlier.kept.drop(lambda path: not files.records.get(_name(files, path)))
            earlier.put_back(0.0, only_missing=True)
            # The main process may have replaced files meanwhile.
            earlier.kept.drop(lambda path: path not in earlier.kept.touched and path.exists())
            return [*warnings, *settle_kept_files(root, files.project)]

    return end


def _change_times_s(files: WrittenFiles) -> list[float]:
    return [*filter(None, map(_time_s, files.paths())), *files.offered_times_s().values()]


def _time_s(path: str) -> float:
    """Return the Unix time of a file's last change, or 0 if it does not exist."""
    return int(stamp.split()[1]) / 1e9 if (stamp := stamp_of(path)) else 0.0


def _name(files: WrittenFiles, path: str | Path) -> str:
    """Return a path relative to the project folder, or "" if it lies outside."""
    is_inside = Path(path).is_relative_to(files.project)
    return Path(path).relative_to(files.project).as_posix() if is_inside else ""


def _is_watched(files: WrittenFiles, path: str) -> bool:
    return bool(name := _name(files, path)) and files.is_watched(name)
