"""Runs coroutines that use ZeroMQ sockets, on any operating system."""

from __future__ import annotations

import asyncio
import pkgutil
import threading
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from typing import Any, TypeVar

T = TypeVar("T")


def run_with_sockets[T](coroutine: Coroutine[Any, Any, T], prefers_uvloop: bool = False) -> T:
    """Run a coroutine like `asyncio.run`, whose loop on Windows cannot watch ZeroMQ's sockets."""
    new_loop = asyncio.SelectorEventLoop
    if prefers_uvloop:
        with suppress(ImportError):
            new_loop = pkgutil.resolve_name("uvloop:new_event_loop")
    with asyncio.Runner(loop_factory=new_loop) as runner:
        return runner.run(coroutine)


@contextmanager
def background_loop() -> Iterator[Callable[[Coroutine[Any, Any, Any]], Future[Any]]]:
    """Yield a function that runs coroutines in another thread. They are cancelled at the end."""
    loop, is_over = asyncio.SelectorEventLoop(), asyncio.Event()
    tasks: set[Any] = set()

    async def tracked(coroutine: Coroutine[Any, Any, T]) -> T:
        tasks.add(task := asyncio.current_task())
        try:
            return await coroutine
        finally:
            tasks.discard(task)

    async def wait() -> None:
        await is_over.wait()  # These tasks end first, because they may still need those they began.
        await asyncio.gather(*(each for each in tasks if each.cancel()), return_exceptions=True)

    def run() -> None:
        with asyncio.Runner(loop_factory=lambda: loop) as runner:
            runner.run(wait())

    (thread := threading.Thread(target=run, name="event-loop", daemon=True)).start()
    try:
        yield lambda coroutine: asyncio.run_coroutine_threadsafe(tracked(coroutine), loop)
    finally:
        loop.call_soon_threadsafe(is_over.set)
        thread.join()
