"""Handles the signals that stop a run or wake the coordinator."""

from __future__ import annotations

import os
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

# Asks a process to save its state and stop; Windows delivers SIGTERM to no process.
GRACEFUL_STOP_SIGNAL: int = getattr(signal, "SIGBREAK", signal.SIGTERM)


# Whether a checkpoint can be saved is not yet known when this is printed.
STOPPING_TEXT = "Stopping the run. Press Ctrl-C again to stop without saving."


@contextmanager
def call_on_interrupt(on_interrupt: Callable[[], object]) -> Iterator[threading.Event]:
    """Call a function on Ctrl-C and SIGTERM, and acknowledge the first signal immediately.

    A repeated SIGTERM is ignored: a scheduler and a wrapper script may each send one, and the
    second would stop the run without saving. Only the main thread can receive signals. The
    yielded event is set at once, whereas the function waits for the end of a call of C code.
    """
    signalled = threading.Event()
    if threading.current_thread() is not threading.main_thread():
        yield signalled
        return
    with _answered(signalled, signal.SIGINT, signal.SIGTERM), _handled(on_interrupt):
        yield signalled


def signal_main_thread(number: signal.Signals) -> None:
    """Have the main thread handle a signal, and wake it from a wait where that is possible."""
    if hasattr(signal, "pthread_kill"):
        signal.pthread_kill(threading.main_thread().ident or 0, number)
    else:
        signal.raise_signal(number)


@contextmanager
def _answered(signalled: threading.Event, *numbers: int) -> Iterator[None]:
    """Print a notice when a signal arrives, even if the main thread is in a long call."""
    read_fd, write_fd = os.pipe()
    if os.name == "posix":
        os.set_blocking(write_fd, False)

    def answer() -> None:
        with open(read_fd, "rb", buffering=0) as reader:
            while received := reader.read(1):  # to the end, as a closed pipe would break others
                if received[0] in numbers and not signalled.is_set():
                    signalled.set()
                    print(f"{STOPPING_TEXT}\n", end="", file=sys.stderr, flush=True)

    threading.Thread(target=answer, daemon=True).start()
    previous = signal.set_wakeup_fd(write_fd, warn_on_full_buffer=False)
    try:
        yield
    finally:
        signal.set_wakeup_fd(previous)
        os.close(write_fd)


@contextmanager
def _handled(on_interrupt: Callable[[], object]) -> Iterator[None]:
    has_had_sigterm = False

    # Not a bound method: `signal` calls repr() on its handler, which may be that of a data set.
    def handle(number: int, frame: object) -> None:
        nonlocal has_had_sigterm
        if number == signal.SIGTERM:
            if has_had_sigterm:
                return
            has_had_sigterm = True
        on_interrupt()

    previous = {number: signal.signal(number, handle) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


@contextmanager
def wake_on_signals(on_stop_signal: Callable[[int], None]) -> Iterator[socket.socket]:
    """Yield a socket that becomes readable when a child process ends or a signal arrives.

    `GRACEFUL_STOP_SIGNAL` and SIGINT call `on_stop_signal` with their number.
    """
    wakeup_socket, signal_socket = socket.socketpair()
    wakeup_socket.setblocking(False)
    signal_socket.setblocking(False)
    previous = signal.set_wakeup_fd(signal_socket.fileno())
    if hasattr(signal, "SIGCHLD"):  # elsewhere the end of a child is noticed at the next tick
        signal.signal(signal.SIGCHLD, lambda *_: None)
    for number in (GRACEFUL_STOP_SIGNAL, signal.SIGINT):
        signal.signal(number, lambda number, _: on_stop_signal(number))
    try:
        yield wakeup_socket
    finally:
        signal.set_wakeup_fd(previous)
        wakeup_socket.close()
        signal_socket.close()


def drain(wakeup_socket: socket.socket) -> None:
    """Read what signals wrote, so that the socket is readable only after the next one."""
    try:
        while wakeup_socket.recv(4096):
            continue
    except BlockingIOError:
        return
