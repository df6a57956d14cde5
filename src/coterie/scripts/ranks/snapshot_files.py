"""Moves the snapshots of real ranks between their agent's disk and the coordinator."""

from __future__ import annotations

import secrets
import shutil
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

from coterie.cluster.transport.control.file_chunks import split_file
from coterie.cluster.transport.control.file_offers import FileOffer
from coterie.cluster.transport.control.messages import DataWarning, WireMessage
from coterie.cluster.transport.control.rank_messages import RanksSaved
from coterie.runs.checkpoints.staged_files import StagedFile


class SnapshotSender:
    """Sends snapshots in a thread. If several are waiting, only the newest is sent."""

    def __init__(self, send: Callable[[WireMessage], None], staging_folder: Path | None) -> None:
        self._send = send
        self._staging_folder = staging_folder
        self._thread = ThreadPoolExecutor(1, "snapshots")
        self._newest: Future[None] | None = None

    @property
    def is_busy(self) -> bool:
        """Whether a snapshot has not been sent completely."""
        return self._newest is not None and not self._newest.done()

    def add(self, attempt: int, folder: str, num_steps: int, meta: dict[str, Any]) -> None:
        """Send the files in a folder, and then delete it."""
        if self._newest is not None:
            self._newest.cancel()
        paths = filter(Path.is_file, sorted(Path(folder).rglob("*")))
        files = tuple(path.relative_to(folder).as_posix() for path in paths)
        saved = RanksSaved(attempt=attempt, num_steps=num_steps, files=files, meta=meta)
        self._newest = self._thread.submit(self._send_all, Path(folder), saved)
        self._newest.add_done_callback(lambda _: shutil.rmtree(folder, ignore_errors=True))

    def close(self) -> None:
        """Send no further snapshot."""
        self._thread.shutdown(wait=False, cancel_futures=True)

    def _send_all(self, folder: Path, saved: RanksSaved) -> None:
        try:
            for file in saved.files:
                self._send_file(folder / file, file, saved.attempt)
        except OSError as error:
            self._send(DataWarning(text=f"A checkpoint could not be sent: {error}"))
        else:
            self._send(saved)

    def _send_file(self, path: Path, file: str, attempt: int) -> None:
        if self._staging_folder is None:
            for chunk in split_file(attempt, file, StagedFile(path)):
                self._send(chunk)
        else:
            path.rename(self._staging_folder / (token := secrets.token_hex(16)))
            self._send(FileOffer(token=token, file=file, ticket=attempt, is_staged=True))


def write_snapshot(folder: Path, files: Mapping[str, bytes]) -> None:
    """Write the files that rank 0 restores from."""
    for file, data in files.items():
        (folder / file).parent.mkdir(parents=True, exist_ok=True)
        (folder / file).write_bytes(data)
