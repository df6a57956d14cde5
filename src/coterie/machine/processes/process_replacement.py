"""Replaces this process with another program, which Windows can only imitate with a child."""

from __future__ import annotations

import json
import os
import signal
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NoReturn

import psutil

from coterie.machine.processes.child_process import EXIT_RELAUNCH, shell_exit_code, start_process
from coterie.machine.processes.parent_process import die_with_parent

CHANGES_VARIABLE = "COTERIE_RELAUNCH_FILE"  # in which a child leaves variables for its successor


def run_instead(command: Sequence[str], environment: Mapping[str, str]) -> int:
    """Become a command. On Windows, wait for it instead, and return its exit code."""
    if sys.platform == "win32":
        return _run_child(command, environment)
    return os.execve(command[0], [*command], environment)


def _run_child(command: Sequence[str], environment: Mapping[str, str]) -> int:
    process = start_process(command, env=environment)
    signal.signal(signal.SIGINT, lambda *_: None)  # The console sends Ctrl-C to the child as well.
    signal.signal(signal.SIGTERM, lambda *_: process.terminate())
    return shell_exit_code(process.wait())


class RestartableCommand:
    """The command of this process, with the environment, folder and output that it started with."""

    def __init__(self, command: Sequence[str], variables: Mapping[str, str]) -> None:
        self._command = command
        self._changes_file = os.environ.pop(CHANGES_VARIABLE, "")
        self._environment = {**os.environ, **variables}
        self._folder = Path.cwd()
        self._outputs = {number: os.dup(number) for number in (1, 2)}

    def prepare(self, variables: Mapping[str, str]) -> None:
        """Make `restart` possible. Call this before the process holds much memory, or any lock.

        On Windows, the command continues in a child, which this process starts again on request.
        """
        if self._changes_file:
            die_with_parent(psutil.Process().ppid())
        elif sys.platform == "win32":
            sys.exit(self._supervise(variables))

    def _supervise(self, variables: Mapping[str, str]) -> int:
        with tempfile.TemporaryDirectory() as folder:
            changes = Path(folder, "variables.json")
            environment = {**self._environment, CHANGES_VARIABLE: str(changes)}
            while True:
                exit_code = _run_child(self._command, {**environment, **variables})
                if exit_code != EXIT_RELAUNCH or not changes.exists():
                    return exit_code
                variables = json.loads(changes.read_bytes())
                changes.unlink()

    def restart(self, variables: Mapping[str, str]) -> NoReturn:
        """Run the command again in place of this process, with further variables."""
        if sys.platform == "win32":
            if self._changes_file:  # Otherwise, the run that has started this agent restarts it.
                Path(self._changes_file).write_bytes(json.dumps(variables).encode())
            os._exit(EXIT_RELAUNCH)
        for number, saved in self._outputs.items():
            os.dup2(saved, number)
        os.chdir(self._folder)
        os._exit(run_instead(self._command, {**self._environment, **variables}))
