"""Forwards each request to the replica that should respond first, and retries if that one is lost.

A distant replica has a high latency but may have a high throughput, while a nearby one may have a
queue. The estimate covers both:

    expected_s = max(latency of a lone request, (pending requests + 1) * time per response)

A request also delays later ones. While any replica has spare capacity, the estimate is therefore
multiplied by the replica's slowdown. That is μ / (μ − λp) in `planner.placement.offloading`, so
this rule equalises the marginal costs of that model.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import OrderedDict, deque
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from coterie.cluster.transport.data.calls import CallLost
from coterie.serving.batching import Stalled
from coterie.serving.demand import Capacity
from coterie.serving.http.response import Refusal
from coterie.serving.replicas.wire import Frames

DECAY = 0.99  # discounts earlier responses slowly, because a batch returns many at once
# An idle replica is retried after others have served for this multiple of its own latency. The
# first retry comes soon, because a first response is slow. Later ones take 1% of the time.
FIRST_PATIENCE = 4
MAX_PATIENCE = 100
MAX_ROOM_SLOWDOWN = 1.5  # A replica has spare capacity up to this slowdown.
MAX_CACHE_SLOWDOWN = 2.0  # A chat stays with the replica that has its KV cache up to this factor.
MAX_LOST = 2  # The request itself may be what crashes the replicas, so retries are limited.
MIN_WAIT_S = 10.0  # A new request waits at least this long while no replica is there.
MAX_PAUSE_S = 120.0  # A request whose replica was lost waits this long for one to return.


@dataclass
class ReplicaLoad:
    """The pending requests of a replica, and its measured speed."""

    # Send time, and whether it was alone.
    sent_s: deque[tuple[float, bool]] = field(default_factory=deque)
    alone_s: float = math.inf  # the round trip of a request that is not queued
    busy_s: float = 0.0  # time with pending requests, which decays like `recent_responses`
    recent_responses: float = 0.0
    since_s: float = 0.0  # the time of the last response, or of the first request after a pause
    num_answered: int = 0
    slowdown: float = 1.0  # recent latency divided by `alone_s`
    passed_over_s: float = 0.0  # how long others have served since its last request
    patience: float = FIRST_PATIENCE

    @property
    def num_open(self) -> int:
        """The number of pending requests."""
        return len(self.sent_s)

    @property
    def answer_s(self) -> float | None:
        """The measured time per response under load, or None before the first one."""
        return self.busy_s / self.recent_responses if self.recent_responses else None

    def begin(self, now_s: float) -> None:
        """Record that a request was sent."""
        if not self.sent_s:
            self.since_s = now_s
        self.sent_s.append((now_s, not self.sent_s))

    def end(self, now_s: float, has_response: bool) -> None:
        """Record that a request has ended. Only a prediction updates the measured speed.

        Responses are assumed to arrive roughly in the order of their requests.
        """
        if not has_response:
            self.sent_s.pop()
            return
        sent_s, was_alone = self.sent_s.popleft()
        seconds = max(now_s - sent_s, 1e-9)
        self.alone_s = min(seconds, (self.alone_s + seconds) / 2 if was_alone else self.alone_s)
        self.slowdown += 0.1 * (seconds / self.alone_s - self.slowdown)
        self.busy_s = DECAY * self.busy_s + now_s - self.since_s
        self.recent_responses = DECAY * self.recent_responses + 1
        self.since_s = now_s
        self.num_answered += 1

    def add_token(self, now_s: float, is_first: bool) -> None:
        """Record a generated token, which counts as a response because texts differ in length."""
        if not is_first:  # The first token takes as long as the prompt does.
            self.busy_s = DECAY * self.busy_s + max(now_s - self.since_s, 1e-9)
            self.recent_responses = DECAY * self.recent_responses + 1
            self.alone_s = 0.0  # Tokens arrive without round trips.
        self.since_s = now_s

    def expected_s(self, unmeasured_s: float) -> float:
        """Estimate the latency of the next request. A new replica is preferred."""
        if (answer_s := self.answer_s) is None:
            return self.num_open * unmeasured_s
        return max(self.alone_s, (self.num_open + 1) * answer_s)

    def try_again(self) -> None:
        """Discount the earlier measurements, so that the next response dominates."""
        self.patience = min(2 * self.patience, MAX_PATIENCE)
        self.busy_s = 0.1 * (self.answer_s or 0.0)
        self.recent_responses = 0.1


@dataclass
class Routing:
    """The load of each available replica, by name.

    >>> routing = Routing()
    >>> routing.join("fast"), routing.join("slow")
    (None, None)
    >>> for name, seconds in {"fast": 1.0, "slow": 4.0}.items():
    ...     routing.loads[name].begin(0.0)
    ...     routing.loads[name].end(seconds, has_response=True)
    >>> chosen = []
    >>> for _ in range(5):
    ...     chosen.append(routing.choose())
    ...     routing.loads[chosen[-1]].begin(4.0)
    >>> chosen
    ['fast', 'fast', 'fast', 'slow', 'fast']
    """

    loads: dict[str, ReplicaLoad] = field(default_factory=dict)

    def join(self, name: str) -> None:
        self.loads[name] = ReplicaLoad()

    def leave(self, name: str) -> None:
        self.loads.pop(name, None)

    def is_nearly_fastest(self, name: str) -> bool:
        """Check whether a replica is available, and no other is known to be much faster now."""
        measured = {n: load.expected_s(0.0) for n, load in self.loads.items() if load.answer_s}
        return name in measured and measured[name] <= MAX_CACHE_SLOWDOWN * min(measured.values())

    def choose(self, avoid: Collection[str] = ()) -> str | None:
        """Choose the replica that should respond first, using `avoid` only as a last resort."""
        loads = {name: load for name, load in self.loads.items() if name not in avoid} or self.loads
        if len(loads) < 2:
            return next(iter(loads), None)
        fastest_s = min(load.answer_s or 1.0 for load in loads.values())
        times_s = {name: load.expected_s(fastest_s) for name, load in loads.items()}
        chosen = _cheapest(loads, times_s)
        for name, load in loads.items():
            if name != chosen and not load.num_open and load.answer_s is not None:
                load.passed_over_s += times_s[chosen] / (len(loads) - 1)
                if load.passed_over_s > load.patience * times_s[name]:
                    load.try_again()
                    chosen = name
                    break
        loads[chosen].passed_over_s = 0.0
        return chosen


def _cheapest(loads: Mapping[str, ReplicaLoad], times_s: Mapping[str, float]) -> str:
    slowdowns = {name: load.slowdown if load.num_open else 1.0 for name, load in loads.items()}
    has_room = min(slowdowns.values()) <= MAX_ROOM_SLOWDOWN

    def cost(name: str) -> tuple[float, int]:
        return times_s[name] * (slowdowns[name] if has_room else 1.0), loads[name].num_open

    return min(loads, key=cost)


class ReplicaRouter:
    """The replicas that have joined. `call` sends a request to one of them, like `CallServer.call`.

    Requests have no side effects, so it is safe to send one twice.
    """

    def __init__(
        self, call: Callable[..., Awaitable[Frames]], max_wait_s: float = MIN_WAIT_S
    ) -> None:
        self.routing = Routing()
        self.token_routing = Routing()  # for generated text, whose speed is measured in tokens
        self.chat_replicas: OrderedDict[int, str] = OrderedDict()  # the last one of recent chats
        self.context_tokens: dict[str, int] = {}  # of each replica of a language model
        self.num_retries = 0
        self.hung: set[str] = set()  # replicas that get no requests until their model returns
        self.frozen: set[str] = set()  # replicas that get requests only as a last resort
        self.call = call
        self.capacity: Callable[[], Capacity] = lambda: Capacity(len(self.routing.loads))
        self.max_wait_s = max_wait_s
        self._has_any = asyncio.Event()

    def join(self, name: str) -> None:
        """Start routing requests to a replica."""
        self.hung.discard(name)
        self.routing.join(name)
        self.token_routing.join(name)
        self._has_any.set()

    @property
    def is_ready(self) -> bool:
        """Whether a replica can compute now."""
        return bool(self.routing.loads.keys() - self.frozen)

    @property
    def shortest_context_tokens(self) -> int | None:
        """The context that every available replica has."""
        loads = self.routing.loads
        return min((n for name, n in self.context_tokens.items() if name in loads), default=None)

    def leave(self, name: str) -> None:
        """Stop routing requests to a replica. Its pending calls fail by themselves."""
        self.hung.discard(name)
        self.routing.leave(name)
        self.token_routing.leave(name)
        if not self.routing.loads:
            self._has_any.clear()

    def set_hung(self, name: str, is_hung: bool) -> None:
        """Take a replica out of rotation while its model hangs."""
        if is_hung and name in self.routing.loads:
            self.leave(name)
            self.hung.add(name)
        elif not is_hung and name in self.hung:
            self.join(name)

    def figures(self) -> dict[str, dict[str, Any]]:
        """Return each replica's load and response time."""
        generating = dict(self.token_routing.loads)  # Another thread may call this.
        return {
            name: {
                "answered": load.num_answered + generating[name].num_answered,
                "open": load.num_open + generating[name].num_open,
                "answer_s": load.answer_s,
            }
            for name, load in list(self.routing.loads.items())
            if name in generating
        }

    async def forward(self, request: Frames, is_timed: Callable[[Frames], bool] = bool) -> Frames:
        """Send a request to the replica that should respond first, and return the response.

        `is_timed` decides whether a response counts towards the replica's measured speed.

        Raises:
            Refusal: With 503 if no replica is available, or 502 if two fail on this request.
        """
        lost: list[str] = []
        while len(lost) < MAX_LOST:
            name = await self.choose(self.routing, lost, MAX_PAUSE_S if lost else None)
            load = self.routing.loads[name]
            has_response = False
            load.begin(time.monotonic())
            try:
                response = await self.call(name, request)
                has_response = is_timed(response)
                return response
            except CallLost as error:
                if error.was_sent:
                    lost.append(name)
            finally:
                load.end(time.monotonic(), has_response)
            self.num_retries += 1
        raise Refusal(
            502,
            f"The replicas {' and '.join(lost)} stopped while they were computing this request.",
        )

    async def choose(
        self, routing: Routing, avoid: Collection[str], wait_s: float | None = None
    ) -> str:
        """Choose a replica, or wait for one and raise `Refusal` if none joins in time."""
        avoid = {*avoid, *self.frozen}
        if (name := routing.choose(avoid)) is not None:
            return name
        wait_s = self.max_wait_s if wait_s is None else wait_s
        if self.hung:
            raise Refusal(503, str(Stalled()), [(b"retry-after", b"1")])
        try:
            async with asyncio.timeout(wait_s):
                while (name := routing.choose(avoid)) is None:
                    await self._has_any.wait()
        except TimeoutError:
            raise Refusal(
                503,
                f"No replica became available within {round(wait_s, 2):g} s. Try again in 1 s.",
                [(b"retry-after", b"1")],
            ) from None
        return name
