"""Runs functions, scripts and commands in processes, which `warm_start` makes cheap."""

import faulthandler
import functools
import os
import pickle
import runpy
import signal
import subprocess
import sys
import tempfile
import traceback
from contextlib import suppress
from pathlib import Path

from coterie.machine.dependencies.torch_internals import wrap_group_creation
from tests.support.emulated_cuda import python_path

PATIENCE_S = 150
ROOT = Path(__file__).parents[2]


class Process(subprocess.Popen):
    """A child with the methods of `multiprocessing.Process`."""

    exitcode = property(subprocess.Popen.poll)

    def is_alive(self):
        return self.poll() is None

    def join(self, timeout_s=None):
        with suppress(subprocess.TimeoutExpired):
            self.wait(timeout_s)


def fork(log, function, *arguments):
    """Call a function in a new process, which appends its output to `log`."""
    log.parent.mkdir(parents=True, exist_ok=True)
    variables = os.environ | {"PYTHONPATH": python_path(ROOT / "src", ROOT)}
    with log.open("a") as output, tempfile.TemporaryFile() as call:
        pickle.dump((function, arguments), call)
        call.seek(0)
        words = [sys.executable, "-P", "-m", __name__]
        return Process(words, stdin=call, stdout=output, stderr=output, env=variables)


def run_program(words, import_folder, cwd=".", variables=()):
    """Run a script or a module as `__main__`."""
    os.environ.update(variables)
    os.chdir(cwd)
    sys.argv, sys.path[:0] = [*map(str, words)], [str(import_folder)]
    run = runpy.run_path if sys.argv[0].endswith(".py") else runpy.run_module
    run(sys.argv[0], run_name="__main__")


def await_exit(processes, *logs, timeout_s=PATIENCE_S):
    """Return the exit codes. If a process hangs, fail with the stacks of all that still run."""
    for process in processes:
        process.join(timeout_s)
        if process.is_alive():
            _abort(processes)
            output = "\n".join(f"{log.name}:\n{log.read_text()}" for log in logs)
            raise AssertionError(f"A process did not end in time.\n{output}")
    return [process.exitcode for process in processes]


def _abort(processes):
    for process in processes:
        if process.is_alive():
            os.kill(process.pid, signal.SIGABRT)  # faulthandler responds even without the GIL.
            process.join(PATIENCE_S)
            process.kill()


def _run_child():
    faulthandler.enable()
    wrap_group_creation(_keeping_groups)
    function, arguments = pickle.load(sys.stdin.buffer)
    exit_code = 0
    try:
        function(*arguments)
    except SystemExit as end:
        exit_code = end.code or 0
        if not isinstance(exit_code, int):
            print(exit_code, file=sys.stderr)
            exit_code = 1
    except BaseException:
        traceback.print_exc()
        exit_code = 1
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(exit_code)  # Python's own exit would free the groups.


def _keeping_groups(create):
    """Never free a process group, because PyTorch can deadlock when DDP frees one of Gloo.

    DDP joins the group's threads with the GIL held, while one of them may still need the GIL to
    free the last collective. `bind_gloo` protects real ranks, but not a plain run of a script.
    """
    groups = []

    @functools.wraps(create)
    def create_and_keep(*args, **kwargs):
        groups.append(created := create(*args, **kwargs))
        return created

    return create_and_keep


if __name__ == "__main__":
    _run_child()
