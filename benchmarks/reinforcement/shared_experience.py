"""Measure the steps and bytes that eight Q-learners need, alone and when they share experience.

The learners are those of a job with separate tasks, stepped in turns in one process. A run ends
when
the greedy policies of half of them reach the target, computed exactly from the transition table.
The byte limits were chosen on seeds from 100 on.
"""

from __future__ import annotations

import statistics
from typing import Any, NamedTuple

import numpy as np

from benchmarks.common.report import Results, make_parser, print_table
from coterie.agents.separate.acting.tables import TabularStudent, rows_of
from coterie.agents.separate.learner_slot import make_student
from coterie.agents.separate.transfer_settings import make_exchange_rules, make_transfer_methods
from coterie.config.job import parse_job
from coterie.knowledge import KnowledgeExchange, MemoryUpdateStore
from coterie.tasks.environments.native import Grids
from coterie.training.job_setup import setup_for_task

NUM_LEARNERS = 8
UNMERGED = "transitions, unmerged"


class Goal(NamedTuple):
    target: float
    horizon: int  # maximum episode length
    batch: int  # steps between two updates
    max_steps: int
    limit: dict[str, int]  # settings of the limited arm


GOALS = {
    "Taxi-v4": Goal(7.0, 100, 1000, 120_000, {"every": 1, "max_bytes": 1100}),
    "CliffWalking-v1": Goal(-13.5, 100, 100, 20_000, {"every": 8, "max_bytes": 2000}),
    "FrozenLake8x8-v1": Goal(0.6, 200, 500, 120_000, {"every": 4, "max_bytes": 2100}),
}


class UnmergedStudent(TabularStudent):
    """The baseline for traffic, which sends every transition without merging equal ones."""

    def transitions(self) -> dict[str, Any]:
        steps, shape = self._collector.recent, self._collector.visits_SA.shape
        if not self._transitions:
            self._transitions = rows_of(steps, self._collector.errors(steps), shape, max_repeats=1)
        return self._transitions


def arms_of(goal: Goal) -> dict[str, dict[str, Any] | None]:
    return {
        "alone": None,
        UNMERGED: {"currency": "transitions", "gate": "open"},
        "transitions": {"currency": "transitions", "gate": "open"},
        "transitions, limited": {"currency": "transitions", "gate": "open", **goal.limit},
        "transitions, tested": {"currency": "transitions"},
        "tables": {"currency": "tables", "gate": "open"},
    }


def exact_returns(name: str, choices_LS: Any, horizon: int) -> Any:
    """Compute the expected return of each learner's greedy policy."""
    moves = Grids(1, 0, name).moves
    at = (np.arange(choices_LS.shape[1]), choices_LS)
    chances_LSO = np.diff(moves.chances_SAO[at], prepend=0.0)
    rewards_LS = (chances_LSO * moves.rewards_SAO[at]).sum(2)
    goes_on_LSO = chances_LSO * ~moves.ends_SAO[at]
    next_LSO = moves.next_SAO[at] + choices_LS.shape[1] * np.arange(len(choices_LS))[:, None, None]
    values_LS = np.zeros(choices_LS.shape)
    for _ in range(horizon):
        values_LS = rewards_LS + np.einsum("lso,lso->ls", goes_on_LSO, values_LS.take(next_LSO))
    return values_LS @ np.diff(moves.start_chances_S, prepend=0.0)


def run(name: str, arm: str, seed: int) -> dict[str, float]:
    goal, knowledge = GOALS[name], arms_of(GOALS[name])[arm]
    task = {"kind": "reinforcement", "environment": name, "algorithm": "q-learning"}
    fields = {
        "task": {"kind": "separate", "tasks": {"grid": {**task, "agents": NUM_LEARNERS}}},
        "knowledge": knowledge and {"every": 1, **knowledge},
        "until": {"return": goal.target},
    }
    job: Any = parse_job({"name": "grid", "batch": goal.batch, "seed": seed, **fields}, __file__)
    setup = setup_for_task(job, "grid", job.task.tasks["grid"], job.optimizer, "cpu")
    sharing, store = job.knowledge, MemoryUpdateStore()
    learners: list[Any] = [make_student(job, each, setup, sharing) for each in job.task.students]
    if arm == UNMERGED:
        learners = [UnmergedStudent(setup, each.settings) for each in learners]
    methods = make_transfer_methods(sharing, ".") if sharing else []
    rules = make_exchange_rules(sharing) if sharing else None
    exchanges = [KnowledgeExchange(learner, methods, rules) for learner in learners]
    num_steps, is_reached = 0, False
    while num_steps < goal.max_steps and not is_reached:
        for exchange in exchanges:
            exchange.student.step()
            if sharing and exchange.student.num_steps % sharing.every_steps == 0:
                exchange.meet(store)
        num_steps += goal.batch
        choices_LS = np.array([each.model.values.argmax(1).numpy() for each in learners])
        returns_L = exact_returns(name, choices_LS, goal.horizon)
        is_reached = bool(np.mean(returns_L >= goal.target) >= 0.5)
    return {
        "steps": num_steps,
        "is_reached": is_reached,
        "bytes": statistics.fmean(each.taught_bytes for each in exchanges),
        "test_steps": statistics.fmean(each.num_test_steps for each in learners),
    }


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--seeds", type=int, default=5)
    parser.add_argument("--environments", nargs="+", choices=GOALS, default=list(GOALS))
    args = parser.parse_args()
    results = Results(args, [])
    results.add(
        {"environment": name, "arm": arm, "seed": seed, **run(name, arm, seed)}
        for name in (() if args.show else args.environments)
        for arm in arms_of(GOALS[name])
        for seed in range(args.seeds)
    )
    columns = ("is_reached", "steps", "bytes", "test_steps")
    print_table("Cost per learner", results.measured, "environment arm", columns)


if __name__ == "__main__":
    main()
