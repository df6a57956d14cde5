"""Measures how long a device stands idle while its thread waits for a batch."""

from __future__ import annotations

import time
from collections import deque

import torch

MIN_TIMED_S = 0.001  # A shorter wait is not worth two events of a GPU.


class IdleClock:
    """Times waits without waiting for the device.

    A GPU still runs the previous step while its thread fetches a batch, so it may be idle for much
    less than the thread waits. Events before and after the wait give that time once the GPU has
    reached them. Other devices, and GPUs whose events have no times, count the thread's wait.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._has_events = device.type == "cuda"
        self._began_s: float | None = None
        self._began_event: torch.Event | None = None
        self._last_wait_s = 0.0
        self._idle_s = 0.0
        self._unread: deque[tuple[torch.Event, torch.Event, float]] = deque()

    def start(self) -> None:
        """Begin a wait."""
        is_timed = self._has_events and self._last_wait_s >= MIN_TIMED_S
        self._began_event = self._record() if is_timed else None
        self._began_s = time.perf_counter()

    def stop(self) -> None:
        """End the wait, unless it has ended already."""
        if self._began_s is None:
            return
        self._last_wait_s = time.perf_counter() - self._began_s
        self._began_s = None
        if self._began_event is None:
            self._idle_s += self._last_wait_s
        else:
            self._unread.append((self._began_event, self._record(), self._last_wait_s))

    def take_idle_s(self) -> float:
        """Return the idle time that has become known since the last call."""
        while self._unread and self._unread[0][1].query():
            began, ended, wait_s = self._unread.popleft()
            try:
                self._idle_s += min(wait_s, began.elapsed_time(ended) / 1000)
            except RuntimeError:
                self._has_events = False
                self._idle_s += wait_s
        idle_s, self._idle_s = self._idle_s, 0.0
        return idle_s

    def _record(self) -> torch.Event:
        event = torch.Event(self._device, enable_timing=True)
        event.record(torch.accelerator.current_stream(self._device))
        return event
