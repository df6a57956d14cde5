"""Runs each experiment tracker of a run in its own process, and restarts it if it fails.

The processes read the run folder, so no tracker can block or crash those that train.
"""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from coterie.config.hidden_secrets import hide_secrets
from coterie.machine.console.shell_commands import shell_words
from coterie.machine.doubling_delay import DoublingDelay
from coterie.machine.processes.child_process import start_process
from coterie.machine.processes.python_command import module_command
from coterie.runs.log.event_log import WARNING_PREFIX
from coterie.runs.log.event_text import EventCallback, printable, texts_of

# -P keeps a user's file such as mlflow.py from shadowing a package.
COMMAND = module_command("coterie.monitor.trackers")
RETRY_S = 30.0
MAX_RETRY_S = 600.0
QUIET_WAIT_S = 5.0  # at the end, a longer wait is announced
ERROR_PREFIX = "tracker failed: "  # marks the line in which a tracker's process reports its error


class TrackerProcesses:
    """The trackers of one run."""

    def __init__(
        self, folder: Path, names: Iterable[str] = (), command: Sequence[str] = COMMAND
    ) -> None:
        self._folder = folder
        self._command = command
        self._cwd = Path.cwd()
        self._threads: dict[str, threading.Thread] = {}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        self._has_ended = threading.Event()
        self._is_abandoned = False
        self._complete: set[str] = set()
        self.start(names)

    def start(self, names: Iterable[str]) -> None:
        """Start the named trackers, unless they are already running."""
        for name in names:
            if name not in self._threads:
                self._threads[name] = threading.Thread(target=self._keep, args=(name,), daemon=True)
                self._threads[name].start()

    def watching(self, show: EventCallback) -> EventCallback:
        """Wrap `show` so that it also starts the trackers that a script asks for."""

        def start_and_show(event: dict[str, Any]) -> None:
            if event["kind"] == "track":
                self.start(texts_of(event, "trackers"))
            show(event)

        return start_and_show

    def close(self) -> list[str]:
        """Wait for the uploads or for Ctrl-C. Return the trackers that are incomplete."""
        self._has_ended.set()
        try:
            for process in list(self._processes.values()):
                _report_end(process)
            for name, thread in self._threads.items():
                thread.join(QUIET_WAIT_S)
                if thread.is_alive():
                    print(f"Waiting for {name}… Press Ctrl-C to skip it.", file=sys.stderr)
                    thread.join()
        except KeyboardInterrupt:
            self._is_abandoned = True
            for process in list(self._processes.values()):
                process.kill()
        if missing := [name for name in self._threads if name not in self._complete]:
            command = shell_words("coterie", "track", self._folder, *missing)
            _warn(f"The upload to {', '.join(missing)} is incomplete. Finish it with: {command}")
        return missing

    def _keep(self, name: str) -> None:
        delay = DoublingDelay(RETRY_S, MAX_RETRY_S)
        known_reason = ""
        while reason := self._run(name):
            was_last = self._has_ended.is_set()
            if reason != known_reason and not self._is_abandoned:
                _warn(
                    f"{name} failed: {reason.removesuffix('.')}. See {self._log(name)}. Training "
                    "is not affected."
                )
            if was_last:
                return
            self._has_ended.wait(delay.seconds)
            delay.double()
            known_reason = reason
        self._complete.add(name)

    def _log(self, name: str) -> Path:
        return self._folder / f"tracker-{name}.log"

    def _run(self, name: str) -> str:
        """Run a tracker's process to its end. Return why it failed, or "" on success."""
        try:
            with (self._cwd / self._log(name)).open("a+b") as log:
                start_bytes = log.tell()
                with start_process(
                    [*self._command, name, str(self._folder)],
                    bufsize=0,
                    stdin=subprocess.PIPE,
                    stdout=log,
                    stderr=log,
                    cwd=self._cwd,
                    # Ctrl-C must stop only the run, so that its end is tracked too.
                    is_detached=True,
                ) as process:
                    self._processes[name] = process
                    if self._has_ended.is_set():
                        _report_end(process)
                    if (exit_code := process.wait()) == 0:
                        return ""
                log.seek(start_bytes)
                reason = log.read().decode(errors="replace").partition(ERROR_PREFIX)[2]
        except OSError as error:
            return str(error)
        return printable(reason.partition("\n")[0]) or f"its process ended with code {exit_code}"


def _report_end(process: subprocess.Popen[bytes]) -> None:
    """Signal the end with a byte. Forked data loaders may keep a closed pipe open."""
    assert process.stdin is not None
    with suppress(OSError, ValueError):  # it has ended already
        process.stdin.write(b"\n")


def _warn(text: str) -> None:
    print(f"{WARNING_PREFIX}{hide_secrets(text)}", file=sys.stderr, flush=True)
