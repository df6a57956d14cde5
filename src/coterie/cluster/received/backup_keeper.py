"""Decides when an agent copies the run, and tells the run what it has."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress

from coterie.cluster.received.backup_copy import BackupCopy
from coterie.cluster.transport.fetch.client import FetchClient
from coterie.cluster.transport.fetch.endpoint import FetchError
from coterie.cluster.transport.fetch.messages import BACKUP_STATUS, BackupReport, BackupStatus
from coterie.errors import quoted
from coterie.runs.log.event_text import printable

POLL_S = 0.5
RETRY_S = 10.0
GRACE_S = 3.0  # An agent may end this long before its run begins to end.
MAX_COPYING_FRACTION = 0.2  # of the time, because training needs the same link


class BackupKeeper:
    """Updates the backup in the background, and keeps reporting to the run during long copies.

    `open_copy` receives the ID of the run.
    """

    def __init__(self, client: FetchClient, open_copy: Callable[[str], BackupCopy]) -> None:
        self._client = client
        self._open_copy = open_copy
        self._copy: BackupCopy | None = None
        self._report = BackupReport()
        self._next_copy_s = 0.0
        self._leave_s = math.inf
        self._is_stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name="backup", daemon=True)
        self._thread.start()

    def close(self, waits: bool) -> None:
        """Stop updating the backup. If `waits` is true, first copy the run's final checkpoint."""
        self._leave_s = time.monotonic() + GRACE_S
        try:
            if waits:
                self._thread.join()
        finally:
            self._is_stopped.set()
            self._announce()
        with suppress(FetchError, TimeoutError):
            self._send_report(wait_s=0.0).result(1.0)

    def _send_report(self, wait_s: float = GRACE_S) -> Future[bytes]:
        report = self._report.model_copy(update={"is_leaving": self._is_stopped.is_set()})
        return self._client.request(BACKUP_STATUS, report.encode(), wait_s=wait_s)

    def _run(self) -> None:
        copying = threading.Thread()
        is_last = False
        while not self._is_stopped.wait(POLL_S):
            status = None
            with suppress(FetchError):
                status = BackupStatus.decode(self._send_report().result())
            if (status is None or status.phase == "training") and time.monotonic() > self._leave_s:
                return
            if status is None or copying.is_alive():
                continue
            has_news = status.version not in ("", self._report.version)
            if status.phase == "ended" and (is_last or not has_news):
                self._is_stopped.set()
                self._send_report()
            elif has_news and (status.phase == "ended" or time.monotonic() >= self._next_copy_s):
                is_last = status.phase == "ended"
                copying = threading.Thread(target=self._update, args=(status.run_id,), daemon=True)
                copying.start()

    def _update(self, run_id: str) -> None:
        before = self._report
        began_s = time.monotonic()
        try:
            if self._copy is None or self._copy.folder.is_resumed:
                self._copy = self._open_copy(run_id)
            self._report = self._copy.update() or before
        except Exception as error:  # Training continues, and the owner is warned.
            self._report = before.model_copy(update={"problem": quoted(error)})
            self._next_copy_s = time.monotonic() + RETRY_S
            if self._report != before and not self._is_stopped.is_set():
                print(printable(f"The run could not be copied: {quoted(error)}"), flush=True)
            return
        if self._report.command != before.command:  # The first copy includes data and models.
            self._announce()
        else:
            self._next_copy_s = began_s + (time.monotonic() - began_s) / MAX_COPYING_FRACTION

    def _announce(self) -> None:
        if (report := self._report).version:
            missing = printable(f"It lacks {report.missing} ") if report.missing else ""
            print(
                f"This machine has a copy of the run at step {report.step:,}. {missing}If the "
                f"run's machine is lost, resume here with:\n  {report.command}",
                flush=True,
            )
