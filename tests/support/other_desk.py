"""A desk whose commands run on another system, or on a stand-in for Windows."""

from __future__ import annotations

import os
import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from tests.support import like_windows
from tests.support.desk import SOURCES, Desk


@dataclass
class OtherDesk(Desk):
    """A desk whose commands run on the other system. Their input is a pipe, and text is UTF-8."""

    command: list[str] = field(default_factory=list)
    python_path: str = str(SOURCES)

    def python(self, *words: object) -> subprocess.Popen[str]:
        return self.launch(*self.command, *words)

    def launch(self, *words: object) -> subprocess.Popen[str]:
        """Start a program that imports the code of this checkout."""
        process = subprocess.Popen(
            [*map(str, words)],
            cwd=self.folder,
            env={**os.environ, "PYTHONPATH": self.python_path, "COLUMNS": "200"},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            encoding="utf-8",
            errors="replace",
        )
        self.begun.append(process)
        return process

    def processes(self) -> list[psutil.Process]:
        """Return the processes that work in this folder. Their command lines may spell it apart."""
        found = []
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if process.pid != os.getpid() and Path(process.cwd()).is_relative_to(self.folder):
                    found.append(process)
        return found


def imitating_windows(desk: Desk) -> OtherDesk:
    """Return a view of a desk whose commands take Linux for Windows."""
    path = like_windows.python_path(desk.folder)
    return OtherDesk(desk.folder, desk.begun, [sys.executable], path)
