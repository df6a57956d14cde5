"""Dynamic programming and TD learning for small, discrete environments, without a run.

Legend: S states, A actions.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
import torch
from numpy.typing import NDArray

from coterie.errors import JobError
from coterie.machine.compute.torch_device import fork_random_state
from coterie.tasks.reinforcement.table_task import GivenWalk, Table, TableLearner, TableRule

STEPS_AT_ONCE = 10_000  # limits the memory for random numbers and TD errors

Floats = NDArray[np.floating[Any]]

# Maps a state and an action to outcomes of (probability, next state, reward, terminated).
Model = Mapping[int, Mapping[int, Sequence[tuple[float, int, float, bool]]]]


@dataclass(frozen=True)
class Plan:
    """An optimal policy and its values.

    Attributes:
        choices_S: The best action in each state.
        values_S: The expected return of each state.
    """

    choices_S: NDArray[np.intp]
    values_S: Floats


def value_iteration(model: Model, gamma: float = 0.99, tolerance: float = 1e-9) -> Plan:
    """Solve a known Markov decision process by value iteration (Bellman 1957).

    Args:
        model: The transition table, in the format of Gymnasium's `environment.unwrapped.P`.
        gamma: The discount factor, which must be below 1.
        tolerance: The iteration stops when no value changes by more than this.

    Returns:
        The optimal policy and its values.

    Raises:
        JobError: If `gamma` is out of range.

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


def policy_iteration(model: Model, gamma: float = 0.99) -> Plan:
    """Solve a known Markov decision process by policy iteration (Howard 1960).

    Args:
        model: The transition table, in the format of Gymnasium's `environment.unwrapped.P`.
        gamma: The discount factor, which must be below 1.

    Returns:
        The optimal policy and its values.

    Raises:
        JobError: If `gamma` is out of range.
    """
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
        # Keep the current action on ties, or two equal actions could alternate forever.
        is_improvable_S = returns_SA.max(1) > returns_SA[states, choices_S] + 1e-9
        if not is_improvable_S.any():
            return Plan(choices_S, values_S)
        choices_S = np.where(is_improvable_S, returns_SA.argmax(1), choices_S)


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
    """Train a Q-table as `coterie.QLearning` and `coterie.SARSA` do, but without a run.

    Args:
        environment: A Gymnasium environment with `Discrete` observations and actions.
        num_steps: The number of environment steps.
        rule: "q-learning", or "sarsa" for expected SARSA.
        rate: The step size of the TD update.
        gamma: The discount factor.
        exploration: The probability ε of a random action.
        seed: The seed of the environment and of the exploration.

    Returns:
        The Q-values, with a row for each state and a column for each action. Both count from the
            `start` of their space. An action that an `action_mask` in `info` forbids has the value
            -inf.

    Raises:
        JobError: If the rule is unknown or the spaces are not discrete.
    """
    if rule not in ("q-learning", "sarsa"):
        raise JobError(f"Unknown rule {rule!r}. Use 'q-learning' or 'sarsa'.")
    table = _empty_table(environment)
    how = TableRule(rate, gamma, exploration, rule == "sarsa")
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
    observations = environment.observation_space
    actions = environment.action_space
    if not (hasattr(observations, "n") and hasattr(actions, "n")):
        raise JobError(
            "A Q-table needs `Discrete` observations and actions, but the environment has "
            f"{observations} and {actions}. Use `coterie.DQN`."
        )
    return Table(int(observations.n), int(actions.n)).double()


def _arrays(model: Model) -> tuple[Floats, Floats]:
    """Return the expected rewards and the probabilities of non-terminal transitions."""
    num_states = len(model)
    num_choices = max(map(len, model.values()))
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
        raise JobError(f"`gamma` must be at least 0 and below 1, but is {gamma}.")
