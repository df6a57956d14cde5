"""Forwards requests to replicas, and retries on another replica if one is lost."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Collection
from typing import Any

from coterie.serving.batching import Stalled
from coterie.serving.http.response import Refusal
from coterie.serving.replicas.routing import Routing
from coterie.serving.replicas.wire import Frames
from coterie.transport.data.calls import CallLost

MAX_LOST = 2  # The request itself may be what crashes the replicas, so retries are limited.


class ReplicaPool:
    """The replicas that have joined. `call` sends a request to one of them.

    Requests have no side effects, so it is safe to send one twice.
    """

    def __init__(
        self, call: Callable[[str, Frames], Awaitable[Frames]], max_wait_s: float = 10.0
    ) -> None:
        self.routing = Routing()
        self.num_retries = 0
        self.hung: set[str] = set()  # replicas that get no requests until their model returns
        self._call, self.max_wait_s = call, max_wait_s
        self._has_any = asyncio.Event()

    def join(self, name: str) -> None:
        """Start routing requests to a replica."""
        self.hung.discard(name)
        self.routing.join(name)
        self._has_any.set()

    def leave(self, name: str) -> None:
        """Stop routing requests to a replica. Its pending calls fail by themselves."""
        self.hung.discard(name)
        self.routing.leave(name)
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
        return {
            name: {
                "answered": load.num_answered,
                "open": load.num_open,
                "answer_s": load.answer_s,
            }
            for name, load in list(self.routing.loads.items())
        }

    async def forward(self, request: Frames, is_timed: Callable[[Frames], bool] = bool) -> Frames:
        """Send a request to the replica that should respond first, and return the response.

        `is_timed` decides whether a response counts towards the replica's measured speed.

        Raises:
            Refusal: With 503 if no replica is available, or 502 if two fail on this request.
        """
        lost: list[str] = []
        while len(lost) < MAX_LOST:
            name = await self._choose(lost)
            load, has_response = self.routing.loads[name], False
            load.begin(time.monotonic())
            try:
                response = await self._call(name, request)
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

    async def _choose(self, lost: Collection[str]) -> str:
        if (name := self.routing.choose(lost)) is not None:
            return name
        if self.hung:
            raise Refusal(503, str(Stalled()), [(b"retry-after", b"1")])
        try:
            async with asyncio.timeout(self.max_wait_s):
                while (name := self.routing.choose(lost)) is None:
                    await self._has_any.wait()
        except TimeoutError:
            raise Refusal(
                503,
                f"No replica became available within {self.max_wait_s:g} s. Try again in 1 s.",
                [(b"retry-after", b"1")],
            ) from None
        return name
