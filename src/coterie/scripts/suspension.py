"""Ends a script wherever it stands, after SIGTERM or when the pool interrupts it."""

from __future__ import annotations

import threading
from contextlib import suppress
from typing import NoReturn

import psutil

from coterie.cluster.transport.control.channel import ControlClient
from coterie.cluster.transport.control.messages import Goodbye
from coterie.errors import EXIT_TERMINATED
from coterie.machine.files.open_files import flush_open_files
from coterie.rounds.agents.runtime.preemption import (
    before_leaving,
    exit_without_unwinding,
    was_terminated,
)
from coterie.rounds.agents.runtime.script_sigterm import script_sigterm
from coterie.scripts.files.write_watcher import current_watcher


def prepare_suspension(dismissed: threading.Event | None = None) -> None:
    """Prepare a script's process for `exit_without_unwinding`, which follows a dismissal."""
    script_sigterm.ignore_handlers()
    before_leaving.append(_finish_files)
    if dismissed is not None:
        threading.Thread(target=_exit_after, args=(dismissed,), daemon=True).start()


def terminate_script(client: ControlClient) -> NoReturn:
    """Leave the run, and end the script's process as SIGTERM would."""
    if script_sigterm.agent_handler is None:  # The process is not the agent's own, as on Ray.
        raise SystemExit
    before_leaving.extend([_finish_files, lambda: client.send(Goodbye()), client.close])
    _exit()


def _exit_after(dismissed: threading.Event) -> None:
    dismissed.wait()
    before_leaving.append(_kill_children)  # It comes last, since the script would notice it.
    _exit()


def _exit() -> NoReturn:
    exit_without_unwinding(EXIT_TERMINATED if was_terminated() else 0)


def _finish_files() -> None:
    flush_open_files()
    if watcher := current_watcher():
        watcher.finish()  # Another machine continues the logs that are still open.


def _kill_children() -> None:
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.Error):
            child.kill()
