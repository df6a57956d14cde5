"""Exits the process in cases where Python's own shutdown would hang or abort."""

from __future__ import annotations

import atexit
import os
import sys
import threading
from contextlib import suppress
from typing import NoReturn

from coterie.machine.files.open_files import flush_open_files


def exit_process(system_exit: SystemExit) -> NoReturn:
    """Exit with the code of `system_exit`.

    A daemon thread that returns from torch's C++ code during Python's shutdown aborts the process
    (signal 6). After Ctrl-C, no thread is joined, because it may need a lock that the interrupted
    code never released.
    """
    if not (hasattr(threading, "_shutdown") and hasattr(atexit, "_run_exitfuncs")):
        raise system_exit  # Python's own shutdown then takes these steps.
    if not _is_of_ctrl_c(system_exit):
        if not any(thread.daemon for thread in threading.enumerate()):
            raise system_exit
        # Unlike join(), this first tells the idle threads of pools to end.
        threading._shutdown()
    atexit._run_exitfuncs()
    flush_open_files(is_exiting=True)
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError):  # the reader of a pipe may have ended
            stream.flush()
    os._exit(system_exit.code if isinstance(system_exit.code, int) else 1)


def _is_of_ctrl_c(error: BaseException | None) -> bool:
    while error is not None and not isinstance(error, KeyboardInterrupt):
        error = error.__context__
    return error is not None
