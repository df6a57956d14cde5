"""Replaces an agent's process, so that its script can start again in a clean interpreter.

The script is not unwound, because its `finally` blocks and exit handlers might save a model that
was never trained.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn

import psutil

from coterie.cluster.transport.connection.locator import addresses_environment
from coterie.cluster.transport.control.channel import ControlClient, identity_environment
from coterie.cluster.transport.control.keys import JoinKey
from coterie.cluster.transport.control.rank_messages import Relaunch
from coterie.machine.files.open_files import flush_open_files
from coterie.machine.processes.child_process import EXIT_RELAUNCH, RELAUNCH_KEY_VARIABLE
from coterie.machine.processes.process_replacement import RestartableCommand
from coterie.machine.processes.python_command import module_command

RETRY_AFTER_S = 5.0


class JoinCommand:
    """A `coterie join` command, with the environment, folder and output that it started with."""

    def __init__(self, arguments: Sequence[str], key: Path | JoinKey) -> None:
        words = module_command("coterie.cli", "join", *arguments)
        if isinstance(key, Path):
            self._command = RestartableCommand([*words, "--key", str(key)], {})
        else:
            self._command = RestartableCommand(words, {RELAUNCH_KEY_VARIABLE: key.text()})

    def prepare(self) -> None:
        """Make `run_again` possible for an agent that no run restarts."""
        self._command.prepare(addresses_environment())

    def run_again(self) -> NoReturn:
        """Replace this process with the command."""
        self._command.restart(identity_environment())


def exit_for_relaunch() -> NoReturn:
    """End a local agent, which its run then forks again."""
    os._exit(EXIT_RELAUNCH)


@dataclass(frozen=True)
class Relauncher:
    """Agrees with the coordinator that the script starts again, and then calls `restart`."""

    client: ControlClient
    restart: Callable[[], object]

    def request(self, message: Relaunch) -> None:
        """Start again. This returns only if the run has ended or has dismissed this agent."""
        self.client.send_until_stopped(message)
        self.follow()

    def follow(self) -> None:
        """Start again if the coordinator has ordered that, or falls back to a checkpoint."""
        if self.client.stop_reason != Relaunch.STOP_REASON and not self.client.should_rejoin:
            return
        self._start_again(0.0)

    def retry(self) -> None:
        """Start again after a pause, in which the cause of a failure may pass."""
        self._start_again(RETRY_AFTER_S)

    def _start_again(self, pause_s: float) -> None:
        self.client.close()
        flush_open_files()
        for child in psutil.Process().children(recursive=True):
            with suppress(psutil.Error):
                child.terminate()
        time.sleep(pause_s)
        self.restart()
