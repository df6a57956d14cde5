"""The coordinator's handle on a training stage."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, TypeVar

from torch import Tensor

from coterie.stages.pool import RemoteAgent
from coterie.stages.wire import Message

Result = TypeVar("Result")


@dataclass(eq=False)
class RemoteStage:
    """An agent's role in one version of the split."""

    agent: RemoteAgent
    version: int
    compute_s: float = 0.0  # since it was last reset

    async def call(
        self,
        name: str,
        values: Mapping[str, Any] | None = None,
        tensors: Mapping[str, Tensor] | None = None,
        priority: int = 0,
    ) -> Message:
        """Run a command of the agent's `TrainingStage`."""
        request = Message({**(values or {}), "version": self.version}, dict(tensors or {}))
        response = await self.agent.call(f"train.{name}", request, priority)
        self.compute_s += response.values.get("compute_s", 0.0)
        return response


async def run_all(calls: Iterable[Awaitable[Result]]) -> list[Result]:
    """Run calls concurrently. If one fails, cancel the others and raise its exception."""
    tasks = [asyncio.ensure_future(call) for call in calls]
    try:
        return await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
