"""Makes several calls of the user's functions, concurrently where that is safe or requested."""

from __future__ import annotations

import asyncio
import atexit
import inspect
import math
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import suppress
from functools import cache
from typing import Any, NamedTuple

from coterie.machine.processes.signals import INTERRUPT_INTERVAL_S, Overdue, call_until

Call = Callable[[], Any]

_LOOP_LOCK = threading.Lock()


class Outcome(NamedTuple):
    """The result of a call, or its exception, which is `Overdue` if it was ended early."""

    value: Any = None
    error: BaseException | None = None


class CallRunner:
    """Awaits asynchronous functions together, and calls the others in turn or in threads.

    Without threads, functions run in the calling thread, because libraries with signal-based
    time-outs need the main one. Setting `abandoned` ends the calls that are in progress.
    """

    def __init__(
        self,
        timeout_s: float | None = None,
        num_threads: int = 1,
        abandoned: threading.Event | None = None,
    ) -> None:
        self.timeout_s = timeout_s
        self._num_threads = num_threads
        self._abandoned = abandoned or threading.Event()

    def run(self, calls: Sequence[Call]) -> list[Outcome]:
        """Return the outcomes of the calls in their order. Each call has its own time limit."""
        can_interrupt = threading.current_thread() is threading.main_thread()
        if self._num_threads > 1 or (self.timeout_s and not can_interrupt):
            slots = asyncio.Semaphore(self._num_threads)
            return self._gather([self._call_in_thread(each, slots) for each in calls])
        outcomes = [*map(self._call, calls)]
        if not any(inspect.isawaitable(each.value) for each in outcomes):
            return outcomes
        return self._gather([*map(self._awaited, outcomes)])

    def _call(self, call: Call) -> Outcome:
        if self._abandoned.is_set():
            return Outcome(error=Overdue())
        end_s = time.monotonic() + (self.timeout_s or math.inf)
        is_abandoned = self._abandoned.is_set
        try:
            return Outcome(call_until(call, lambda: is_abandoned() or time.monotonic() > end_s))
        except (Exception, SystemExit, Overdue) as error:
            return Outcome(error=error)

    async def _call_in_thread(self, call: Call, slots: asyncio.Semaphore) -> Outcome:
        async with slots:
            waited = await self._awaited(Outcome(asyncio.wrap_future(_in_thread(call))))
        return waited if waited.error else await self._awaited(waited.value)

    async def _awaited(self, outcome: Outcome) -> Outcome:
        if not inspect.isawaitable(outcome.value):
            return outcome
        limit = asyncio.timeout(self.timeout_s)
        try:
            async with limit:
                return Outcome(await outcome.value)
        except (Exception, SystemExit, asyncio.CancelledError) as error:
            return Outcome(error=Overdue() if limit.expired() else error)

    def _gather(self, coroutines: Sequence[Any]) -> list[Outcome]:
        async def gather() -> list[Outcome]:
            tasks = [*map(asyncio.ensure_future, coroutines)]
            while not all(each.done() for each in tasks):
                await asyncio.wait(tasks, timeout=INTERRUPT_INTERVAL_S)
                if self._abandoned.is_set():
                    break
            return [Outcome(error=Overdue()) if each.cancel() else each.result() for each in tasks]

        def run() -> list[Outcome]:
            with _LOOP_LOCK:
                return _event_loop().run_until_complete(gather())

        try:
            # A notebook's main thread already runs a loop, so it cannot run ours.
            outcome = _in_thread(run).result() if _has_running_loop() else Outcome(run())
        except KeyboardInterrupt:
            self._abandoned.set()
            raise
        if outcome.error:
            raise outcome.error
        return list(outcome.value)


@cache
def _event_loop() -> asyncio.AbstractEventLoop:
    """Return the loop of all asynchronous functions, whose clients cannot change their loop."""
    loop = asyncio.new_event_loop()
    atexit.register(lambda: loop.is_running() or loop.close())
    return loop


def _has_running_loop() -> bool:
    with suppress(RuntimeError):
        return asyncio.get_running_loop().is_running()
    return False


def _in_thread(call: Call) -> Future[Outcome]:
    """Start a call in a thread for which the process does not wait at its exit."""
    result = Future[Outcome]()
    result.set_running_or_notify_cancel()

    def run() -> None:
        try:
            result.set_result(Outcome(call()))
        except BaseException as error:
            result.set_result(Outcome(error=error))

    threading.Thread(target=run, daemon=True).start()
    return result
