"""The fork server, which imports modules once and then starts processes as copies of itself.

Requests arrive on an inherited socket that has no address. Each one brings a connection of its own,
which carries the command in one direction, and the process ID and the exit code in the other.
"""

from __future__ import annotations

import gc
import importlib
import json
import os
import re
import runpy
import select
import signal
import socket
import sys
import warnings
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass

from coterie.debug_log import set_up_debug_log
from coterie.machine.processes.fork_safety import (
    fork_hazard,
    reseed,
    set_command_line,
    stop_thread_pools,
)
from coterie.machine.processes.parent_process import die_with_parent
from coterie.machine.processes.python_command import module_command
from coterie.machine.processes.signals import drain, wake_on_signals

MAX_REQUEST_BYTES = 1 << 20
# No import reads these variables, so they may differ between the server and its children.
LATE_VARIABLES = (
    "COTERIE_",
    "CUDA_VISIBLE_DEVICES",
    "HIP_VISIBLE_DEVICES",
    "TORCHINDUCTOR_CACHE_DIR",
    # A job has the variables of the terminal in which it was submitted.
    *("_", "PWD", "OLDPWD", "SHLVL", "SSH_", "TMUX", "WINDOWID", "XDG_SESSION", "GNOME_TERMINAL"),
    *("OMP_WAIT_POLICY", "THP_MEM_ALLOC_ENABLE"),  # Coterie sets these, and only for speed.
)


@dataclass(frozen=True)
class _Request:
    connection: socket.socket
    stdin_fd: int
    log_fd: int
    arguments: list[str]  # after `python -m`
    environment: dict[str, str]
    client_pid: int

    def refuse(self, reason: object) -> None:
        """Log why the client has to start a new interpreter, which it does on a disconnection."""
        with suppress(OSError):
            os.write(self.log_fd, f"This process was not forked, because {reason}.\n".encode())
        self.connection.close()

    def close_files(self) -> None:
        os.close(self.stdin_fd)
        os.close(self.log_fd)


def serve(preload: Callable[..., str]) -> None:
    """Run the server that `ForkServer.start` has started, and in each child the requested module.

    `preload` receives the server's arguments and imports modules. It returns why the process must
    not be forked, or "".
    """
    descriptor, parent_pid, *arguments, _padding = sys.argv[1:]
    die_with_parent(int(parent_pid))
    set_command_line(sys.orig_argv[:-1])  # If the system forbids this, clients fall back at once.
    initial_environment = dict(os.environ)
    gc.disable()
    hazard = preload(*arguments)
    gc.freeze()  # Otherwise, a collection in a child would copy every page.
    gc.enable()
    stop_thread_pools()
    with socket.socket(fileno=int(descriptor)) as requests:
        request = _fork_on_request(requests, hazard or fork_hazard())
    if request is None:
        os._exit(0)
    try:
        _become(request, initial_environment)
    except OSError as error:
        request.refuse(error)
        os._exit(1)
    # The server has imported that module on purpose, and errors quote what a process has printed.
    warnings.filterwarnings("ignore", rf"'{re.escape(sys.argv[0])}' found in sys\.modules")
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


def _fork_on_request(requests: socket.socket, hazard: str) -> _Request | None:
    """Return the request in each child, and None in the server once it is no longer useful."""
    children: dict[int, _Request] = {}
    numbers = (signal.SIGCHLD, signal.SIGINT, signal.SIGTERM)
    handlers = {number: signal.getsignal(number) for number in numbers}
    # A scheduler sends SIGTERM to all processes, and the children's exit codes are still needed.
    with wake_on_signals(lambda number: None) as wakeup_socket:
        while True:
            readable, _, _ = select.select([requests, wakeup_socket], [], [])
            drain(wakeup_socket)
            _report_exits(children)
            if requests not in readable:
                continue
            if (request := _receive(requests)) is None:
                return None
            if hazard:
                request.refuse(hazard)
                return None
            if not (pid := os.fork()):
                break
            children[pid] = request
            request.close_files()
    for number, handler in handlers.items():
        signal.signal(number, handler)
    for sibling in children.values():
        sibling.connection.close()
    return request


def _receive(requests: socket.socket) -> _Request | None:
    _, descriptors, _, _ = socket.recv_fds(requests, 1, 3)
    if not descriptors:
        return None
    connection_fd, stdin_fd, log_fd = descriptors
    connection = socket.socket(fileno=connection_fd)
    return _Request(connection, stdin_fd, log_fd, *json.loads(connection.recv(MAX_REQUEST_BYTES)))


def _report_exits(children: dict[int, _Request]) -> None:
    for pid in list(children):
        has_ended, status = os.waitpid(pid, os.WNOHANG)
        if has_ended:
            request = children.pop(pid)
            with request.connection, suppress(OSError):  # The client may have ended.
                request.connection.send(b"exit %d" % os.waitstatus_to_exitcode(status))
                os.kill(request.client_pid, signal.SIGCHLD)  # as if it were the parent


def _become(request: _Request, initial_environment: Mapping[str, str]) -> None:
    """Turn this child into the requested process, or raise OSError."""
    _change_environment(initial_environment, request.environment)
    set_up_debug_log()
    sys.argv = request.arguments
    sys.orig_argv = module_command(*request.arguments)
    set_command_line(sys.orig_argv)  # A restarted coordinator recognises its agents by it.
    for target, source in enumerate((request.stdin_fd, request.log_fd, request.log_fd)):
        os.dup2(source, target)
    reseed()
    importlib.invalidate_caches()
    try:
        request.connection.send(b"pid %d" % os.getpid())
    except OSError:  # The client has withdrawn its request.
        os._exit(1)
    request.connection.close()
    request.close_files()


def _change_environment(initial: Mapping[str, str], wanted: Mapping[str, str]) -> None:
    """Set the requested environment variables, and keep those that imported libraries set."""
    for name in initial.keys() | wanted.keys():
        if wanted.get(name) in (initial.get(name), os.environ.get(name)):
            continue
        if not name.startswith(LATE_VARIABLES):
            raise OSError(f"the variable {name} has changed since the modules were imported")
        if name in wanted:
            os.environ[name] = wanted[name]
        else:
            del os.environ[name]
