"""A rank's end of the connection to its agent."""

from __future__ import annotations

import json
import os
import threading
from collections.abc import Iterable, Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from coterie.scripts.ranks.contract import RankProgress


class AgentLink:
    """Implements `RankLink`. Reports go through a file, because the script owns both outputs."""

    def __init__(self, requests: Iterable[bytes], reports: Path) -> None:
        self.is_stop_requested = self.is_termination_requested = False
        self._is_save_requested = False
        self._descriptor = os.open(reports, os.O_WRONLY | os.O_APPEND)
        threading.Thread(target=self._read, args=(requests,), daemon=True).start()

    def report(self, kind: str, **fields: Any) -> None:
        """Append a report in one write, so that threads need no lock."""
        os.write(self._descriptor, f"{json.dumps([kind, fields])}\n".encode())

    def take_save_request(self) -> bool:
        if was_requested := self._is_save_requested:
            self._is_save_requested = False
        return was_requested

    def report_progress(self, progress: RankProgress) -> None:
        self.report("progress", **asdict(progress))

    def report_place(self, place: Mapping[str, object] | None) -> None:
        self.report("place", place=place)

    def report_snapshot(self, folder: Path, num_steps: int, meta: Mapping[str, Any]) -> None:
        self.report("snapshot", folder=str(folder), num_steps=num_steps, meta=dict(meta))

    def report_stop(self, reason: str) -> None:
        self.report("stop", reason=reason)

    def warn(self, text: str) -> None:
        self.report("warning", text=text)

    def _read(self, requests: Iterable[bytes]) -> None:
        for line in requests:
            if line.strip() == b"stop":
                self.is_stop_requested = True
            elif line.strip() == b"terminate":
                self.is_termination_requested = True
            else:
                self._is_save_requested = True
