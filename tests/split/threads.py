"""Runs the agents of a split model as threads, and injects failures."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from contextlib import asynccontextmanager
from dataclasses import replace

from coterie.cluster.workers.connected import Workers, in_process_agent
from coterie.cluster.workers.weights import WeightsService
from coterie.cluster.workers.worker import StageContext
from coterie.launch.result import RunResult
from coterie.launch.split_delivery import StageOutputs
from coterie.launch.start import choose_trainer
from coterie.model_split import StageMachine
from coterie.split.post_training.generator import GeneratorService
from coterie.split.run import coordinator as split_coordinator
from coterie.split.run.loop import SplitLoop
from coterie.split.training import learner, state
from coterie.split.training.stage import TrainingStage

SLOW = StageMachine("", 10**11, 0, flops_per_s=1e6, read_bytes_per_s=1e9)


class Threads:
    """Agents in this process. `faults` maps a command and its count to a function of the agent.

    If that returns frames, they are the response. With a `network`, the agents count as joined.
    """

    def __init__(self):
        self.machine, self.faults, self.counts, self.calls = SLOW, {}, Counter(), []
        self.network, self.stuck = None, set()

    @asynccontextmanager
    async def workers_on_host(self, host, settings, on_change):
        self.workers, self.loop = Workers(on_change=on_change), asyncio.get_running_loop()
        self.context = StageContext(root=settings.root, offer=settings.full_offer(""))
        for name in settings.local_names:
            self.add(name)
        for agent in self.workers.agents.values() if self.network else ():
            await self.workers.routes.measure(agent)
        yield self.workers

    def add(self, name, is_unmeasured=False, **changes):
        services = {"train": TrainingStage, "weights": WeightsService}
        services |= {"teach": TrainingStage, "generator": GeneratorService}
        create = self.network.agent if self.network else in_process_agent
        agent = create(name, services, self.context)
        respond = agent.send

        async def send(frames):
            command = json.loads(frames[0])[0].removeprefix("train.")
            self.counts[command] += 1
            self.calls.append((name, command))
            if (name, command) in self.stuck:
                await asyncio.Future()
            response = self.faults.get((command, self.counts[command]), lambda name: None)(name)
            return response or await respond(frames)

        agent.send = send
        self.workers.add(
            agent, None if is_unmeasured else replace(self.machine, name=name, **changes)
        )

    def kill(self, name):
        self.workers.remove(name)


def coordinate_here(folder, resume, show, is_split, requests=None):
    end = split_coordinator.train_split(folder, resume, StageOutputs.measure, show=show)
    return RunResult(folder, *end)


async def between_steps_patiently(loop, between_steps=SplitLoop._between_steps):
    """Wait for the preparation of a move, so that it happens at a known step."""
    placement = loop._placement
    if placement._move is None:
        placement.reason_to_move()
    if placement._move is not None:
        await asyncio.wait([placement._move])
    await between_steps(loop)


def use_threads(monkeypatch, is_patient=True):
    agents = Threads()
    if is_patient:
        monkeypatch.setattr(SplitLoop, "_between_steps", between_steps_patiently)
    monkeypatch.setattr(choose_trainer, "supervise_run", coordinate_here)
    monkeypatch.setattr(split_coordinator, "workers_on_host", agents.workers_on_host)
    monkeypatch.setattr(state, "MESSAGE_VALUES", 3000)  # slices the embeddings
    monkeypatch.setattr(learner, "SNAPSHOT_FRACTION", 0.0)  # leaves steps to replay
    return agents
