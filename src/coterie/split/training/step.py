"""Runs the micro-batches of a step through the pipelines of a split model.

Each micro-batch is a chain of commands that carries its activations from stage to stage, and its
gradients back. A stage runs ahead as far as its memory allows, and then admits a micro-batch after
each backward pass, which gives the 1F1B schedule (Narayanan et al. 2021). Transfers overlap with
the computation of other micro-batches.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import chain, islice
from typing import Any

import torch
from torch import Tensor

from coterie.cluster.workers.chain import Hop, run_chain
from coterie.cluster.workers.concurrency import run_all
from coterie.cluster.workers.routes import Routes
from coterie.cluster.workers.wire import Message, Tickets
from coterie.split.training.calls import RemoteStage
from coterie.split.training.codecs import EXACT
from coterie.split.training.state import packed, sum_gradients
from coterie.split.training.task import StageBatch
from coterie.types import Layout

# Lower priorities run first. Embeddings are cheap, and the first stage waits for them.
# Forward passes feed the later stages, and leave backward passes to fill the end of a step.
EMBED, FORWARD, BACKWARD = range(3)
NUM_EMBEDDED_AHEAD = 2
CLIP_EPSILON = 1e-6  # as in `clip_grad_norm_`
_EVALUATION: Mapping[str, Any] = {
    "trains": False,
    "needs_gradient": False,
    "codec": EXACT,
    "arguments": {},
    "number": 0,
    "seed": 0,
}


@dataclass(frozen=True)
class Pipelines:
    """The replicas of a split model, each of which is a sequence of loaded stages."""

    replicas: Sequence[Sequence[RemoteStage]]
    shares: Sequence[float]
    trains_embedding: bool
    routes: Routes

    @property
    def stages(self) -> list[RemoteStage]:
        """The stages of all replicas."""
        return [stage for replica in self.replicas for stage in replica]

    async def evaluate(self, batches: Sequence[StageBatch], codec: str = EXACT) -> float:
        """Return the mean loss in evaluation mode."""
        return await self._run(batches, {"trains": False, "codec": codec}, "")

    async def evaluate_groups(self, groups: Sequence[Sequence[StageBatch]]) -> list[float]:
        """Return the mean loss of each group of micro-batches, which all share the pipelines."""
        batches = [batch for group in groups for batch in group]
        parts = await self._loss_parts(batches, {"trains": False, "codec": EXACT}, "")
        total = sum(batch.weight for batch in batches)
        ordered = (total * parts[number] for number in range(len(batches)))
        return [sum(islice(ordered, len(g))) / sum(each.weight for each in g) for g in groups]

    async def predict(self, batches: Sequence[Tensor]) -> list[Tensor]:
        """Return the predictions of a user's own model for each micro-batch of inputs."""
        schedules = [_Schedule(replica, self.routes, False) for replica in self.replicas]
        return await run_all(
            schedules[n % len(schedules)].predict(inputs) for n, inputs in enumerate(batches)
        )

    async def score(
        self, batches: Sequence[StageBatch], options: Mapping[str, Any]
    ) -> list[dict[str, Tensor]]:
        """Return the log-probabilities of each micro-batch. See `TrainingStage.score`."""
        schedules = [_Schedule(replica, self.routes, False) for replica in self.replicas]
        assigned = assign([len(batch.inputs) for batch in batches], self.shares)
        owners = {n: each for each, own in zip(schedules, assigned, strict=True) for n in own}
        return await run_all(owners[n].score(each, options) for n, each in enumerate(batches))

    async def read_weights(self, layout: Layout, is_exact: bool) -> Tensor:
        """Return the trained weights as one vector. Joined stages may send them in 16 bits."""
        sizes = dict(zip(layout.names, map(math.prod, layout.shapes), strict=True))
        parts: dict[str, Tensor] = {}
        for response in await run_all(
            stage.call("read_weights", {"is_rounded": not (is_exact or stage.agent.is_local)})
            for stage in self.replicas[0]
        ):
            names, vector = response.values["names"], response.tensors["vector"].float()
            parts |= dict(
                zip(names, vector.split_with_sizes([sizes[n] for n in names]), strict=True)
            )
        return torch.cat([parts[name] for name in layout.names])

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
        values = {"scale": scale / loss_scale}
        tensors = {"groups": packed(groups)}
        await run_all(stage.call("step", values, tensors) for stage in self.stages)

    async def _run(
        self,
        batches: Sequence[StageBatch],
        values: Mapping[str, Any],
        seed: str,
        loss_scale: float = 1.0,
    ) -> float:
        return sum((await self._loss_parts(batches, values, seed, loss_scale)).values())

    async def _loss_parts(
        self,
        batches: Sequence[StageBatch],
        values: Mapping[str, Any],
        seed: str,
        loss_scale: float = 1.0,
    ) -> dict[int, float]:
        """Return each micro-batch's part of the mean loss, by its number."""
        shared = {**values, "divisor": (sum(batch.weight for batch in batches) or 1.0) / loss_scale}
        trains_embedding = self.trains_embedding and values["trains"]
        schedules = [_Schedule(replica, self.routes, trains_embedding) for replica in self.replicas]
        assigned = assign([len(batch.inputs) for batch in batches], self.shares)
        losses = await run_all(
            schedule.run(batches[n], {**shared, "number": n, "seed": _seed_of(seed, n)})
            for schedule, numbers in zip(schedules, assigned, strict=True)
            for n in numbers
        )
        return dict(zip(chain.from_iterable(assigned), losses, strict=True))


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

    def __init__(
        self, stages: Sequence[RemoteStage], routes: Routes, trains_embedding: bool
    ) -> None:
        *self._earlier, self._last = stages
        self._routes = routes
        self._trains_embedding = trains_embedding
        self._slots = [asyncio.Semaphore(each.planned.num_in_flight) for each in self._earlier]
        self._started = asyncio.Semaphore(stages[0].planned.num_in_flight + NUM_EMBEDDED_AHEAD)

    async def run(self, batch: StageBatch, values: Mapping[str, Any]) -> float:
        """Return a micro-batch's part of the loss, after its backward pass if there is one."""
        values = {**values, "arguments": batch.arguments, "needs_gradient": self._trains_embedding}
        positions = {"positions": batch.positions}
        inputs = {"inputs": batch.inputs, **positions}
        labels = {"label_positions": batch.label_positions, "labels": batch.labels, **positions}
        labels = labels | dict(batch.loss_inputs)
        values["loss_inputs"] = [*batch.loss_inputs]
        last = self._last
        hops = []
        if self._earlier:
            hops.append(_hop(last, "embed", Message(values, inputs), EMBED))
        else:  # The only stage embeds the inputs in its one call.
            labels |= inputs
        for stage, slots in zip(self._earlier, self._slots, strict=True):
            hop = _hop(stage, "forward", Message(values, positions), FORWARD)
            hops.append(replace(hop, admit=slots.acquire) if values["trains"] else hop)
        hops.append(_hop(last, "loss", Message(values, labels), FORWARD))
        if values["trains"]:
            for stage in (*self._earlier, last):
                stage.num_tokens += len(batch.inputs)
            for stage, slots in zip(self._earlier[::-1], self._slots[::-1], strict=True):
                hops.append(_hop(stage, "backward", Message(values), BACKWARD, slots))
        if self._trains_embedding and self._earlier:
            hops.append(_hop(last, "embed_backward", Message(values, inputs), FORWARD))
        async with self._started:
            responses = await run_chain(self._routes, hops, Message())
        return next(float(each.values["loss"]) for each in responses if "loss" in each.values)

    async def predict(self, inputs: Tensor) -> Tensor:
        """Return the model's outputs in evaluation mode."""
        request = Message(dict(_EVALUATION), {"positions": inputs})
        hops = [
            _hop(self._last, "embed", request, EMBED),
            *(_hop(stage, "forward", request, FORWARD) for stage in self._earlier),
            _hop(self._last, "predict", request, FORWARD),
        ]
        async with self._started:
            responses = await run_chain(self._routes, hops, Message(tensors={"inputs": inputs}))
        return responses[-1].tensors["outputs"]

    async def score(self, batch: StageBatch, options: Mapping[str, Any]) -> dict[str, Tensor]:
        """Return the log-probabilities of a micro-batch in evaluation mode."""
        values = {**_EVALUATION, **options}
        positions = {"positions": batch.positions}
        inputs = {"inputs": batch.inputs, **positions}
        labels = {"label_positions": batch.label_positions, "labels": batch.labels, **inputs}
        hops = [
            _hop(each, "forward", Message(values, positions), FORWARD) for each in self._earlier
        ]
        if hops:
            hops.insert(0, _hop(self._last, "embed", Message(values, inputs), EMBED))
        hops.append(_hop(self._last, "score", Message(values, labels), FORWARD))
        async with self._started:
            return (await run_chain(self._routes, hops, Message()))[-1].tensors


def _hop(
    stage: RemoteStage,
    name: str,
    request: Message,
    priority: int,
    slots: asyncio.Semaphore | None = None,
) -> Hop:
    """Describe a command, which frees one of the `slots` when it ends."""

    async def call(previous: Message, tickets: Tickets | None) -> Message:
        whole = request.after(previous)
        response = await stage.call(name, whole.values, whole.tensors, priority, tickets)
        if request.values["trains"]:
            stage.passes_s += response.values["compute_s"]
        if slots is not None:
            slots.release()
        return response

    return Hop(stage.agent, call)
