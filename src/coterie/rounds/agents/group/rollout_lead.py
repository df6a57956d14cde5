"""The decisions of the agent that leads shared rollouts: who collects, evaluates and trains."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from torch import Tensor

from coterie.config.best_metric import WantedWeights
from coterie.planner.partition.rollouts import fast_agents, plan_slice
from coterie.tasks.multi_agent.matches import Matches
from coterie.tasks.reinforcement.episodes import Episodes
from coterie.tasks.reinforcement.evaluation import Evaluation, Trial
from coterie.training.policy_evaluator import PolicyEvaluator

PlainTrial = tuple[Any, ...]  # the fields of a `Trial`


class Status(NamedTuple):
    """An agent's report to the lead before each slice of a rollout."""

    num_collected: int  # steps that have not been handed to the trainer
    step_s: float  # or 0 if it is unknown
    busy_s: float  # for the updates with which it begins the next slice
    ended: list[tuple[float, int]]  # the returns and lengths of training episodes
    trials: list[PlainTrial]  # that it has yet to finish
    finished: list[tuple[PlainTrial, dict[str, Any]]]  # with the fields of their episodes
    num_test_steps: int


class Assignment(NamedTuple):
    """An agent's work in the next slice. It plays its trials before it collects."""

    num_steps: int
    seconds: float  # or 0 if no slice follows
    trials: list[PlainTrial]
    snapshot: dict[str, Tensor] | None  # if it does not have the evaluated weights yet
    trainer: str


@dataclass
class SharedEvaluation:
    """An evaluation in progress, which may last for several rounds."""

    evaluation: Evaluation
    round: int  # after which its snapshot was taken
    wanted: WantedWeights
    began_s: float
    holders: set[str]  # of the snapshot


@dataclass
class RolloutState:
    """The state that an agent keeps from one shared rollout to the next."""

    group_version: int = 0
    num_collected: int = 0
    step_s: float = 0.0
    update_s: float = 0.0
    trainer: str = ""
    # Only the lead uses the remaining fields.
    shared: SharedEvaluation | None = None
    best_value: float | None = None  # The coordinator's may be a round behind.
    has_reached_goal: bool = False


def record_statuses(
    state: RolloutState,
    evaluator: PolicyEvaluator,
    statuses: Mapping[str, Status],
    players: Collection[str],
) -> None:
    """Add the agents' episodes to the schedule, and those of `players` to the evaluation."""
    for name, status in statuses.items():
        evaluator.schedule.add_training(status.ended)
        evaluator.schedule.spent_steps += status.num_test_steps
        if state.shared is not None and name in players:
            for trial, fields in status.finished:
                kind = Matches if "further" in fields else Episodes
                state.shared.evaluation.add(Trial(*trial), kind(**fields))


def assign_slice(
    state: RolloutState,
    evaluator: PolicyEvaluator,
    statuses: Mapping[str, Status],
    players: Collection[str],
    num_steps: int,
) -> dict[str, Assignment]:
    """Divide some training steps and the open trials among the agents."""
    step_s = {name: status.step_s for name, status in statuses.items()}
    busy_s = {name: status.busy_s for name, status in statuses.items()}
    fast = fast_agents(step_s)
    trainer = state.trainer if state.trainer in fast else fast[0]
    trials: dict[str, list[PlainTrial]] = {}
    snapshots = {}
    if (shared := state.shared) is not None:
        able = fast_agents({name: step_s[name] for name in statuses if name in players})
        able.sort(key=lambda name: name == trainer)
        wanted = [tuple(trial) for trial in shared.evaluation.open_trials(len(able))]
        trials = _deal(wanted, {name: statuses[name].trials[:1] for name in able})
        for name in trials.keys() - shared.holders:
            snapshots[name] = evaluator.player.snapshot.state_dict()
            shared.holders.add(name)
        if shared.evaluation.is_promising:  # The run would end before it trains on further steps.
            num_steps = 0
    steps, seconds = plan_slice(num_steps, step_s, busy_s, trials)
    return {
        name: Assignment(
            steps.get(name, 0), seconds, trials.get(name, []), snapshots.get(name), trainer
        )
        for name in statuses
    }


def _deal(
    wanted: list[PlainTrial], running: Mapping[str, list[PlainTrial]]
) -> dict[str, list[PlainTrial]]:
    """Give each trial to the agent that is playing it, or else to the one with the fewest."""
    queues = {name: [each for each in own if each in wanted] for name, own in running.items()}
    kept = {trial for queue in queues.values() for trial in queue}
    for trial in wanted:
        if trial not in kept:
            min(queues.values(), key=len).append(trial)
    return {name: queue for name, queue in queues.items() if queue}
