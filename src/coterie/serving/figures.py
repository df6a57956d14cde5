"""Counts a server's requests and batches for its metrics, its event log and `coterie top`."""

from __future__ import annotations

import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

# The upper bounds of the histogram's buckets. A final bucket holds all longer latencies.
LATENCY_LIMITS_S = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
FIRST_TOKEN_LIMITS_S = (0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0, 120.0)
MAX_RECENT = 100_000  # latencies between two events


@dataclass
class GenerationFigures:
    """Totals of generated text. A request may have several responses, each with its prompt."""

    num_prompt_tokens: int = 0
    num_cached_tokens: int = 0  # of prompts
    num_generated_tokens: int = 0
    num_drafted_tokens: int = 0
    num_accepted_tokens: int = 0  # of drafts
    num_waiting: int = 0  # requests without a token so far
    num_running: int = 0
    first_token_counts: list[int] = field(
        default_factory=lambda: [0] * (len(FIRST_TOKEN_LIMITS_S) + 1)
    )
    first_token_sum_s: float = 0.0

    def count_drafts(self, num_drafted: int, num_accepted: int) -> None:
        """Count the tokens of speculative decoding."""
        self.num_drafted_tokens += num_drafted
        self.num_accepted_tokens += num_accepted

    @contextmanager
    def request(self) -> Iterator[Callable[[int, int, int], None]]:
        """Count a request while it is open, and yield the function to call for each token.

        That takes the number of the response, and its prompt's tokens in all and from the cache.

        >>> figures = GenerationFigures()
        >>> with figures.request() as count:
        ...     count(0, 40, 32), count(0, 40, 32), figures.num_running
        (None, None, 1)
        >>> figures.num_prompt_tokens, figures.num_generated_tokens, figures.num_running
        (40, 2, 0)
        """
        start_s = time.perf_counter()
        begun = set[int]()

        def count(response: int, num_prompt: int, num_cached: int) -> None:
            if not begun:
                wait_s = time.perf_counter() - start_s
                self.first_token_counts[bisect_left(FIRST_TOKEN_LIMITS_S, wait_s)] += 1
                self.first_token_sum_s += wait_s
                self.num_waiting, self.num_running = self.num_waiting - 1, self.num_running + 1
            if response not in begun:
                begun.add(response)
                self.num_prompt_tokens += num_prompt
                self.num_cached_tokens += num_cached
            self.num_generated_tokens += 1

        self.num_waiting += 1
        try:
            yield count
        finally:
            self.num_waiting -= not begun
            self.num_running -= bool(begun)


@dataclass
class ServingFigures:
    """Totals since the server started. Only its event loop changes them."""

    num_by_status: Counter[int] = field(default_factory=Counter)
    latency_counts: list[int] = field(default_factory=lambda: [0] * (len(LATENCY_LIMITS_S) + 1))
    latency_sum_s: float = 0.0
    recent_latencies_s: list[float] = field(default_factory=list)
    num_batches: int = 0
    num_rows: int = 0
    model_s: float = 0.0  # time spent in the model
    num_waiting_rows: int = 0
    num_forwarded: int = 0  # a front's open requests, apart from those for generated text
    version: str = ""  # the version of the served weights, if it is known
    generation: GenerationFigures = field(default_factory=GenerationFigures)

    def add_response(self, latency_s: float) -> None:
        """Count a successful request, timed from its last byte to its response."""
        self.num_by_status[200] += 1
        self.latency_counts[bisect_left(LATENCY_LIMITS_S, latency_s)] += 1
        self.latency_sum_s += latency_s
        if len(self.recent_latencies_s) < MAX_RECENT:
            self.recent_latencies_s.append(latency_s)

    def add_batch(self, num_rows: int, seconds: float) -> None:
        """Count a batch that the model has computed."""
        self.num_batches += 1
        self.num_rows += num_rows
        self.model_s += seconds
        self.num_waiting_rows -= num_rows


def quantile(values: Sequence[float], fraction: float) -> float | None:
    """Return a quantile of the values, or None if there are none.

    >>> quantile([3.0, 1.0, 2.0], 0.5)
    2.0
    """
    return sorted(values)[int(fraction * (len(values) - 1) + 0.5)] if values else None


@dataclass
class FiguresReport:
    """Turns the totals into event fields that cover the time since the previous event."""

    figures: ServingFigures
    _last: dict[str, float] = field(default_factory=dict)

    def fields(self, seconds: float, even_if_idle: bool = False) -> dict[str, Any] | None:
        """Return the fields for the last `seconds`, or None if no request arrived."""
        figures = self.figures
        totals = {
            "answered": figures.num_by_status[200],
            "refused": figures.num_by_status.total() - figures.num_by_status[200],
            "overloaded": figures.num_by_status[503],
            "batches": figures.num_batches,
            "rows": figures.num_rows,
        }
        since = {name: total - self._last.get(name, 0) for name, total in totals.items()}
        self._last = dict(totals)
        latencies_s, figures.recent_latencies_s = figures.recent_latencies_s, []
        if not since["answered"] + since["refused"] and not even_if_idle:
            return None
        return {
            **since,
            **({"version": figures.version} if figures.version else {}),
            "per_s": since["answered"] / seconds,
            "median_s": quantile(latencies_s, 0.5),
            "p99_s": quantile(latencies_s, 0.99),
            "batch": since["rows"] / since["batches"] if since["batches"] else None,
            "waiting": figures.num_waiting_rows + figures.generation.num_waiting,
        }
