"""The coordinator's handle on a training stage."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from coterie.cluster.workers.connected import RemoteAgent
from coterie.cluster.workers.wire import Message, Tickets
from coterie.model_split import PlannedStage


@dataclass(eq=False)
class RemoteStage:
    """An agent's role in one version of the split."""

    agent: RemoteAgent
    version: int
    planned: PlannedStage
    compute_s: float = 0.0  # since the last report
    passes_s: float = 0.0  # of training, in the current period of `StepTimes`
    num_tokens: int = 0  # in those passes
    service: str = "train"
    platform: str = ""  # differs between agents that are known to round differently

    async def call(
        self,
        name: str,
        values: Mapping[str, Any] | None = None,
        tensors: Mapping[str, Tensor] | None = None,
        priority: int = 0,
        tickets: Tickets | None = None,
    ) -> Message:
        """Run a command of the agent's `TrainingStage`."""
        request = Message({**(values or {}), "version": self.version}, dict(tensors or {}))
        response = await self.agent.call(f"{self.service}.{name}", request, priority, tickets)
        self.compute_s += response.values.get("compute_s", 0.0)
        return response
