"""Runs coroutines that use ZeroMQ sockets, on any operating system."""

from __future__ import annotations

import asyncio
import pkgutil
from collections.abc import Coroutine
from contextlib import suppress
from typing import Any, TypeVar

T = TypeVar("T")


def run_with_sockets(coroutine: Coroutine[Any, Any, T], prefers_uvloop: bool = False) -> T:
    """Run a coroutine like `asyncio.run`, whose loop on Windows cannot watch ZeroMQ's sockets."""
    new_loop = asyncio.SelectorEventLoop
    if prefers_uvloop:
        with suppress(ImportError):
            new_loop = pkgutil.resolve_name("uvloop:new_event_loop")
    with asyncio.Runner(loop_factory=new_loop) as runner:
        return runner.run(coroutine)
