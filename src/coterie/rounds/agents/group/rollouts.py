"""Shares the rollouts and evaluations of a simulator among the agents of a group.

The agents work in slices. Before each slice, they report to the first agent, the lead, which
divides the remaining steps by their speeds. Once a rollout is complete, one agent trains on all of
it as a single machine would, and the round's usual exchange gives the others its parameters.

Meanwhile, some agents may play the episodes of an evaluation on a snapshot. The rollout pauses
while that evaluation is likely to end the run.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict
from functools import partial
from itertools import islice
from typing import Any, cast

import torch
from torch import Tensor

from coterie.cluster.transport.control.messages import Evaluate, Scores
from coterie.config.best_metric import WantedWeights
from coterie.errors import NonFiniteError
from coterie.planner.partition.rollouts import SHORT_SLICE_S, SLOW_RATIO
from coterie.rounds.agents.group.member import GroupMember
from coterie.rounds.agents.group.rollout_lead import (
    Assignment,
    SharedEvaluation,
    Status,
    assign_slice,
    record_statuses,
)
from coterie.rounds.agents.group.round_state import RoundWork
from coterie.rounds.agents.runtime import effects
from coterie.rounds.agents.runtime.effects import EffectGenerator
from coterie.runs.checkpoints.best_weights import BestScore
from coterie.tasks.collecting import SharingCollector
from coterie.tasks.reinforcement.evaluation import MIN_EPISODES, Trial
from coterie.tasks.reinforcement.evaluation_schedule import Occasion
from coterie.tasks.reinforcement.networks import suitable_threads
from coterie.tasks.reinforcement.replay_task import ReplayCollector
from coterie.tasks.reinforcement.segments import OnPolicyCollector
from coterie.training.policy_evaluator import NUM_EPISODES, PolicyEvaluator
from coterie.training.serialization import pack_state, unpack_state
from coterie.types import Batch

MAX_SENT_VALUES = 1 << 23  # in a rollout's observations; larger ones are trained on where they are
MAX_REFRESHED_VALUES = 100_000  # parameters
REFRESH_STEPS = 16  # of each agent
UPDATES_AT_ONCE = 16  # between two signs of progress
NUM_TIMED_STEPS = 16  # that replace the earlier estimate of a step's time
BURST_S = 0.1  # of steps in one effect, which makes virtual time cheaper
IDLE_DECAY = 0.95  # of the step time in each round without steps, so that it is measured again
NOW = effects.Now(awaits_device=False)

Lead = Callable[[Mapping[str, Status]], EffectGenerator[dict[str, Assignment]]]


def share_rollout(member: GroupMember, work: RoundWork) -> EffectGenerator[Tensor]:
    """Take part in a round's rollout and its training, and return this agent's parameters."""
    learner = member.learner
    state = member.rollouts
    collector = cast("SharingCollector", learner.collector)
    agents = work.shares.cohort
    if member.name not in agents:
        return learner.vector()
    num_steps = sum(work.shares.leases[name].num_samples for name in agents)
    work.loss_sum = math.nan
    yield effects.ComputeMetrics(partial(_as_learner, member, collector.share, len(agents)), ())
    if isinstance(collector, ReplayCollector):
        num_own = yield from _fill_replay(member, work, collector, num_steps)
    else:
        assert isinstance(collector, OnPolicyCollector)
        num_own, parts = yield from _collect(member, work, num_steps)
        shape = _evaluator(member).task.spaces.observation_shape
        if num_steps * math.prod(shape) <= MAX_SENT_VALUES:
            gathered = yield from _gather(member, state.trainer, agents, parts)
            parts = [part for each in gathered.values() for part in each]
        if parts:
            yield from _train(member, work, collector.batches(parts))
    if not num_own:
        state.step_s *= IDLE_DECAY
    learner.count_step()
    work.num_samples = max(1, num_own)
    work.num_steps = 1
    work.loss_sum *= work.num_samples
    work.compute_s = work.num_samples * state.step_s
    learner.stated_weight = 0.0 if member.has_global_params() else work.num_samples
    return learner.vector()


def share_evaluation(member: GroupMember, order: Evaluate) -> EffectGenerator[None]:
    """Evaluate the global parameters while training waits. The first player responds."""
    state = member.rollouts
    state.shared = None
    until_s = (yield NOW) + (math.inf if order.max_s is None else order.max_s)
    lead = partial(_lead_evaluation, member, order, until_s)
    try:
        while (assignment := (yield from _meet(member, order.players, lead))).seconds:
            yield from _work(member, 0, min(until_s, (yield NOW) + assignment.seconds))
    finally:
        state.shared = None
        _evaluator(member).player.assign([])


# -- every agent ----------------------------------------------------------------------------------


def _collect(
    member: GroupMember, work: RoundWork, num_steps: int
) -> EffectGenerator[tuple[int, list[Any]]]:
    """Work until the group has taken `num_steps`, and return this agent's count and parts."""
    state = member.rollouts
    collector = cast("SharingCollector", member.learner.collector)
    lead = partial(_lead_rollout, member, num_steps)
    while (assignment := (yield from _meet(member, work.shares.cohort, lead))).seconds:
        until_s = (yield NOW) + assignment.seconds
        if isinstance(collector, ReplayCollector) and collector.has_due_updates:
            yield from _train(member, work, collector.due_batches())  # while the others collect
        yield from _work(member, assignment.num_steps, until_s)
    num_own, state.num_collected = state.num_collected, 0
    return num_own, (yield effects.Compute(partial(_as_learner, member, collector.take_parts), ()))


def _fill_replay(
    member: GroupMember, work: RoundWork, collector: ReplayCollector, num_steps: int
) -> EffectGenerator[int]:
    """Add a round's steps to the trainer's replay buffer, and return the number of own steps.

    A greedy policy repeats a mistake until it is updated, so a small Q-network is sent more often.
    """
    learner = member.learner
    agents = work.shares.cohort
    num_turns = 1
    if _evaluator(member).task.spaces.is_discrete and member.layout.size <= MAX_REFRESHED_VALUES:
        num_turns = max(1, num_steps // (REFRESH_STEPS * len(agents)))
    total = 0
    for turn in range(num_turns):
        if turn and member.name == member.rollouts.trainer:
            for name in (each for each in agents if each != member.name):
                yield effects.SendTensor(name, learner.vector())
        elif turn:
            learner.load_vector(
                (yield effects.ReceiveTensor(member.rollouts.trainer, learner.vector()))
            )
        size = (num_steps + turn) // num_turns
        num_own, parts = yield from _collect(member, work, size)
        others = yield from _gather(member, member.rollouts.trainer, agents, parts)
        own = others.pop(member.name, None)
        received = [part for each in others.values() for part in each]
        collector.end_shared_rollout(size, num_own, None if own is None else received)
        total += num_own
    if member.name != member.rollouts.trainer and math.isnan(work.loss_sum):  # It has not trained.
        learner.load_vector(member.global_params())
    return total


def _meet(member: GroupMember, agents: Sequence[str], lead: Lead) -> EffectGenerator[Assignment]:
    """Report to the first agent, which calls `lead`, and return this agent's next assignment."""
    state = member.rollouts
    evaluator = _evaluator(member)
    if state.group_version != member.membership.version:  # Messages may have been lost.
        state.group_version = member.membership.version
        state.best_value = None
        state.has_reached_goal = False
        if state.shared is not None:
            state.shared.holders = {member.name}
    statuses = yield from _gather(member, agents[0], agents, tuple(_status(member)))
    if member.name == agents[0]:
        assignments = yield from lead({name: Status(*each) for name, each in statuses.items()})
        for name in agents[1:]:
            yield from _send(name, tuple(assignments[name]))
        assignment = assignments[member.name]
    else:
        state.shared = None
        evaluator.schedule.has_seen_start = False
        assignment = Assignment(*(yield from _receive(agents[0])))
    if assignment.snapshot is not None:
        evaluator.player.load(assignment.snapshot)
    evaluator.player.assign([Trial(*each) for each in assignment.trials])
    state.trainer = assignment.trainer
    return assignment


def _status(member: GroupMember) -> Status:
    state = member.rollouts
    evaluator = _evaluator(member)
    collector = member.learner.collector
    finished, num_test_steps = evaluator.player.take_results()
    will_train = isinstance(collector, ReplayCollector) and collector.has_due_updates
    return Status(
        state.num_collected,
        state.step_s,
        state.update_s if will_train else 0.0,
        evaluator.training.take_ended(),
        [tuple(trial) for trial in evaluator.player.trials],
        [(tuple(trial), asdict(episodes)) for trial, episodes in finished],
        num_test_steps,
    )


def _work(member: GroupMember, num_steps: int, until_s: float) -> EffectGenerator[None]:
    """Play this agent's trials and then collect `num_steps` steps, for as long as there is time."""
    state = member.rollouts
    player = _evaluator(member).player
    collector = cast("SharingCollector", member.learner.collector)
    if player.trials and state.num_collected:  # A trial may take over one of its simulators.
        _as_learner(member, collector.end_part)
    began_s = now_s = yield NOW
    num_taken = 0
    while (player.trials or num_steps) and (now_s < until_s or not num_taken):
        yield effects.PollCollective(None)  # It raises Aborted if the group has ended.
        num_burst = 1  # A real simulator may suddenly become slow.
        if state.step_s and not member.times_input:
            num_fitting = int(min(BURST_S, until_s - now_s) / state.step_s)
            num_burst = max(1, min(NUM_TIMED_STEPS, num_fitting))
        if player.trials:
            num = yield effects.StepSimulators(partial(player.step, num_burst), ())
        else:
            act = partial(_as_learner, member, _act, collector, num_burst, num_steps)
            num = yield effects.StepSimulators(act, ())
            num_steps -= num
            state.num_collected += num
        num_taken += num
        now_s = yield NOW
    if num_taken:
        step_s = (now_s - began_s) / num_taken
        has_slowed = step_s > SLOW_RATIO * state.step_s and now_s - began_s > SHORT_SLICE_S
        weight = 1.0 if has_slowed or not state.step_s else min(1.0, num_taken / NUM_TIMED_STEPS)
        state.step_s += weight * (step_s - state.step_s)


def _act(collector: SharingCollector, min_steps: int, max_steps: int) -> int:
    num = 0
    while num < min(min_steps, max_steps):
        num += collector.act(max_steps - num)
    return num


def _train(member: GroupMember, work: RoundWork, batches: Iterator[Batch]) -> EffectGenerator[None]:
    learner = member.learner

    def update() -> list[float]:
        member.abort_if_discarded()
        with suitable_threads(learner.model):
            return learner.train_on(islice(batches, UPDATES_AT_ONCE))

    began_s = yield NOW
    try:
        losses = yield effects.Compute(update, (0,))
        work.loss_sum = losses[0] if losses else math.nan
        while len(losses) >= UPDATES_AT_ONCE:
            losses = yield effects.Compute(update, ())
    except NonFiniteError as error:  # The others still expect this agent at their meetings.
        work.skip_reason = str(error)
        learner.load_vector(member.global_params())
    member.rollouts.update_s = (yield NOW) - began_s


def _as_learner(member: GroupMember, function: Callable[..., Any], *args: Any) -> Any:
    with member.learner.random_state, suitable_threads(member.learner.model):
        return function(*args)


def _evaluator(member: GroupMember) -> PolicyEvaluator:
    assert member.learner.evaluator is not None
    return member.learner.evaluator


def _gather(
    member: GroupMember, receiver: str, agents: Sequence[str], value: Any
) -> EffectGenerator[dict[str, Any]]:
    """Return the values of all agents on the receiver, and nothing on the others."""
    if member.name != receiver:
        yield from _send(receiver, value)
        return {}
    values = {}
    for name in agents:
        values[name] = value if name == receiver else (yield from _receive(name))
    return values


def _send(peer: str, value: Any) -> EffectGenerator[None]:
    data = bytearray(pack_state(value))
    yield effects.SendTensor(peer, torch.tensor([len(data)]))
    yield effects.SendTensor(peer, torch.frombuffer(data, dtype=torch.uint8))


def _receive(peer: str) -> EffectGenerator[Any]:
    size = int((yield effects.ReceiveTensor(peer, torch.zeros(1, dtype=torch.int64))))
    data = yield effects.ReceiveTensor(peer, torch.empty(size, dtype=torch.uint8))
    return unpack_state(data.numpy().tobytes())


# -- the lead -------------------------------------------------------------------------------------


def _lead_rollout(
    member: GroupMember, num_steps: int, statuses: Mapping[str, Status]
) -> EffectGenerator[dict[str, Assignment]]:
    state = member.rollouts
    evaluator = _evaluator(member)
    order = member.rollout_order
    assert order is not None
    players = {member.name, *order.players}
    record_statuses(state, evaluator, statuses, players)
    num_collected = sum(status.num_collected for status in statuses.values())
    if state.shared is not None and state.shared.evaluation.is_done:
        yield from _report(member, is_awaited=False)
    if order.wanted and not (state.shared or num_collected):
        if evaluator.is_last_chance(order.minutes, state.step_s / min(len(players), MIN_EPISODES)):
            yield from _begin(member, "required", order.wanted, max_steps=0)
        else:
            yield from _begin(member, evaluator.occasion(order.wanted.num_epochs), order.wanted)
    num_left = max(0, num_steps - num_collected)
    assignments = assign_slice(state, evaluator, statuses, players, num_left)
    return assignments if num_left else _as_last(assignments)


def _lead_evaluation(
    member: GroupMember, order: Evaluate, until_s: float, statuses: Mapping[str, Status]
) -> EffectGenerator[dict[str, Assignment]]:
    state = member.rollouts
    evaluator = _evaluator(member)
    assert order.wanted is not None
    record_statuses(state, evaluator, statuses, order.players)
    if state.shared is None:
        occasion = evaluator.occasion(order.wanted.num_epochs) if order.is_optional else "required"
        per_s = sum(1 / each.step_s for each in statuses.values() if each.step_s) or math.inf
        yield from _begin(member, occasion, order.wanted, (order.max_s or math.inf) * per_s)
    if state.shared is None or state.shared.evaluation.is_done or (yield NOW) >= until_s:
        yield from _report(member, is_awaited=True)
    assignments = assign_slice(state, evaluator, statuses, order.players, num_steps=0)
    return assignments if state.shared else _as_last(assignments)


def _as_last(assignments: Mapping[str, Assignment]) -> dict[str, Assignment]:
    return {name: each._replace(seconds=0.0) for name, each in assignments.items()}


def _begin(
    member: GroupMember,
    occasion: Occasion | None,
    wanted: WantedWeights,
    max_steps: float = math.inf,
) -> EffectGenerator[None]:
    state = member.rollouts
    if occasion is None or state.has_reached_goal or not wanted.num_steps:
        return
    with member.rewound():
        weights = member.learner.weight_views(member.constrained_params())
        evaluation = _evaluator(member).begin(occasion, wanted.num_epochs, weights, max_steps)
    now_s = yield NOW
    state.shared = SharedEvaluation(
        evaluation, member.committed_round, wanted, now_s, {member.name}
    )


def _report(member: GroupMember, is_awaited: bool) -> EffectGenerator[None]:
    """End the evaluation, and send its metrics. Its snapshot follows if it is the best so far."""
    state = member.rollouts
    evaluator = _evaluator(member)
    shared, state.shared = state.shared, None
    evaluator.player.assign([])
    if shared is None or not (metrics := evaluator.finish(shared.evaluation)):
        if is_awaited:
            yield effects.SendMessage(Scores(round=member.committed_round, metrics={}, seconds=0.0))
        return
    wanted = shared.wanted
    score = BestScore.of(metrics, wanted.best, wanted.num_steps, round(wanted.num_epochs, 3))
    is_best = score.beats(wanted.known_value) and score.beats(state.best_value)
    state.has_reached_goal = shared.evaluation.is_confirmed
    alone_s = metrics[NUM_EPISODES] * metrics["length"] * state.step_s
    waited_s = (yield NOW) - shared.began_s
    scores = Scores(
        round=shared.round,
        metrics=metrics,
        baseline=member.learner.baseline.scores(),
        seconds=waited_s if is_awaited else alone_s / len(shared.holders),
        alone_s=alone_s,
        helpers=tuple(sorted(shared.holders - {member.name})),
        has_best_weights=is_best,
        snapshot_steps=None if is_awaited else wanted.num_steps,
    )
    yield effects.SendMessage(scores)
    if is_best:
        state.best_value = score.value
        member.best_sender.hold(shared.round, evaluator.player.snapshot.state_dict(), score)
        yield from member.send_best_weights()
