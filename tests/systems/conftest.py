"""Runs commands with the Python of another system, which a script in this folder sets up."""

from __future__ import annotations

import os
import shlex
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import psutil
import pytest

from tests.conftest import SOURCES, Desk


@dataclass
class OtherDesk(Desk):
    """A desk whose commands run on the other system. Their input is a pipe, and text is UTF-8."""

    command: list[str] = field(default_factory=list)

    def python(self, *words: object) -> subprocess.Popen[str]:
        return self.launch(*self.command, *words)

    def launch(self, *words: object) -> subprocess.Popen[str]:
        """Start a program that imports the code of this checkout."""
        process = subprocess.Popen(
            [*map(str, words)],
            cwd=self.folder,
            env={**os.environ, "PYTHONPATH": str(SOURCES), "COLUMNS": "200"},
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


@pytest.fixture(scope="session")
def other_python() -> list[str]:
    """The command that starts the other system's Python."""
    if not (command := os.environ.get("OTHER_PYTHON")):
        pytest.skip("needs OTHER_PYTHON, which the scripts in tests/systems set")
    return shlex.split(command)


@pytest.fixture
def other(other_python: list[str], desk: Desk) -> Iterator[OtherDesk]:
    """The other system's view of the folder in which `desk` runs this system's commands."""
    other = OtherDesk(desk.folder, desk.begun, other_python)
    yield other
    other.clear()
