"""Starts the coordinator as a copy of a process that has already imported it.

The copy has to be made before the process starts a thread, takes a lock or opens a socket.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from contextvars import ContextVar

from coterie.launch.start.early_imports import can_fork
from coterie.machine.host.lent_agents import follow_umask
from coterie.machine.processes.fork_safety import fork_hazard, set_command_line
from coterie.machine.processes.python_command import module_command
from coterie.machine.processes.standby import Standby, receive_arguments

COMMAND = module_command("coterie.launch.processes.coordinator_process")

_standby: ContextVar[Standby | None] = ContextVar("forked_coordinator", default=None)


def fork_coordinator() -> None:
    """Fork a waiting coordinator if that is safe. If unused, it ends with this process."""
    if COMMAND[-1] in sys.modules and can_fork() and not fork_hazard():
        standby = Standby(COMMAND, {})
        standby.fork(_coordinate, pipes_stderr=True)
        _standby.set(standby)


def take_forked_coordinator() -> Standby | None:
    """Return the copy, whose arguments are its working folder and those of `COMMAND`."""
    standby = _standby.get()
    _standby.set(None)
    if standby is None or standby.has_same_imports():
        return standby
    standby.close()
    standby.process.stderr.close()
    return None


def _coordinate() -> None:
    from coterie.launch.processes.coordinator_process import run_as_process

    receive_arguments()  # The file that comes with them holds the lock of the run folder.
    os.chdir(sys.argv.pop(1))
    follow_umask()
    with suppress(OSError):
        set_command_line([*COMMAND, *sys.argv[1:]])
    run_as_process()
