"""Attends to a rank from a thread: passes on SIGTERM, and says where the script stands."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import psutil

from coterie.cluster.transport.control.rank_messages import HANDLER_S
from coterie.rounds.agents.runtime.script_sigterm import script_sigterm
from coterie.scripts.ranks.contract import RankLink
from coterie.scripts.ranks.files.barriers import transferring
from coterie.scripts.ranks.restore.observe import Training
from coterie.tracebacks import frames_of_thread, where_thread_stands

TICK_S = 0.25
IDLE_S = 2.0  # without a step, after which the place of the script is reported
MEETING_S = 5.0  # for which the script's handler waits for Coterie's own checkpoint
ACTIVE_BYTES = 1 << 18  # Logs and these reports take much longer to write as much.
_WAITING_MODULES = (
    *("torch.distributed", "torch.nn.parallel", "torch.autograd"),
    *("coterie.scripts.ranks.backend", "coterie.scripts.ranks.restore.peers"),
    "coterie.scripts.ranks.strategy",
)
_LOCK_MODULES = ("threading", "concurrent.", "coterie.cluster.transport")


class Attendant:
    """Create it in the script's thread, before the script runs."""

    def __init__(self, link: RankLink, training: Training, delay_s: Callable[[], float]) -> None:
        """`delay_s` returns how long a SIGTERM should wait before it reaches the script."""
        self._link = link
        self._training = training
        self._delay_s = delay_s
        self._thread_id = threading.get_ident()
        self._closed = threading.Event()
        self._requested_s = self._called_s = math.inf
        self.is_saving = False  # whether Coterie is taking a snapshot
        threading.Thread(target=self._run, daemon=True).start()

    @property
    def is_handler_due(self) -> bool:
        """Whether the script should receive SIGTERM, and has not yet."""
        is_requested = self._link.is_termination_requested and script_sigterm.has_handler
        return is_requested and not script_sigterm.was_delivered

    @property
    def is_script_ending(self) -> bool:
        """Whether the script still has time to save and end by itself."""
        if script_sigterm.was_delivered:
            return time.monotonic() < self._called_s + HANDLER_S
        return self.is_handler_due

    def call_handler(self) -> None:
        """Send SIGTERM to the script, unless it has received one."""
        self._called_s = min(self._called_s, time.monotonic())
        script_sigterm.deliver()

    def close(self) -> None:
        """End the thread."""
        self._closed.set()

    def _run(self) -> None:
        num_steps = 0
        stepped_s = time.monotonic()
        reported = None
        due_s = 0.0
        while not self._closed.wait(TICK_S):
            now_s = time.monotonic()
            if transferring.is_set():  # A handler's time to save excludes a slow link.
                self._called_s += TICK_S
            if self.is_handler_due:
                self._requested_s = min(self._requested_s, now_s)
                if now_s >= self._requested_s + self._delay_s():
                    self.call_handler()
            if num_steps != self._training.position.num_steps:
                num_steps = self._training.position.num_steps
                stepped_s = now_s
            if now_s >= due_s:
                place = self._place(now_s) if now_s > stepped_s + IDLE_S else None
                if place != reported:
                    self._link.report_place(reported := place)
                due_s = now_s + IDLE_S

    def _place(self, now_s: float) -> dict[str, object]:
        frames = frames_of_thread(self._thread_id)
        modules = (str(frame.f_globals.get("__name__")) for frame in frames)
        innermost = next((each for each in modules if not each.startswith(_LOCK_MODULES)), "")
        work = self._training.num_batches + _written_bytes() // ACTIVE_BYTES
        return {
            "where": where_thread_stands(self._thread_id),
            "is_waiting": innermost.startswith(_WAITING_MODULES),
            "work": work + int(now_s) * (self.is_saving or transferring.is_set()),
        }


def _written_bytes() -> int:
    """Return what this process has written. macOS counts that only for the whole machine."""
    with suppress(psutil.Error, OSError, AttributeError):
        counters: Any = getattr(psutil.Process(), "io_counters", psutil.disk_io_counters)()
        return int(getattr(counters, "write_chars", counters.write_bytes))
    return 0
