"""Forks scripts and commands from one server, which imports the libraries only once."""

import faulthandler
import functools
import gc
import multiprocessing
import os
import runpy
import signal
import sys

from coterie.machine.torch_internals import wrap_group_creation

PATIENCE_S = 150
# A process has only one fork server, so all tests share this list. Missing libraries are ignored.
PRELOADED = [
    *(__name__, "coterie.cli", "coterie.launch.processes.agent_process", "torch._dynamo"),
    *("coterie.scripts.ranks.restore.follow", "lightning", "transformers.trainer"),
    *("transformers.models.llama.modeling_llama", "transformers.models.bert.modeling_bert"),
]
FORKS = multiprocessing.get_context("forkserver")
FORKS.set_forkserver_preload(PRELOADED)


def fork(log, function, *arguments):
    """Call a function in a new process, which appends its output to `log`."""
    log.parent.mkdir(parents=True, exist_ok=True)
    log.touch()
    process = FORKS.Process(target=_run_child, args=(log, function, arguments))
    process.start()
    return process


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


def _run_child(log, function, arguments):
    gc.freeze()  # A collection would copy all the pages of the parent.
    with log.open("a") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    faulthandler.enable()
    wrap_group_creation(_keeping_groups)
    function(*arguments)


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
