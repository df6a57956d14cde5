"""Sets up the shared folder of a script on one agent, for either way to run the script."""

from __future__ import annotations

import atexit
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from coterie.agents.runtime.preemption import before_leaving
from coterie.runs.folder.written_files import RECORDS_FOLDER, WrittenFiles
from coterie.scripts.folder_sync import FolderSync
from coterie.scripts.write_watcher import WriteWatcher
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

    def watch_script(self, is_main: Callable[[], bool], is_resumed: bool) -> None:
        """Watch the script that this process is about to run, until its exit handlers have run."""
        if self.connect is None:
            if files := self._local_files():
                WriteWatcher(files).install()
            return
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

    def _local_files(self) -> WrittenFiles | None:
        staging = self.staging_folder
        return WrittenFiles(Path.cwd(), staging.with_name(RECORDS_FOLDER)) if staging else None
