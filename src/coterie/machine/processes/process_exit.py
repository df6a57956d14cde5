"""Exits without Python's shutdown if that would hang, abort or print warnings about leaks."""

from __future__ import annotations

import atexit
import gc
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
    code never released. The shutdown does not collect frozen objects, so extensions such as Triton
    would print a list of leaks.
    """
    if not (hasattr(threading, "_shutdown") and hasattr(atexit, "_run_exitfuncs")):
        raise system_exit  # Python's own shutdown then takes these steps.
    if not _is_of_ctrl_c(system_exit):
        if not (gc.get_freeze_count() or any(thread.daemon for thread in threading.enumerate())):
            raise system_exit
        # Unlike join(), this first tells the idle threads of pools to end.
        threading._shutdown()
    code = system_exit.code or 0
    if not isinstance(code, int):  # A user's code may exit with a message.
        print(code, file=sys.stderr)
        code = 1
    atexit._run_exitfuncs()
    gc.unfreeze()  # The search for open files would miss the frozen ones.
    flush_open_files(is_exiting=True)
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError):  # the reader of a pipe may have ended
            stream.flush()
    os._exit(code)


def _is_of_ctrl_c(error: BaseException | None) -> bool:
    while error is not None and not isinstance(error, KeyboardInterrupt):
        error = error.__context__
    return error is not None
