"""Measures the round trip and the bandwidth of a link separately, over any channel.

One large message says little about a link with a long round trip, because TCP starts slowly and
doubles its rate once in each round trip. The probe therefore streams messages until the rate has
stopped growing, as BBR does (Cardwell et al. 2016), and reports the rate from then on.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from queue import SimpleQueue
from typing import Any, NamedTuple

MIN_PINGS, MAX_PINGS = 2, 5  # The first ping may have to open the connection.
PINGS_S = 0.25  # After this long, further pings are not worth their time.
MIN_INTERVAL_S = 0.04  # Rates over shorter times show the pauses of a processor.
GROWTH = 1.25  # A rate that rises by less than this factor in an interval has stopped growing.
NUM_STEADY_INTERVALS = 3
WINDOW_INTERVALS = 3  # The open bytes last this many intervals, which keeps ahead of TCP's growth.
MIN_WINDOW_BYTES = 1 << 15
MESSAGES_PER_WINDOW = 16
MIN_MESSAGE_BYTES, MAX_MESSAGE_BYTES = 1 << 12, 1 << 18
# A fast link gets this many bytes, plus those that it carries in `BUDGET_ROUND_TRIPS`.
BUDGET_BYTES = 1 << 21
BUDGET_ROUND_TRIPS = 12
MAX_BUDGET_BYTES = 1 << 26
MAX_STREAM_S, MAX_STREAM_INTERVALS = 5.0, 16  # The longer of these limits applies.
FIRST_WINDOW_BYTES = 14_600  # TCP sends ten segments in its first round trip (RFC 6928).
MIN_TRANSFER_S = 0.1  # A shorter transfer says too little about the bandwidth.
SMOOTHING = 0.3  # of corrections that lower the bandwidth
MIN_S = 1e-6  # Clocks may not resolve shorter times.


class LinkEstimate(NamedTuple):
    """The round trip of a link, and the bandwidth of its slower direction."""

    round_trip_s: float
    bytes_per_s: float

    def corrected(self, num_bytes: int, seconds: float) -> LinkEstimate:
        """Correct the bandwidth with a real transfer, timed until its acknowledgement.

        A transfer proves that the link is at least that fast. It lowers the estimate only
        gradually, and only if it lasted much longer than TCP needs to reach its full rate.

        >>> link = LinkEstimate(round_trip_s=0.15, bytes_per_s=1e6)
        >>> link.corrected(8_000_000, 2.15).bytes_per_s, link.corrected(20_000, 0.4) == link
        (4000000.0, True)
        >>> round(link.corrected(10_000_000, 20.0).bytes_per_s, -4)
        820000.0
        """
        if (sending_s := seconds - self.round_trip_s) < MIN_TRANSFER_S or num_bytes <= 0:
            return self
        if num_bytes / sending_s >= self.bytes_per_s:
            return self._replace(bytes_per_s=num_bytes / sending_s)
        in_flight_bytes = self.bytes_per_s * self.round_trip_s
        start_s = self.round_trip_s * math.log2(max(1.0, in_flight_bytes / FIRST_WINDOW_BYTES))
        if sending_s < 2 * start_s or num_bytes < MAX_MESSAGE_BYTES:
            return self
        ratio = min(1.0, num_bytes / (sending_s - start_s) / self.bytes_per_s)
        return self._replace(bytes_per_s=self.bytes_per_s * ratio**SMOOTHING)


class LinkProbe:
    """Decides which messages to send, from the times at which earlier ones were echoed.

    Call `next_sizes` at the start and after each `add_echo`, until `is_done`.
    """

    def __init__(self) -> None:
        self._open = deque[tuple[float, int]]()  # when each message was sent, and its size
        self._pings_s: list[float] = []
        self._echoes: list[tuple[float, int]] = []  # each time, with the bytes that were back
        self._interval = self._steady = 0  # the echoes at which these periods began
        self._num_steady = 0
        self._best_bytes_per_s = 0.0  # of any interval
        self._window_bytes = MIN_WINDOW_BYTES
        self._sent_bytes = 0
        self._is_ending = False

    @property
    def is_done(self) -> bool:
        """Whether the last message has been echoed."""
        return self._is_ending and not self._open

    def next_sizes(self, now_s: float) -> list[int]:
        """Return the sizes in bytes of the messages to send now."""
        if self._is_pinging:
            sizes = [] if self._open else [0]
        else:
            self._echoes = self._echoes or [(now_s, 0)]
            size = self._window_bytes // MESSAGES_PER_WINDOW
            size = min(max(size, MIN_MESSAGE_BYTES), MAX_MESSAGE_BYTES)
            free_bytes = self._window_bytes - self._sent_bytes + self._echoes[-1][1]
            sizes = [] if self._is_ending else [size] * (free_bytes // size)
        self._open.extend((now_s, size) for size in sizes)
        self._sent_bytes += sum(sizes)
        return sizes

    def add_echo(self, now_s: float) -> None:
        """Record that the oldest open message has been echoed."""
        sent_s, num_bytes = self._open.popleft()
        if self._is_pinging:
            self._pings_s.append(max(MIN_S, now_s - sent_s))
            return
        self._echoes.append((now_s, self._echoes[-1][1] + num_bytes))
        if self._is_ending:
            return
        interval_s = max(self._round_trip_s, MIN_INTERVAL_S)
        if now_s - self._echoes[self._interval][0] >= interval_s:
            self._end_interval()
        bytes_per_s = max(self._best_bytes_per_s, self._rate_since(self._recent(interval_s)))
        wanted_bytes = min(bytes_per_s * interval_s * WINDOW_INTERVALS, self._budget_bytes() / 2)
        self._window_bytes = max(self._window_bytes, int(wanted_bytes))
        self._is_ending = (
            self._num_steady >= NUM_STEADY_INTERVALS
            or self._sent_bytes >= self._budget_bytes()
            or now_s - self._echoes[0][0] >= max(MAX_STREAM_S, MAX_STREAM_INTERVALS * interval_s)
        )

    def estimate(self) -> LinkEstimate:
        """Return the result, once the probe is done."""
        # Traffic shaping lets the first bytes pass at once, so those never count.
        third_bytes = self._echoes[-1][1] / 3
        third = next(i for i, (_, num_bytes) in enumerate(self._echoes) if num_bytes >= third_bytes)
        start = min(max(third, self._steady), len(self._echoes) - 2)
        # Echoes that a busy processor has read all at once would show any rate.
        limit_bytes_per_s = self._window_bytes / self._round_trip_s
        return LinkEstimate(self._round_trip_s, min(self._rate_since(start), limit_bytes_per_s))

    @property
    def _is_pinging(self) -> bool:
        num_pings = len(self._pings_s)
        return num_pings < MIN_PINGS or (num_pings < MAX_PINGS and sum(self._pings_s) < PINGS_S)

    @property
    def _round_trip_s(self) -> float:
        return min(self._pings_s)  # Longer ones waited for a processor or in a queue.

    def _end_interval(self) -> None:
        bytes_per_s = self._rate_since(self._interval)
        self._interval = len(self._echoes) - 1
        if bytes_per_s > GROWTH * self._best_bytes_per_s:
            self._best_bytes_per_s = bytes_per_s
            self._steady = self._interval
            self._num_steady = 0
        else:
            self._num_steady += 1

    def _recent(self, seconds: float) -> int:
        """Return the last echo that is at least this old, or else the first one."""
        limit_s = self._echoes[-1][0] - seconds
        older = (i for i in reversed(range(len(self._echoes))) if self._echoes[i][0] <= limit_s)
        return next(older, 0)

    def _rate_since(self, echo: int) -> float:
        (began_s, before_bytes), (now_s, num_bytes) = self._echoes[echo], self._echoes[-1]
        return (num_bytes - before_bytes) / max(MIN_S, now_s - began_s)

    def _budget_bytes(self) -> float:
        bytes_per_s = max(self._best_bytes_per_s, self._rate_since(0))
        in_flight_bytes = bytes_per_s * self._round_trip_s
        return min(BUDGET_BYTES + BUDGET_ROUND_TRIPS * in_flight_bytes, MAX_BUDGET_BYTES)


def probe_link(echo: Callable[[int], Future[Any]]) -> LinkEstimate:
    """Measure a link, and block until that is done.

    `echo(num_bytes)` sends a message of this size, which the other side returns. It must not
    block. Its future has to fail if the other side is lost, and that error is raised here.
    """
    probe = LinkProbe()
    ended = SimpleQueue[tuple[float, Future[Any]]]()
    while not probe.is_done:
        for num_bytes in probe.next_sizes(time.perf_counter()):
            echo(num_bytes).add_done_callback(lambda done: ended.put((time.perf_counter(), done)))
        now_s, done = ended.get()
        done.result()
        probe.add_echo(now_s)
    return probe.estimate()
