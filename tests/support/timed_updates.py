"""Runs the updates of timed rounds among agents in one thread, without a coordinator."""

from contextlib import suppress

import torch
from torch import nn

from coterie.cluster.transport.control.messages import Membership
from coterie.rounds.agents.group.member import GroupMember
from coterie.rounds.agents.group.timed_update import start_update
from coterie.sync.collective_ops import AllGather, AllToAll
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.types import StepContext
from tests.support.simulated_jobs import supervised

INT4 = "chain(Timed(5), ErrorFeedback(Int4()), Reduce(), Outer(0.7, 0.5, nesterov=True))"
STRATEGIES = [
    INT4,
    "chain(Timed(5), Reduce(), Outer(0.7, 0.9))",
    "chain(Timed(5), Int8(), Reduce(), Outer(1.0))",
    "chain(Timed(5), ErrorFeedback(RotatedSign()), Reduce(), Outer(1.0))",
    "chain(Timed(5), ErrorFeedback(Bf16()), Reduce(), Outer(1.0, 0.5))",
]


def members_on(devices, strategy=INT4, width=40, depth=4):
    def model():
        return nn.Sequential(nn.Linear(4, width), *(nn.Linear(width, width) for _ in range(depth)))

    group = Membership(version=1, members=tuple(f"a{at:02}" for at in range(len(devices))))
    members = []
    for name, device in zip(group.members, devices, strict=True):
        learner = ModelLearner(LearnerSetup(supervised(model), torch.optim.SGD, device=device))
        members.append(GroupMember(name, learner, membership=group))
        members[-1].open_queue("queue", strategy)
    return members


def step(members, seed):
    random = torch.Generator().manual_seed(seed)
    for member in members:
        member.learner.trained.add(torch.randn(member.layout.size, generator=random))


def start_all(members, kind=lambda *arguments: start_update(*arguments, True)):
    return [kind(member, member.strategy, StepContext()) for member in members]


def finish_all(members, updates, commits=True):
    """Average the updates with unequal weights, and return the bytes that the first agent got."""
    pairs = [*zip(members, updates, strict=True)]
    weights = {
        m.name: (at + 2) ** 0.5 * update.encode(True) for at, (m, update) in enumerate(pairs)
    }
    collectives = [update.average(weights) for update in updates]
    calls = [*map(next, collectives)]
    received_bytes = 0
    while calls:
        if isinstance(calls[0], AllToAll):
            responses = [*zip(*(call.parts for call in calls), strict=True)]
        elif isinstance(calls[0], AllGather):
            responses = [[call.vector_N for call in calls]] * len(calls)
        else:
            responses = [sum(call.vector_N for call in calls)] * len(calls)
        parts = [responses[0]] if torch.is_tensor(responses[0]) else responses[0][1:]
        received_bytes += sum(part.nbytes for part in parts)
        calls = []
        for collective, response in zip(collectives, responses, strict=True):
            with suppress(StopIteration):
                calls.append(collective.send(response))
    for member, update in pairs if commits else ():
        update.commit(member, keeps_steps=True)
    return received_bytes


def run_round(members, seed):
    step(members, seed)
    return finish_all(members, start_all(members))
