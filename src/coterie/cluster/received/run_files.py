"""Connects a joined agent to the models and the backup of its run."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from coterie.cluster.received.backup_copy import AcceptedJob, BackupCopy
from coterie.cluster.received.backup_keeper import BackupKeeper
from coterie.cluster.received.from_pretrained import redirect_from_pretrained
from coterie.cluster.received.models import ModelReceiver
from coterie.cluster.transport.control.keys import JoinKey
from coterie.cluster.transport.fetch.client import FetchClient
from coterie.config.job import parse_job
from coterie.data.pretrained.received_models import models_from
from coterie.runs.folder.backup_folder import BackupFolder


class RunFiles(ExitStack):
    """Receives files from a run on another machine until its `with` block ends.

    Create it before torch is imported, so that the import and the transfer overlap.
    """

    def __init__(
        self, endpoint: str, key: Path | JoinKey, name: str, root: Path, runs: Path
    ) -> None:
        super().__init__()
        key = key if isinstance(key, JoinKey) else JoinKey.read(key)
        self._client = self.enter_context(closing(FetchClient(endpoint, key, name)))
        self._models = self.enter_context(closing(ModelReceiver(self._client)))
        self._runs = runs
        self._is_keeping = False
        self.has_failed = False  # An agent that has failed leaves without waiting for transfers.
        self.enter_context(models_from(self._models.find))
        redirect_from_pretrained()
        self._models.prefetch(root)

    def keep_backup(self, job: Mapping[str, Any], shipped_code: Mapping[str, str]) -> None:
        """Start copying the run if the job, which the agent has accepted, names this machine."""
        if job.get("backup_on") != self._client.name or self._is_keeping:
            return
        accepted = AcceptedJob(parse_job(job), shipped_code)
        self._is_keeping = True
        runs = self._runs.absolute()  # A script may change the working directory.

        def open_copy(run_id: str) -> BackupCopy:
            folder = BackupFolder(runs, f"{accepted.job.name}-backup-{run_id}")
            return BackupCopy(self._client, self._models, accepted, folder)

        keeper = BackupKeeper(self._client, open_copy)

        def close_keeper(kind: object, error: BaseException | None, traceback: object) -> None:
            keeper.close(waits=error is None and not self.has_failed)

        self.push(close_keeper)
