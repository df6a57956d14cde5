"""Sets up the shared folder of a script on one agent, for either way to run the script."""

from __future__ import annotations

import atexit
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

from coterie.agents.runtime.preemption import before_leaving
from coterie.runs.folder.written_files import RECORDS_FOLDER, WrittenFiles
from coterie.scripts.folder_sync import FolderSync
from coterie.scripts.ranks.contract import SnapshotSettings
from coterie.scripts.ranks.kept_files import KEPT_FOLDER, settle_kept_files
from coterie.scripts.ranks.restore.earlier_files import EarlierFiles
from coterie.scripts.write_watcher import WriteWatcher, unwatched
from coterie.transport.fetch.client import FetchClient


@dataclass(frozen=True)
class AgentFolder:
    """A local agent only records what the script writes. A joined agent also exchanges it."""

    staging_folder: Path | None  # of a local agent, in the run folder
    connect: Callable[[], FetchClient] | None  # of a joined agent

    @contextmanager
    def for_ranks(self) -> Iterator[WrittenFiles | None]:
        """Yield the records for the agent's ranks, and send their last files afterwards."""
        if self.connect is None:
            yield self._local_files()
            return
        with closing(sync := FolderSync(self.connect(), Path.cwd())):
            before_leaving.append(sync.close)
            sync.start()
            yield sync.files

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
            WriteWatcher(files).install()
            return _guard_set_up(files, files.folder.with_name(KEPT_FOLDER) / name)
        sync = FolderSync(self.connect(), Path.cwd(), is_main)
        script = os.getpid(), threading.get_ident()

        def catch_up() -> None:
            if script == (os.getpid(), threading.get_ident()):
                sync.await_files()

        if is_resumed:  # The script may read its files before it is known who is the main process.
            sync.fetch()
        atexit.register(lambda: sync.close() if os.getpid() == script[0] else None)
        before_leaving.append(sync.close)
        WriteWatcher(sync.files, is_main, catch_up).install()
        sync.start()
        return _guard_set_up(sync.files, sync.files.folder / KEPT_FOLDER / name)

    def _local_files(self) -> WrittenFiles | None:
        staging = self.staging_folder
        return WrittenFiles(Path.cwd(), staging.with_name(RECORDS_FOLDER)) if staging else None


def _guard_set_up(files: WrittenFiles, root: Path) -> Callable[[], list[str]]:
    """Keep the files that were written before this process began, while the script sets up."""
    with unwatched():
        warnings = settle_kept_files(root, files.project)
        changed_s, began_s = dict[str, float](), psutil.Process().create_time()
        for path in files.paths():
            with suppress(OSError):
                changed_s[path] = os.path.getmtime(path)
    if not (paths := tuple(path for path, at_s in changed_s.items() if at_s < began_s)):
        return lambda: warnings
    settings = SnapshotSettings(
        files.folder, earlier_since_s=min(changed_s.values()), earlier_files=paths
    )
    earlier = EarlierFiles(settings, root / time.strftime("%Y-%m-%d-%H%M%S"))

    def end() -> list[str]:
        earlier.close()
        earlier.put_back(0.0, only_missing=True)
        with unwatched():
            earlier.kept.drop_others()  # The main process may have replaced them meanwhile.
            return [*warnings, *settle_kept_files(root, files.project)]

    return end
