"""Runs the micro-batches of a step through the pipelines of a split model.

Each micro-batch is a coroutine that carries its activations from stage to stage, and its gradients
back. A stage admits a limited number of them and runs backward passes first, which gives the 1F1B
schedule (Narayanan et al. 2021). Transfers overlap with the computation of other micro-batches.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from coterie.model_split import max_in_flight
from coterie.stages.training.calls import RemoteStage, run_all
from coterie.stages.training.codecs import EXACT
from coterie.stages.training.state import packed, sum_gradients
from coterie.stages.training.task import StageBatch
from coterie.stages.wire import Message

# Lower priorities run first. Embeddings are cheap, and the first stage waits for them.
EMBED, BACKWARD, FORWARD = range(3)
NUM_EMBEDDED_AHEAD = 2
CLIP_EPSILON = 1e-6  # as in `clip_grad_norm_`


@dataclass(frozen=True)
class Pipelines:
    """The replicas of a split model, each of which is a sequence of loaded stages."""

    replicas: Sequence[Sequence[RemoteStage]]
    shares: Sequence[float]
    trains_embedding: bool

    @property
    def stages(self) -> list[RemoteStage]:
        """The stages of all replicas."""
        return [stage for replica in self.replicas for stage in replica]

    async def evaluate(self, batches: Sequence[StageBatch], codec: str = EXACT) -> float:
        """Return the mean loss in evaluation mode."""
        return await self._run(batches, {"trains": False, "codec": codec}, "")

    async def predict(self, batches: Sequence[Tensor]) -> list[Tensor]:
        """Return the predictions of a user's own model for each micro-batch of inputs."""
        schedules = [_Schedule(replica, False) for replica in self.replicas]
        return await run_all(
            schedules[n % len(schedules)].predict(inputs) for n, inputs in enumerate(batches)
        )

    async def compute_gradient(
        self, batches: Sequence[StageBatch], seed: str, codec: str = EXACT, loss_scale: float = 1.0
    ) -> tuple[float, float]:
        """Return the mean loss and its gradient's norm. Stages keep the scaled gradient."""
        loss = await self._run(batches, {"trains": True, "codec": codec}, seed, loss_scale)
        if len(self.replicas) > 1:
            await run_all(map(sum_gradients, zip(*self.replicas, strict=True)))
        norms = await run_all(stage.call("gradient_norm") for stage in self.replicas[0])
        return loss / loss_scale, math.hypot(*(each.values["norm"] for each in norms)) / loss_scale

    async def discard_gradient(self) -> None:
        """Remove the gradient from all stages."""
        await run_all(stage.call("discard_gradient") for stage in self.stages)

    async def apply_gradient(
        self,
        groups: Sequence[Mapping[str, Any]],
        norm: float,
        max_norm: float | None,
        loss_scale: float = 1.0,
    ) -> None:
        """Clip the gradient, and step every optimizer with the hyperparameters in `groups`."""
        scale = 1.0 if max_norm is None else min(1.0, max_norm / (norm + CLIP_EPSILON))
        values, tensors = {"scale": scale / loss_scale}, {"groups": packed(groups)}
        await run_all(stage.call("step", values, tensors) for stage in self.stages)

    async def _run(
        self,
        batches: Sequence[StageBatch],
        values: Mapping[str, Any],
        seed: str,
        loss_scale: float = 1.0,
    ) -> float:
        shared = {**values, "divisor": (sum(batch.weight for batch in batches) or 1.0) / loss_scale}
        trains_embedding = self.trains_embedding and values["trains"]
        schedules = [_Schedule(replica, trains_embedding) for replica in self.replicas]
        assigned = assign([len(batch.inputs) for batch in batches], self.shares)
        losses = await run_all(
            schedule.run(batches[n], {**shared, "number": n, "seed": _seed_of(seed, n)})
            for schedule, numbers in zip(schedules, assigned, strict=True)
            for n in numbers
        )
        return sum(losses)


def assign(costs: Sequence[int], shares: Sequence[float]) -> list[list[int]]:
    """Return the micro-batches of each pipeline, in proportion to its share.

    The cheapest ones come first and last, because most stages are idle while those run.

    >>> assign([9, 7, 5, 3, 1], [1.0]), assign([4, 4, 4], [0.7, 0.3])
    ([[4, 2, 0, 1, 3]], [[0, 1], [2]])
    """
    assigned: list[list[int]] = [[] for _ in shares]
    loads = [0] * len(shares)
    for number in sorted(range(len(costs)), key=lambda n: -costs[n]):
        ends = [(load + costs[number]) / share for load, share in zip(loads, shares, strict=True)]
        earliest = ends.index(min(ends))
        assigned[earliest].append(number)
        loads[earliest] += costs[number]
    return [numbers[::2][::-1] + numbers[1::2] for numbers in assigned]


def _seed_of(step_seed: str, number: int) -> int:
    return int.from_bytes(hashlib.sha256(f"{step_seed}/{number}".encode()).digest()[:7])


class _Schedule:
    """Limits the micro-batches that each stage of one pipeline holds."""

    def __init__(self, stages: Sequence[RemoteStage], trains_embedding: bool) -> None:
        *self._earlier, self._last = stages
        self._trains_embedding = trains_embedding
        num_earlier = len(self._earlier)
        self._slots = [asyncio.Semaphore(max_in_flight(n)) for n in range(num_earlier, 0, -1)]
        self._started = asyncio.Semaphore(max_in_flight(num_earlier) + NUM_EMBEDDED_AHEAD)

    async def run(self, batch: StageBatch, values: Mapping[str, Any]) -> float:
        """Return a micro-batch's part of the loss, after its backward pass if there is one."""
        values = {**values, "arguments": batch.arguments}
        inputs = {"inputs": batch.inputs, "positions": batch.positions}
        async with self._started:
            first = Message({"needs_gradient": self._trains_embedding}, inputs)
            if self._earlier:  # Otherwise, the only stage embeds the inputs in its one call.
                embedded = await self._last.call("embed", values, inputs, EMBED)
                first = Message(first.values, embedded.tensors)
            result = await self._from_stage(0, first, batch, values)
            if result.tensors:
                await self._last.call("embed_backward", values, inputs | result.tensors, FORWARD)
        return float(result.values["loss"])

    async def predict(self, inputs: Tensor) -> Tensor:
        """Return the model's outputs in evaluation mode."""
        values = {"trains": False, "needs_gradient": False, "codec": EXACT, "arguments": {}}
        values |= {"number": 0, "seed": 0}
        tensors = {"positions": inputs}
        async with self._started:
            sent = await self._last.call("embed", values, {"inputs": inputs, **tensors}, EMBED)
            for stage in self._earlier:
                sent = await stage.call("forward", values, sent.tensors | tensors, FORWARD)
            sent = await self._last.call("predict", values, sent.tensors | tensors, FORWARD)
        return sent.tensors["outputs"]

    async def _from_stage(
        self, index: int, received: Message, batch: StageBatch, values: Mapping[str, Any]
    ) -> Message:
        """Run a stage and all later ones, and return the loss and the gradient of `received`."""
        values = {**values, "needs_gradient": received.values["needs_gradient"]}
        tensors = {**received.tensors, "positions": batch.positions}
        if index == len(self._earlier):
            tensors |= {"label_positions": batch.label_positions, "labels": batch.labels}
            return await self._last.call("loss", values, tensors, FORWARD)
        stage = self._earlier[index]
        async with self._slots[index]:
            output = await stage.call("forward", values, tensors, FORWARD)
            result = await self._from_stage(index + 1, output, batch, values)
            if not output.values["needs_gradient"]:
                return result
            gradient = await stage.call("backward", values, result.tensors, BACKWARD)
        return Message(result.values, gradient.tensors)
