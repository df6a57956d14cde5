"""Starts the hosts' commands as copies of this process, so that they need not import anything."""

from __future__ import annotations

import ctypes
import gc
import importlib
import multiprocessing
import os
import runpy
import signal
import subprocess
import sys
import time
from typing import Any

from benchmarks import ROOT
from benchmarks.pace.runs import WORKLOADS, Cluster
from coterie.machine.processes import fork_safety
from tests.support import warm_start

JOINER_IMPORTS = f"""
import coterie.cli
from coterie.launch.processes.joining_agent import AGENT_MODULE, import_torch
import_torch(AGENT_MODULE)
import os, {WORKLOADS}
os._exit(0)
"""


def time_joiner_imports() -> float:
    """Return the seconds in which `coterie join` imports. This process imports far more."""
    began_s = time.monotonic()
    subprocess.run([sys.executable, "-c", JOINER_IMPORTS], check=True, cwd=ROOT)
    return time.monotonic() - began_s


def prepare_forks() -> None:
    """Import the libraries.

    The process first restarts itself, to make room for the copies' command lines.
    """
    padding = "-Xpadding=" + " " * warm_start.COMMAND_LINE_BYTES
    if padding not in sys.orig_argv:
        os.execv(sys.executable, [sys.executable, padding, *sys.orig_argv[1:]])
    os.environ["OMP_WAIT_POLICY"] = "PASSIVE"  # as the command chooses on a busy machine
    os.environ["OMP_NUM_THREADS"] = "1"
    for name in (*warm_start.PRELOADED, WORKLOADS):
        if name.startswith(("coterie", "torch", WORKLOADS)):
            importlib.import_module(name)
    gc.freeze()
    fork_safety.stop_thread_pools()


class _Command(multiprocessing.context.ForkProcess):
    def poll(self) -> int | None:
        return self.exitcode

    def wait(self) -> int | None:
        self.join()
        return self.exitcode


class ForkedCluster(Cluster):
    """All hosts start at once, without the time of their imports."""

    def start(self, name: str, *words: str, **variables: str) -> Any:
        command = _Command(target=self._run, args=(name, words, variables))
        command.start()
        return command

    def _run(self, name: str, words: tuple[str, ...], variables: dict[str, str]) -> None:
        self.bed.move_in(name)
        network = self.bed.links.enter(name)[1].removeprefix("--net=")
        holder = self._machines[name].enter()[1].removeprefix("--target=")
        for path in (network, f"/proc/{holder}/ns/uts", f"/proc/{holder}/ns/mnt"):
            with open(path) as space:
                if ctypes.CDLL(None, use_errno=True).setns(space.fileno(), 0):
                    raise OSError(ctypes.get_errno(), f"Could not enter {path}. Run as root.")
        os.setsid()
        os.chdir(self.work(name))
        os.environ.update(self._environment(name), PYTHONHASHSEED="0", **variables)
        with (self.folder / f"{name}.log").open("a") as log:
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        fork_safety.reseed()
        warm_start.serve_from_copy()
        sys.orig_argv = [sys.executable, *words]
        sys.argv = list(words[1:])
        runpy.run_module(words[1], run_name="__main__", alter_sys=True)


class ForkedJoiners(ForkedCluster):
    """The first host really imports the libraries, and the others sleep for the time of that."""

    def __init__(self, *arguments: Any, import_s: float) -> None:
        super().__init__(*arguments)
        self._import_s = import_s

    def start(self, name: str, *words: str, **variables: str) -> Any:
        if name == self._cell.names[0]:
            return Cluster.start(self, name, *words, **variables)
        return super().start(name, *words, **variables)

    def _run(self, name: str, words: tuple[str, ...], variables: dict[str, str]) -> None:
        time.sleep(self._import_s)
        super()._run(name, words, variables)
