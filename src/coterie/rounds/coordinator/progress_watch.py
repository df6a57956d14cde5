"""Watches a run whose own loop calls the user's code, and so cannot notice that it is stuck."""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import suppress

from coterie.machine.processes.activity_meter import ActivityMeter
from coterie.machine.processes.child_process import EXIT_INTERRUPTED
from coterie.machine.processes.signals import call_on_interrupt, signal_main_thread
from coterie.rounds.coordinator.stalls import STOP_TIMEOUT_S, StallReporter, StopDeadline
from coterie.runs.folder.requests import take_request
from coterie.runs.limits import INTERRUPTED
from coterie.runs.log import events
from coterie.runs.recorder import RunEnd, RunRecorder
from coterie.tracebacks import where_thread_stands

TICK_S = 1.0
UNWIND_TIMEOUT_S = 10.0

Rescue = Callable[[], object]  # saves what a stuck run has finished


def train_watched(
    run: RunRecorder, name: str, train: Callable[[], RunEnd], rescue: Rescue
) -> RunEnd:
    """Call `train` under a `ProgressWatch`, and let Ctrl-C and SIGTERM stop the run."""
    with call_on_interrupt(run.interrupt) as signalled:
        return ProgressWatch(run, name, rescue, signalled).call(train)


class ProgressWatch:
    """Reports where the calling thread stands while it does not poll for the run's requests.

    If the run is to stop, the thread gets KeyboardInterrupt once `StopDeadline` has passed. If that
    does not free it, as in a call of C code, another thread saves and the process exits.
    """

    def __init__(
        self, run: RunRecorder, name: str, rescue: Rescue, signalled: threading.Event
    ) -> None:
        self._run = run
        self._name = name
        self._rescue = rescue
        self._signalled = signalled
        self._watched = threading.current_thread()
        self._is_closed = threading.Event()
        self._stalls, self._deadline = StallReporter(self._log), StopDeadline()
        self._meter = ActivityMeter()
        self._has_interrupted = False
        self._rescuing = threading.Lock()  # It is never released, so the rescue happens once.

    def call(self, train: Callable[[], RunEnd]) -> RunEnd:
        """Return the result of `train`, or end the run as interrupted if that is stuck."""
        thread = threading.Thread(target=self._watch, daemon=True)
        thread.start()
        try:
            return train()
        except KeyboardInterrupt:
            if not self._has_interrupted:
                raise
            self._rescuing.acquire()
            self._rescue()
            return self._run.finish(INTERRUPTED)
        finally:
            self._is_closed.set()
            thread.join(TICK_S)

    def _watch(self) -> None:
        now_s = 0.0  # Time is counted in ticks, so a pause of the whole process does not count.
        while not self._is_closed.wait(TICK_S):
            self._check(now_s := now_s + 1.0)

    def _check(self, now_s: float) -> None:
        run = self._run
        self._stalls.check(now_s, run.num_polls, self._places)
        if self._stalls.gap_s(now_s) and take_request(run.folder, "stop"):
            run.is_interrupted = True
        is_stopping = run.is_interrupted or self._signalled.is_set()
        if not is_stopping or self._watched is not threading.main_thread():
            return
        is_saving = run.is_saving or self._meter.read() == "writing"
        is_unwinding = self._has_interrupted and not self._rescuing.locked()
        usual_gap_s = 0.0 if self._has_interrupted else self._stalls.usual_gap_s
        timeout_s = UNWIND_TIMEOUT_S if is_unwinding else STOP_TIMEOUT_S
        if self._deadline.has_passed(now_s, run.num_polls, is_saving, usual_gap_s, timeout_s):
            self._escalate()
            self._deadline = StopDeadline()

    def _escalate(self) -> None:
        if not self._has_interrupted:
            self._log(events.RunWarning(text=self._deadline.explain(self._places())))
            self._has_interrupted = self._run.is_interrupted = True
            self._signalled.set()
            signal_main_thread(signal.SIGINT)
        elif hasattr(sys, "ps1") or "ipykernel" in sys.modules:
            return  # An interactive session holds other work.
        elif self._rescuing.acquire(blocking=False):
            threading.Thread(target=self._exit, args=(self._rescue,), daemon=True).start()
        else:  # The rescue is stuck too, for example on a GPU that hangs.
            self._exit(lambda: None)

    def _exit(self, rescue: Rescue) -> None:
        try:
            rescue()
            self._run.finish(INTERRUPTED)
        finally:
            os._exit(EXIT_INTERRUPTED)

    def _places(self) -> dict[str, str]:
        return {self._name: where_thread_stands(self._watched.ident or 0)}

    def _log(self, event: events.Record) -> None:
        with suppress(Exception):  # The user's `show` may work only in its own thread.
            self._run.log(event)
