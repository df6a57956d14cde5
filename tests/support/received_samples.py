"""Simulates a run in which only the first machine has the data, and the others receive it."""

from __future__ import annotations

from collections import Counter, defaultdict
from functools import partial
from typing import Any
from unittest.mock import patch

import torch
from torch import nn
from torch.utils.data import TensorDataset

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.timed_messages import KeepChunks
from coterie.engines.simulation.simulation import Simulation
from coterie.leases import chunk_spans
from coterie.rounds.agents.runtime import effects
from coterie.tasks.supervised import Supervised
from coterie.world import Device, Link, World
from tests.support import simulated_jobs

TICK_S = 0.05
NUM_CLASSES = 4


def sorted_task(num_train: int) -> Supervised:
    """Return a task whose samples are sorted by class."""
    generator = torch.Generator().manual_seed(0)
    targets = torch.arange(num_train) * NUM_CLASSES // num_train
    inputs = torch.randn(num_train, 4, generator=generator) + 1.5 * torch.eye(4)[targets]
    test = TensorDataset(inputs[::5], targets[::5])
    return Supervised("t", lambda: nn.Linear(4, NUM_CLASSES), TensorDataset(inputs, targets), test)


def paced_world(names: str, batch: int, num_train: int, bytes_per_s: float = 1e4) -> World:
    """Return equal machines that take 60 ms for a whole batch."""
    devices = tuple(Device(name, 0.009, 0.051 / batch, 10**6) for name in names)
    links = tuple(Link(a, b, 1e-4, bytes_per_s) for a in names for b in names if a < b)
    return World(devices, links, batch, num_train)


class ReceivingSimulation(Simulation):
    """All agents but "a" receive their samples, over a link of the first machine that they share.

    An agent fetches its chunks in the background, and waits for any other sample that it needs.
    """

    def __init__(self, *given: Any, samples_per_s: float, noise: float = 0.0) -> None:
        super().__init__(*given)
        self.samples_per_s = samples_per_s
        self.received: dict[str, set[int]] = defaultdict(set)
        self.trained: dict[str, list[list[int]]] = defaultdict(list)
        self.waited_s = 0.0
        self._noise = noise
        self._generator = torch.Generator().manual_seed(0)
        self._wanted: dict[str, dict[int, list[int]]] = {}
        self._num_owed = 0.0  # samples that the link has carried out of turn
        self._schedule(TICK_S, self._transfer)

    @property
    def num_copies(self) -> float:
        return sum(map(len, self.received.values())) / self._world.num_train

    def counts(self) -> Counter[int]:
        """Count how often each sample was in a batch, even in a round that was cancelled."""
        return Counter(i for own in self.trained.values() for batch in own for i in batch)

    def _remove_agent(self, member: str) -> None:
        self._wanted.pop(member, None)
        super()._remove_agent(member)

    def _send_to_coordinator(self, name: str, message: Any) -> None:
        if name != "a" and isinstance(message, messages.StepProfile | messages.RoundReport):
            data_s = (1 - len(self.received[name]) / self._world.num_train) / self.samples_per_s
            message = message.model_copy(update={"data_s": data_s, "keeps_samples": True})
        super()._send_to_coordinator(name, message)

    def _deliver(self, name: str, message: Any) -> None:
        chunks = message.chunks if isinstance(message, KeepChunks) else None
        if isinstance(message, messages.Block):
            chunks = message.chunks.get(name)
        if chunks is not None and name in self._agents:
            order, anchor = self._agents[name].worker.sample_order, message.anchor_epoch
            spans = chunk_spans(order.num_train, order.seed, anchor, anchor)
            own = {chunk: order.indices(anchor, [spans[chunk]]) for chunk in chunks}
            self._wanted[name] = own
        super()._deliver(name, message)

    def _transfer(self) -> None:
        wanted = {name: own for name, own in self._wanted.items() if name in self._agents}
        missing = {
            name: [i for chunk in own.values() for i in chunk if i not in self.received[name]]
            for name, own in wanted.items()
        }
        self._num_owed = max(self._num_owed, -1.0) - TICK_S * self.samples_per_s
        while self._num_owed < 0 and any(missing.values()):
            for name in filter(missing.get, missing):
                self.received[name].add(missing[name].pop(0))
                self._num_owed += 1
        for name, own in wanted.items():
            held = [chunk for chunk in own if self.received[name].issuperset(own[chunk])]
            self._send_to_coordinator(name, messages.ChunksHeld(chunks=tuple(held)))
        self._schedule(TICK_S, self._transfer)

    def _compute(self, name: str, agent: Any, coroutine: Any, effect: Any) -> None:
        is_queued = agent.worker.queue is not None and type(effect) is effects.Compute
        if not (agent.worker.is_computing or is_queued):
            super()._compute(name, agent, coroutine, effect)
            return
        learner = agent.worker.learner
        batches = []

        def record(indices: Any, original: Any = learner._batches) -> Any:
            batches.append(list(indices))
            return original(indices)

        with patch.object(learner, "_batches", record):
            if isinstance(effect, effects.StreamGradient):  # Exact steps are only recorded.
                super()._compute(name, agent, coroutine, effect)
                self.trained[name] += batches
                return
            value = effect.run()
        self.trained[name] += batches
        step_s = agent.device.step_s
        factor = 1 + self._noise * (2 * torch.rand((), generator=self._generator).item() - 1)
        seconds = factor * sum(map(step_s, effect.batch_sizes))
        if name != "a":
            seconds = self._with_waits_s(name, batches, seconds)
        self._resume_later(name, coroutine, seconds, value)

    def _with_waits_s(self, name: str, batches: list[list[int]], compute_s: float) -> float:
        """Fetch the samples that are missing, which overlaps with the steps."""
        missing = {index for batch in batches for index in batch} - self.received[name]
        num_sharing = sum(
            not self.received[other].issuperset(i for chunk in own.values() for i in chunk)
            for other, own in self._wanted.items()
            if missing and other != name
        )
        self.received[name] |= missing
        self._num_owed += len(missing)
        transfer_s = len(missing) * (1 + num_sharing) / self.samples_per_s
        self.waited_s += max(0.0, transfer_s - compute_s)
        return max(compute_s, transfer_s)


def receiving_run(
    world: World, samples_per_s: float, faults: Any = (), noise: float = 0.0, **fields: Any
) -> ReceivingSimulation:
    """Run a job to its end. `samples_per_s` is the rate of the first machine's link."""
    resume = fields.pop("resume", None)
    job = simulated_jobs.job(batch=world.batch, score_every=100, **fields)
    setup = simulated_jobs.setup(
        partial(torch.optim.SGD, lr=0.05), task=sorted_task(world.num_train)
    )
    with torch.random.fork_rng(devices=[]):
        run = ReceivingSimulation(
            job, setup, world, faults, resume, samples_per_s=samples_per_s, noise=noise
        )
        run.outcome = run.run(limit_s=2_000)
    return run
