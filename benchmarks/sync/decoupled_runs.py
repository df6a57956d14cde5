"""Simulates runs for the Decoupled DiLoCo benchmark, with the real workers and coordinator.

The model predicts a character from the eight before it. It is tiny, so that a run takes seconds,
and the virtual machines and links are correspondingly slow.
"""

from __future__ import annotations

import functools
import itertools
import random
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.utils.data import TensorDataset

from benchmarks.common import shakespeare
from coterie.agents.runtime import effects
from coterie.config.job import CallableRef, Job, TaskSpec
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation, SimulationResult
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup
from coterie.transport.control.messages import SERVER
from coterie.world import Device, Link, World

CONTEXT, WIDTH, HIDDEN = 8, 12, 96  # 25,709 parameters, 103 kB
BATCH, NUM_TRAIN, NUM_TEST = 128, 32_768, 8_192
LEARNING_RATE = 3e-3
FIRST_FAULT_S = 20.0  # after the initial measurements
LIMIT_S = 3000.0


def network() -> nn.Module:
    return nn.Sequential(
        nn.Embedding(shakespeare.NUM_CHARS, WIDTH),
        nn.Flatten(),
        nn.Linear(CONTEXT * WIDTH, HIDDEN),
        nn.GELU(),
        nn.Linear(HIDDEN, HIDDEN),
        nn.GELU(),
        nn.Linear(HIDDEN, shakespeare.NUM_CHARS),
    )


@functools.cache
def data_sets(num_train: int) -> tuple[TensorDataset, TensorDataset]:
    text = shakespeare.encoded()
    cut = len(text) * 9 // 10

    def spread(part: torch.Tensor, num: int) -> TensorDataset:
        rows = part.unfold(0, CONTEXT + 1, 1)[:: (len(part) - CONTEXT) // num][:num].long()
        return TensorDataset(rows[:, :-1].contiguous(), rows[:, -1].contiguous())

    return spread(text[:cut], num_train), spread(text[cut:], NUM_TEST)


def machines(
    speeds: Sequence[float], mbit: Sequence[float], latency_s: float, num_train: int = NUM_TRAIN
) -> World:
    """Describe machines with one link each. At speed 1, a step on 32 samples takes 0.2 s."""
    devices = [Device(f"m{i}", 0.04 / speed, 0.005 / speed) for i, speed in enumerate(speeds)]
    links = (
        Link(f"m{i}", f"m{j}", latency_s, min(mbit[i], mbit[j]) * 1e6 / 8)
        for i, j in itertools.combinations(range(len(speeds)), 2)
    )
    return World(tuple(devices), tuple(links), BATCH, num_train)


class QueuedLinks(Simulation):
    """A simulation in which messages queue on the agent's link and on the server's.

    The server's link is as fast as the fastest agent's. Evaluations take no time.
    """

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self._free_at_s: dict[tuple[str, bool], float] = defaultdict(float)

    def _compute(self, name: str, agent: Any, coroutine: Any, effect: Any) -> None:
        if isinstance(effect, effects.ComputeMetrics):
            effect = replace(effect, batch_sizes=())
        super()._compute(name, agent, coroutine, effect)

    def _send_via_server(self, sender: str, receiver: str, channel: str, data: bytes) -> None:
        is_up = receiver == SERVER
        member, links = sender if is_up else receiver, self._world.links
        own = [link for link in links if member in (link.a, link.b)]
        server = self._agents.get(SERVER)

        def arrive() -> None:
            if server is self._agents.get(SERVER):
                deliver = partial(self._deliver_data, receiver, sender, channel, data)
                self._run_in_agent(receiver, deliver)

        def send() -> None:
            for end, among in ((member, own), (SERVER, links)):
                seconds = len(data) / max(link.bytes_per_s for link in among)
                self._free_at_s[end, is_up] = (
                    max(self._now_s, self._free_at_s[end, is_up]) + seconds
                )
            sent_s = max(self._free_at_s[end, is_up] for end in (member, SERVER))
            self._schedule(sent_s - self._now_s + min(link.latency_s for link in own), arrive)

        self._run_in_agent(sender, send)


def random_faults(
    kind: Any, world: World, seed: int, every_s: float, lasts_s: tuple[float, float], until_s: float
) -> list[Fault]:
    """Draw one fault per `every_s` on average, always leaving two machines healthy."""
    draw, faults, now_s = random.Random(seed), [], FIRST_FAULT_S
    well_at_s = dict.fromkeys((device.name for device in world.devices), 0.0)
    while (now_s := now_s + draw.expovariate(1 / every_s)) < until_s:
        well = [name for name, at_s in well_at_s.items() if at_s < now_s]
        if len(well) > 2:
            faults.append(Fault(draw.choice(well), now_s, draw.uniform(*lasts_s), kind))
            # Allow time to rejoin.
            well_at_s[faults[-1].member] = now_s + faults[-1].recover_after_s + 10.0
    return faults


def play(
    strategy: str, world: World, seed: int, num_epochs: int, faults: Sequence[Fault] = ()
) -> SimulationResult:
    train, test = data_sets(world.num_train)
    task = Supervised("characters", network, train, test)
    setup = LearnerSetup(task, partial(torch.optim.Adam, lr=LEARNING_RATE, fused=True), seed=seed)
    part = CallableRef(call="benchmarks.sync.decoupled_runs:network")
    job = Job(
        name="decoupled",
        task=TaskSpec(model=part, train=part, test=part),
        optimizer=CallableRef(call="torch.optim:Adam"),
        batch=BATCH,
        seed=seed,
        strategy=strategy,
        until={"epochs": num_epochs},
        agents={"use_all": True},
        checkpoint_every_s=60.0,
    )
    return QueuedLinks(job, setup, world, faults).run(limit_s=LIMIT_S)
