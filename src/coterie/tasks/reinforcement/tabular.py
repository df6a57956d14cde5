"""Classical algorithms for few states: planning where the model is known, and learning by trying.

Legend: S states, A choices.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray

from coterie.errors import JobError
from coterie.former_names import with_former_arguments
from coterie.machine.torch_device import fork_random_state
from coterie.tasks.reinforcement.table_collector import GivenWalk, Table, TableLearner, TableRule

STEPS_AT_ONCE = 10_000  # their random numbers and errors are held in memory

Floats = NDArray[np.floating[Any]]

# For each state and choice: (probability, next state, reward, whether all is over) of each outcome,
# as Gymnasium's toy texts have it in `environment.unwrapped.P`.
Model = Mapping[int, Mapping[int, Sequence[tuple[float, int, float, bool]]]]


@dataclass(frozen=True)
class Plan:
    """The best choice in each state, and the return that it brings."""

    choices_S: NDArray[np.intp]
    values_S: Floats


@with_former_arguments
def value_iteration(model: Model, gamma: float = 0.99, tolerance: float = 1e-9) -> Plan:
    """Improve the values until none changes by more than the tolerance (Bellman 1957).

    >>> model = {0: {0: [(1.0, 0, 0.0, False)], 1: [(1.0, 0, 5.0, True)]}}
    >>> value_iteration(model)
    Plan(choices_S=array([1]), values_S=array([5.]))
    """
    _check_discount(gamma)
    rewards_SA, moves_SAS = _arrays(model)
    values_S = np.zeros(len(rewards_SA))
    while True:
        returns_SA = rewards_SA + gamma * moves_SAS @ values_S
        change = np.abs(returns_SA.max(1) - values_S).max()
        values_S = returns_SA.max(1)
        if change <= tolerance:
            return Plan(returns_SA.argmax(1), values_S)


@with_former_arguments
def policy_iteration(model: Model, gamma: float = 0.99) -> Plan:
    """Value the choices exactly, then improve them, until none changes (Howard 1960)."""
    _check_discount(gamma)
    rewards_SA, moves_SAS = _arrays(model)
    states = np.arange(len(rewards_SA))
    choices_S = np.zeros(len(states), dtype=np.intp)
    while True:
        moves_SS = moves_SAS[states, choices_S]
        values_S = np.linalg.solve(
            np.eye(len(states)) - gamma * moves_SS, rewards_SA[states, choices_S]
        )
        returns_SA = rewards_SA + gamma * moves_SAS @ values_S
        # A choice that is as good as the best one stays: otherwise two could take turns for ever.
        is_improvable_S = returns_SA.max(1) > returns_SA[states, choices_S] + 1e-9
        if not is_improvable_S.any():
            return Plan(choices_S, values_S)
        choices_S = np.where(is_improvable_S, returns_SA.argmax(1), choices_S)


@with_former_arguments
def learn_table(
    environment: Any,
    num_steps: int,
    rule: Literal["q-learning", "sarsa"] = "q-learning",
    *,
    rate: float = 0.2,
    gamma: float = 0.99,
    exploration: float = 0.1,
    seed: int = 0,
) -> Floats:
    """The return that each choice in each state promises, learned by trying.

    The learner of `coterie.QLearning` and `coterie.SARSA`, without a run. `environment` has
    Gymnasium's interface, with `Discrete` spaces. Rows and columns count from the `start` of these
    spaces. A choice that an `action_mask` in `info` forbids has the value −inf.
    """
    if rule not in ("q-learning", "sarsa"):
        raise JobError(f"expected the rule q-learning or sarsa, found {rule!r}")
    table, how = _empty_table(environment), TableRule(rate, gamma, exploration, rule == "sarsa")
    walk = GivenWalk(environment, seed)
    learner = TableLearner(table, walk, how)
    with fork_random_state():
        torch.default_generator.manual_seed(seed)
        for num_left in range(num_steps, 0, -STEPS_AT_ONCE):
            learner.act(min(num_left, STEPS_AT_ONCE))
    values_SA = table.values.detach().numpy()
    for state, allowed in walk.allowed.items():
        values_SA[state, np.setdiff1d(np.arange(values_SA.shape[1]), allowed)] = -np.inf
    return values_SA


def _empty_table(environment: Any) -> Table:
    observations, actions = environment.observation_space, environment.action_space
    if not (hasattr(observations, "n") and hasattr(actions, "n")):
        raise JobError(
            f"expected an environment with Discrete observations and actions, found {observations} "
            f"and {actions}; use coterie.DQN"
        )
    return Table(int(observations.n), int(actions.n)).double()


def _arrays(model: Model) -> tuple[Floats, Floats]:
    """Mean rewards, and the probabilities of moves after which the episode goes on."""
    num_states, num_choices = len(model), max(map(len, model.values()))
    rewards_SA = np.zeros((num_states, num_choices))
    moves_SAS = np.zeros((num_states, num_choices, num_states))
    for state, choices in model.items():
        for choice, outcomes in choices.items():
            for probability, next_state, reward, is_over in outcomes:
                rewards_SA[state, choice] += probability * reward
                moves_SAS[state, choice, next_state] += 0.0 if is_over else probability
    return rewards_SA, moves_SAS


def _check_discount(gamma: float) -> None:
    if not 0 <= gamma < 1:
        raise JobError(f"expected a gamma from 0 to below 1, found {gamma}")
