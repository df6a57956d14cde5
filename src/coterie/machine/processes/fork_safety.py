"""Checks whether this process can be forked, and makes a forked copy look like a new process."""

from __future__ import annotations

import functools
import os
import signal
import sys
import threading
from collections.abc import Callable, Sequence
from pathlib import Path

OWN_PROCESS = Path("/proc/self")
ACCELERATOR_DEVICES = ("/dev/nvidia", "/dev/kfd", "/dev/dri/", "/dev/dxg", "/dev/accel")
FORK_AWARE_THREADS = ("jemalloc_bg_thd",)  # PyArrow's allocator has its own fork handlers.
ARGUMENT_FIELDS = slice(45, 47)  # arg_start and arg_end in /proc/PID/stat, after the name
PARENT_CHECK_S = 1.0


def fork_hazard(process: Path = OWN_PROCESS) -> str:
    """Return why a forked copy of this process might hang or fail, or "" if forking is safe."""
    names = [(task / "comm").read_text().strip() for task in (process / "task").iterdir()]
    if sum(name not in FORK_AWARE_THREADS for name in names) > 1:
        return "a library has started a thread"
    open_files = [os.path.realpath(path) for path in (process / "fd").iterdir()]
    if any(path.startswith(ACCELERATOR_DEVICES) for path in open_files):
        return "a library has initialised an accelerator"
    if any("anon_inode:" in path for path in open_files):  # All copies would share its events.
        return "a library has opened an event queue"
    return ""


def stop_thread_pools() -> None:
    """Fork once, which makes OpenBLAS end its threads until it needs them again."""
    if not (pid := os.fork()):
        os._exit(0)
    os.waitpid(pid, 0)


def reseed() -> None:
    """Give NumPy and torch new random seeds. Python reseeds its own generator after a fork."""
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()
    if torch := sys.modules.get("torch"):
        torch.default_generator.seed()


def call_in_forked_children(function: Callable[[], object]) -> None:
    """Have every later copy of this process call a function. Windows makes no such copies."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=function)


@functools.cache
def protect_forked_children() -> None:
    """Make children such as DataLoader workers survive a SIGTERM that the agent did not send.

    The agent needs them for its last steps, and PyTorch raises an exception when a worker dies.
    """
    if hasattr(signal, "sigtimedwait"):  # only this call tells who sent a signal
        os.register_at_fork(after_in_child=_defer_sigterm)


def _defer_sigterm() -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    threading.Thread(target=_end_with_parent, args=(os.getppid(),), daemon=True).start()


def _end_with_parent(parent_pid: int) -> None:
    """After a SIGTERM, end this process once its parent has sent one too, or has ended."""
    received: signal.struct_siginfo | None = signal.sigwaitinfo({signal.SIGTERM})
    while os.getppid() == parent_pid and not (received and received.si_pid == parent_pid):
        received = signal.sigtimedwait({signal.SIGTERM}, PARENT_CHECK_S)
    os._exit(0)  # as DataLoader workers do; PyTorch reports any other exit code as an error


def set_command_line(words: Sequence[str]) -> None:
    """Change the command line that `ps` shows, or raise OSError if the original one is shorter."""
    fields = (OWN_PROCESS / "stat").read_text().rpartition(")")[2].split()
    start, end = map(int, fields[ARGUMENT_FIELDS])
    text = b"\0".join(map(os.fsencode, words))
    if len(text) >= end - start:
        raise OSError("the command line is too long")
    with (OWN_PROCESS / "mem").open("r+b", buffering=0) as memory:
        memory.seek(start)
        memory.write(text.ljust(end - start, b"\0"))
