"""Waits for the processes that a job's command or script has left running, and names them.

While there are any, a file describes them, and the lender reports its text to the pool. The file
remains if they were stopped. Once a script's agent has exited, this module runs in its place, so
that a pause and the death of the lender still end those processes.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

import psutil

from coterie.config.hidden_secrets import hide_secrets
from coterie.machine.console import output_relay
from coterie.machine.files.atomic_file import atomic_write
from coterie.machine.host.lent_agents import Family, current_loan, follow_lender, holds_memory
from coterie.machine.processes.signals import receive_signals, send_signal

AWAITED_VARIABLE = "COTERIE_AWAITED_FILE"
POLL_S = 0.05
SEARCH_S = 2.0  # between two searches of all processes, unless a known one has ended
MAX_NAMED = 3
MAX_COMMAND_CHARS = 60


class Background:
    """The processes of this loan, apart from the given ones."""

    def __init__(self, family: Family, ignored: Collection[psutil.Process], path: str) -> None:
        self.is_interrupted = threading.Event()
        self._family = family
        self._ignored = ignored
        self._path = path

    def processes(self) -> list[psutil.Process]:
        return self._family.members(self._ignored)

    def interrupt(self, select: Callable[[], list[psutil.Process]] | None = None) -> None:
        """Send one SIGTERM to each process, because a shell would not pass it on."""
        if not self.is_interrupted.is_set():
            self.is_interrupted.set()
            for process in (select or self.processes)():
                send_signal(process.pid, signal.SIGTERM)

    def wait(self) -> None:
        """Return once all processes have ended."""
        quiet_until_s = time.monotonic() + SEARCH_S  # A resource tracker outlives its program.
        while processes := self.processes():
            if self._path and (time.monotonic() >= quiet_until_s or self.is_interrupted.is_set()):
                record_awaited(Path(self._path), processes)
            until_s = time.monotonic() + SEARCH_S
            while time.monotonic() < until_s and all(map(holds_memory, processes)):
                time.sleep(POLL_S)
        if self._path and not self.is_interrupted.is_set():
            with suppress(OSError):
                os.remove(self._path)


def record_awaited(path: Path, processes: Collection[psutil.Process]) -> None:
    """Describe processes in a file, such as "`python train.py` (process 12) and 3 more"."""
    commands = {each.pid: _command_of(each) for each in processes}
    own = {pid for pid, words in commands.items() if Path(output_relay.__file__).stem in words}
    named = [
        f"`{text}` (process {pid})"
        for pid in sorted(commands.keys() - own or own)
        if (text := _shorten(commands[pid]))
    ]
    more = f" and {len(named) - MAX_NAMED} more" if len(named) > MAX_NAMED else ""
    with suppress(OSError), atomic_write(path) as temporary:
        temporary.write_text(", ".join(named[:MAX_NAMED]) + more, "utf-8", "replace")


def _command_of(process: psutil.Process) -> str:
    with suppress(psutil.Error, OSError):
        program, *arguments = process.cmdline() or [process.name()]
        return " ".join([os.path.basename(program), *arguments])
    return "unknown"


def _shorten(command: str) -> str:
    text = " ".join(hide_secrets(command).split())
    return text if len(text) <= MAX_COMMAND_CHARS else f"{text[: MAX_COMMAND_CHARS - 3]}..."


def main(agent_pid: int, path: str) -> None:
    receive_signals()
    follow_lender()
    own = psutil.Process()
    # On Windows, a console host may be this process's child.
    background = Background(Family(agent_pid, current_loan()), [own, *own.children()], path)
    signal.signal(signal.SIGTERM, lambda *_: background.interrupt())
    background.wait()


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2])
