"""Runs the agents of a split model as threads, and injects failures."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from contextlib import asynccontextmanager
from dataclasses import replace

from coterie.launch import choose_trainer, split_coordinator
from coterie.launch.result import RunResult
from coterie.model_split import StageMachine
from coterie.stages.pool import AgentPool, in_process_agent
from coterie.stages.training import learner, state
from coterie.stages.training.stage import TrainingStage
from coterie.stages.weights import WeightsService
from coterie.stages.worker import StageContext

SLOW = StageMachine("", 10**11, 0, flops_per_s=1e6, read_bytes_per_s=1e9)


class Threads:
    """Agents in this process. `faults` maps a command and its count to a function of the agent."""

    def __init__(self):
        self.machine, self.faults, self.counts, self.calls = SLOW, {}, Counter(), []

    @asynccontextmanager
    async def open_pool(self, settings, on_change):
        self.pool, self.loop = AgentPool(), asyncio.get_running_loop()
        self.context = StageContext(root=settings.root, offer=settings.full_offer(""))
        settings.on_listen("127.0.0.1:0", None)
        for name in settings.local_names:
            self.add(name)
        yield self.pool

    def add(self, name, **changes):
        services = {"train": TrainingStage, "weights": WeightsService}
        agent = in_process_agent(name, services, self.context)
        respond = agent.send

        async def send(frames):
            command = json.loads(frames[0])[0].removeprefix("train.")
            self.counts[command] += 1
            self.calls.append((name, command))
            self.faults.get((command, self.counts[command]), lambda name: None)(name)
            return await respond(frames)

        agent.send = send
        self.pool.add(agent, replace(self.machine, name=name, **changes))

    def kill(self, name):
        self.pool.remove(name)


def coordinate_here(folder, resume, show, is_split):
    return RunResult(folder, *split_coordinator.train_split(folder, resume, show=show))


def use_threads(monkeypatch):
    agents = Threads()
    monkeypatch.setattr(choose_trainer, "supervise_run", coordinate_here)
    monkeypatch.setattr(split_coordinator, "open_pool", agents.open_pool)
    monkeypatch.setattr(state, "MESSAGE_VALUES", 3000)  # slices the embeddings
    monkeypatch.setattr(learner, "SNAPSHOT_FRACTION", 0.0)  # leaves steps to replay
    return agents
