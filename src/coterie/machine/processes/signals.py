"""Sends and handles the signals that stop a run or wake the coordinator.

Windows cannot send a signal to one process. There, a process waits for named events instead, and
raises SIGTERM or SIGINT in itself, so that the same handlers work on every system.
"""

from __future__ import annotations

import functools
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress

import psutil

from coterie.machine import windows

SIGKILL, SIGSEGV, SIGABRT = 9, 11, 6  # Exit codes use these numbers on every system.
# Whether a checkpoint can be saved is not yet known when this is printed.
STOPPING_TEXT = "Stopping the run. Press Ctrl-C again to stop without saving."
INTERRUPT_INTERVAL_S = 0.05


@functools.cache
def receive_signals() -> None:
    """Let other processes reach this one with `send_signal`, which would otherwise kill it."""
    if sys.platform == "win32":
        for number in (signal.SIGINT, signal.SIGTERM):
            deliver = functools.partial(send_signal, os.getpid(), number)
            windows.watch_event(_event_name(os.getpid(), number), deliver)


def send_signal(pid: int, number: int) -> None:
    """Send SIGINT, SIGTERM or SIGKILL to a process, unless it has ended."""
    if sys.platform != "win32":
        with suppress(ProcessLookupError):
            os.kill(pid, number)
    elif pid == os.getpid() and number != SIGKILL and signal.getsignal(number) != signal.SIG_DFL:
        signal.raise_signal(number)
    elif pid == os.getpid() or not windows.set_event(_event_name(pid, number)):
        with suppress(psutil.Error):  # Windows denies access to a process that is ending.
            psutil.Process(pid).kill()


def _event_name(pid: int, number: int) -> str:
    return f"coterie-signal-{pid}-{number:d}"


class Alarm:
    """Interrupts the main thread with a function after a time. It does nothing on Windows."""

    def __init__(self, ring: Callable[[], object]) -> None:
        is_main = threading.current_thread() is threading.main_thread()
        self._is_active = is_main and hasattr(signal, "SIGALRM")
        if self._is_active:
            self._previous = signal.signal(signal.SIGALRM, lambda *_: ring())

    def set(self, seconds: float) -> None:
        """Start the timer again, or stop it with 0."""
        if self._is_active:
            # The timer repeats, because a signal just before a blocking call does not interrupt it.
            signal.setitimer(signal.ITIMER_REAL, seconds, seconds)

    def close(self) -> None:
        """Stop the timer, and restore the earlier handler."""
        self.set(0.0)
        if self._is_active:
            signal.signal(signal.SIGALRM, self._previous)


@contextmanager
def call_on_interrupt(
    on_interrupt: Callable[[], object], on_sigterm: Callable[[], object] | None = None
) -> Iterator[threading.Event]:
    """Call a function on Ctrl-C and SIGTERM, and acknowledge the first signal immediately.

    If `on_sigterm` is given, SIGTERM calls that function instead.

    A repeated SIGTERM is ignored: a scheduler and a wrapper script may each send one, and the
    second would stop the run without saving. Only the main thread can receive signals. The
    yielded event is set at once, whereas the function waits for the end of a call of C code.
    """
    signalled = threading.Event()
    if threading.current_thread() is not threading.main_thread():
        yield signalled
        return
    with _answered(signalled, signal.SIGINT, signal.SIGTERM), _handled(on_interrupt, on_sigterm):
        yield signalled


def interrupted_by_sigterm() -> AbstractContextManager[None]:
    """Let SIGTERM raise KeyboardInterrupt, as Ctrl-C does."""
    interrupt = functools.partial(signal.default_int_handler, signal.SIGINT, None)
    is_main = threading.current_thread() is threading.main_thread()
    return _handled(interrupt) if is_main else nullcontext()


def signal_main_thread(number: signal.Signals) -> None:
    """Have the main thread handle a signal, and wake it from a wait where that is possible."""
    if hasattr(signal, "pthread_kill"):
        signal.pthread_kill(threading.main_thread().ident or 0, number)
    else:
        signal.raise_signal(number)


class Overdue(BaseException):
    """A call was ended early. Code that catches `Exception` does not stop this."""


def call_until[Result](function: Callable[[], Result], is_due: Callable[[], bool]) -> Result:
    """Call a function, and raise `Overdue` in it once `is_due()`, if this is the main thread.

    The function may still use SIGALRM itself. The signal repeats, because it may catch everything.
    """
    if threading.current_thread() is not threading.main_thread():
        return function()
    number = getattr(signal, "SIGURG", None) or signal.Signals["SIGBREAK"]
    ended = threading.Event()
    is_running = False

    def handle(number: int, frame: object) -> None:
        if is_running and is_due():
            raise Overdue

    def watch() -> None:
        while not ended.wait(INTERRUPT_INTERVAL_S):
            if is_due():
                signal_main_thread(number)

    previous = signal.signal(number, handle)
    watcher = threading.Thread(target=watch, daemon=True)
    watcher.start()
    try:
        is_running = True
        return function()
    finally:
        is_running = False
        ended.set()
        watcher.join()
        signal.signal(number, previous or signal.SIG_DFL)


@contextmanager
def _answered(signalled: threading.Event, *numbers: int) -> Iterator[None]:
    """Print a notice when a signal arrives, even if the main thread is in a long call."""
    reader, writer = socket.socketpair()
    reader.setblocking(True)
    writer.setblocking(False)

    def answer() -> None:
        with reader, suppress(ConnectionError):
            while received := reader.recv(1):  # to the end, as a closed socket would break others
                if received[0] in numbers and not signalled.is_set():
                    signalled.set()
                    print(f"{STOPPING_TEXT}\n", end="", file=sys.stderr, flush=True)

    threading.Thread(target=answer, daemon=True).start()
    previous = signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
    try:
        yield
    finally:
        signal.set_wakeup_fd(previous)
        writer.close()


@contextmanager
def _handled(
    on_interrupt: Callable[[], object], on_sigterm: Callable[[], object] | None = None
) -> Iterator[None]:
    has_had_sigterm = False

    # Not a bound method: `signal` calls repr() on its handler, which may be that of a data set.
    def handle(number: int, frame: object) -> None:
        nonlocal has_had_sigterm
        if number != signal.SIGTERM:
            on_interrupt()
        elif not has_had_sigterm:
            has_had_sigterm = True
            (on_sigterm or on_interrupt)()

    previous = {number: signal.signal(number, handle) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


@contextmanager
def wake_on_signals(on_stop_signal: Callable[[int], None]) -> Iterator[socket.socket]:
    """Yield a socket that becomes readable when a child process ends or a signal arrives.

    SIGTERM and SIGINT call `on_stop_signal` with their number.
    """
    wakeup_socket, signal_socket = socket.socketpair()
    wakeup_socket.setblocking(False)
    signal_socket.setblocking(False)
    previous = signal.set_wakeup_fd(signal_socket.fileno())
    if hasattr(signal, "SIGCHLD"):  # elsewhere the end of a child is noticed at the next tick
        signal.signal(signal.SIGCHLD, lambda *_: None)
    for number in (signal.SIGTERM, signal.SIGINT):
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
