"""Runs several calls to agents at once, so that they share their round trips."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import Any, Self


async def run_all[Result](calls: Iterable[Awaitable[Result]]) -> list[Result]:
    """Run calls concurrently. If one fails, cancel the others and raise its exception."""
    tasks = [asyncio.ensure_future(call) for call in calls]
    try:
        return await asyncio.gather(*tasks)
    finally:
        await cancel(tasks)


class Window[Result]:
    """Keeps calls in flight up to a number of bytes, and passes their results on in order.

    Leaving the context waits for the remaining calls, or cancels them after an error.
    """

    def __init__(
        self, max_bytes: int, on_result: Callable[[Result], Awaitable[object]] | None = None
    ) -> None:
        self._max_bytes = max_bytes
        self._on_result = on_result
        self._open = deque[tuple[asyncio.Future[Result], int]]()

    async def add(self, call: Awaitable[Result], num_bytes: int) -> None:
        """Start a call, and wait until there is room for another one."""
        self._open.append((asyncio.ensure_future(call), num_bytes))
        await self._wait_until_below(self._max_bytes)

    async def _wait_until_below(self, limit_bytes: int) -> None:
        while self._open and sum(size for _, size in self._open) >= limit_bytes:
            result = await self._open.popleft()[0]
            if self._on_result:
                await self._on_result(result)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: object, traceback: object) -> None:
        try:
            if error is None:
                await self._wait_until_below(0)
        finally:
            await cancel(task for task, _ in self._open)


async def cancel(tasks: Iterable[asyncio.Future[Any]]) -> None:
    """Cancel tasks, and wait until they have ended."""
    tasks = list(tasks)
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
