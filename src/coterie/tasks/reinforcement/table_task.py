"""Tabular Q-learning and SARSA, and the environment wrappers (walks) that they step through.

Legend: S states, A actions, E entries (S × A), B observations.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, ClassVar, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from coterie.errors import JobError
from coterie.migrations.checkpoints import migrate_table_collector
from coterie.tasks.environments import EnvironmentSource, Spaces, make_environments
from coterie.tasks.environments.layouts import Choices
from coterie.tasks.environments.make import describe, is_array_native
from coterie.tasks.environments.native import Grids
from coterie.tasks.environments.spaces import MASK
from coterie.tasks.reinforcement.base import ReinforcementTask
from coterie.tasks.reinforcement.episodes import Episodes, Stepping, step_episodes
from coterie.tasks.reinforcement.masks import best_allowed
from coterie.tasks.reinforcement.ongoing import OngoingEpisodes
from coterie.types import Batch

Step = tuple[int, int, float, int, bool]  # state, action, reward, next state, terminated

Allowed = dict[int, list[int]]  # the actions that each state's latest mask allowed

NUM_EXAMPLES = 16  # steps in the example batch


def state_columns(spaces: Spaces) -> slice:
    """Return the columns of the one-hot state in an observation that may also hold a mask."""
    size = spaces.observation_shape[0]
    mask = spaces.mask_columns
    if mask is None:
        return slice(0, size)
    return slice(mask.stop, size) if mask.stop < size else slice(0, mask.start - mask.step + 1)


class Walk:
    """Steps through any environment with `Discrete` observations, and resets it automatically."""

    def __init__(self, source: EnvironmentSource) -> None:
        self.episodes = episodes = OngoingEpisodes(source, 1, expects_ends=False)
        self.remarks = episodes.remarks
        self.state = episodes.state
        self.restore = episodes.restore
        self.allowed: Allowed = {}

    def position(self) -> int:
        """Return the current state, or raise JobError if the observation is not one-hot."""
        self.episodes.begin()
        seen_S = self.episodes.observations_V[0, state_columns(self.episodes.spaces)]
        state = int(seen_S.argmax())
        if seen_S[state] != 1 or np.count_nonzero(seen_S) != 1:
            raise JobError(
                "Tabular algorithms need `Discrete` observations. Use `dqn` for this environment."
            )
        self._note_mask(state, self.episodes.masks(1))
        return state

    def move(self, state: int, choice: int, _draw: float) -> Step | None:
        """Take a step and return the transition, or None if the environment failed."""
        outcome = self.episodes.step(np.array([choice]))
        if outcome.lost:
            return None
        reached = int(outcome.observations[0, state_columns(self.episodes.spaces)].argmax())
        self._note_mask(reached, self.episodes.next_masks_KA)
        return state, choice, outcome.rewards.item(), reached, outcome.terminated.item()

    def _note_mask(self, state: int, masks: NDArray[np.bool_] | None) -> None:
        if masks is not None:
            self.allowed[state] = np.flatnonzero(masks[0]).tolist()


class GridWalk:
    """Steps through a grid world in plain Python, which is ten times faster than NumPy for single
    steps.
    """

    def __init__(self, grids: Grids) -> None:
        self._moves = moves = grids.moves
        self._chances = moves.chances_SAO.tolist()
        self._position = -1  # −1 between episodes
        self._num_steps = 0
        self.allowed: Allowed = {}

    def position(self) -> int:
        if self._position < 0:
            self._position = bisect_right(self._moves.start_chances_S, torch.rand(()).item())
            self._num_steps = 0
        return self._position

    def move(self, state: int, choice: int, draw: float) -> Step:
        """Take a step. The uniform random number `draw` selects the outcome."""
        moves = self._moves
        at = (state, choice, bisect_right(self._chances[state][choice], draw))
        reached = moves.next_SAO.item(at)
        is_over = moves.ends_SAO.item(at)
        self._num_steps += 1
        self._position = -1 if is_over or self._num_steps >= moves.max_steps else reached
        return state, choice, moves.rewards_SAO.item(at), reached, is_over

    def remarks(self) -> Sequence[str]:
        return ()

    def state(self) -> dict[str, Any]:
        return {"position": self._position, "num_steps": self._num_steps}

    def restore(self, state: Mapping[str, Any]) -> None:
        self._position, self._num_steps = state.get("position", -1), state.get("num_steps", 0)


class GivenWalk:
    """Steps through the caller's own Gymnasium environment, whose errors are not caught."""

    def __init__(self, environment: Any, seed: int) -> None:
        self._environment = environment
        self.allowed: Allowed = {}
        self._first_state = int(getattr(environment.observation_space, "start", 0))
        actions = environment.action_space
        self._choices = Choices(getattr(actions, "start", 0) + np.arange(actions.n), (actions.n,))
        self._position = self._observe(*environment.reset(seed=seed))

    def _observe(self, observation: Any, info: Mapping[str, Any]) -> int:
        state = int(observation) - self._first_state
        if info and (mask := info.get(MASK)) is not None:
            self.allowed[state] = np.flatnonzero(self._choices.allowed(mask)).tolist()
        return state

    def position(self) -> int:
        return self._position

    def move(self, state: int, choice: int, _draw: float) -> Step:
        action = self._choices.actions_A.item(choice)
        observation, reward, terminated, truncated, info = self._environment.step(action)
        self._position = reached = self._observe(observation, info)
        if terminated or truncated:
            self._position = self._observe(*self._environment.reset())
        return state, choice, float(reward), reached, bool(terminated)


def as_grids(source: EnvironmentSource, num: int, seed: int) -> Grids | None:
    """Create the environments if they are array-native grid worlds, and return None otherwise."""
    made = make_environments(source, num, seed) if is_array_native(source) else None
    return made if isinstance(made, Grids) else None


class Table(nn.Module):
    """A Q-table with one value for each state and action."""

    def __init__(self, num_states: int, num_choices: int, first_column: int = 0) -> None:
        super().__init__()
        self._first_column = first_column  # an action mask may precede the state
        self.values = nn.Parameter(torch.zeros(num_states, num_choices))

    def forward(self, observations_BS: Tensor) -> Tensor:
        """Return the Q-values for one-hot observations."""
        states_BS = observations_BS.narrow(1, self._first_column, self.values.shape[0])
        return self.values[states_BS.argmax(1)]

    def greedy(self, observations_BS: Tensor, action_mask: Tensor | None = None) -> Tensor:
        """Return the allowed actions with the highest Q-values."""
        return best_allowed(type(self).forward(self, observations_BS), action_mask)


@dataclass(frozen=True)
class TableRule:
    """The hyperparameters of the TD update."""

    rate: float
    gamma: float
    exploration: float
    is_on_policy: bool  # True for expected SARSA, False for Q-learning


class TableLearner:
    """Updates a Q-table from its own transitions and from those of other learners."""

    def __init__(self, table: Table, walk: Walk | GridWalk | GivenWalk, rule: TableRule) -> None:
        self._table = table
        self._walk = walk
        self._rule = rule
        self.visits_SA = np.zeros(table.values.shape, dtype=np.int64)  # number of updates
        self.recent: deque[Step] = deque(maxlen=0)  # latest transitions, for knowledge sharing

    def act(self, num_steps: int) -> list[float]:
        """Take ε-greedy steps, update the table after each, and return the TD errors."""
        with self._values() as values_E:
            return self._correct(values_E, self._steps(values_E, num_steps), self.visits_SA)

    def _steps(self, values_E: Any, num_steps: int) -> Iterator[Step]:
        walk = self._walk
        exploration = self._rule.exploration
        num = self.visits_SA.shape[1]
        for explores, picks, draw in zip(*torch.rand(3, num_steps).tolist(), strict=True):
            state = walk.position()
            allowed = walk.allowed.get(state)
            choice = int(picks * (len(allowed) if allowed else num))
            if explores >= exploration:
                values_A = values_E[state * num : (state + 1) * num].tolist()
                values_A = [values_A[each] for each in allowed] if allowed else values_A
                choice = values_A.index(best := max(values_A))
                for _ in range(int(picks * values_A.count(best))):  # break ties at random
                    choice = values_A.index(best, choice + 1)
            if step := walk.move(state, allowed[choice] if allowed else choice, draw):
                self.recent.append(step)
                yield step

    def learn(self, steps: Iterable[Step]) -> None:
        """Update the table once for each of another learner's transitions."""
        with self._values() as values_E:
            self._correct(values_E, steps, self.visits_SA)

    def errors(self, steps: Iterable[Step]) -> list[float]:
        """Return the TD errors of replaying these transitions in order on a copy of the table."""
        values_E = self._table.values.detach().cpu().numpy().flatten().data
        return self._correct(values_E, steps, self.visits_SA.copy())

    def _correct(
        self, values_E: Any, steps: Iterable[Step], visits_SA: NDArray[Any]
    ) -> list[float]:
        """Apply the TD update for each transition, and return the TD errors."""
        rule = self._rule
        num = visits_SA.shape[1]
        visits_E = visits_SA.ravel().data
        errors = []
        for state, choice, reward, reached, is_over in steps:
            next_A = values_E[reached * num : (reached + 1) * num]
            at = state * num + choice
            if allowed := self._walk.allowed.get(reached):
                next_A = [next_A[each] for each in allowed]
            promised = max(next_A)
            if rule.is_on_policy:
                promised += rule.exploration * (sum(next_A) / len(next_A) - promised)
            error = (reward if is_over else reward + rule.gamma * promised) - values_E[at]
            values_E[at] += rule.rate * error
            visits_E[at] += 1
            errors.append(error)
        return errors

    @contextmanager
    def _values(self) -> Iterator[memoryview]:
        """Yield the table as a flat, writable memoryview, which is fast for single entries."""
        values_SA = self._table.values.detach().cpu()
        yield values_SA.numpy().ravel().data
        self._table.values.detach().copy_(values_SA)


class TableCollector(TableLearner):
    """Updates the table while it collects. A batch holds only the TD errors, for reporting."""

    _walk: Walk | GridWalk

    @property
    def episodes(self) -> OngoingEpisodes | None:
        return self._walk.episodes if isinstance(self._walk, Walk) else None

    def remarks(self) -> Sequence[str]:
        return self._walk.remarks()

    def collect(self, num_samples: int) -> Iterator[Batch]:
        if errors := self.act(num_samples):
            yield Batch(np.array(errors), len(errors))

    def example(self) -> Batch:
        return next(self.collect(NUM_EXAMPLES))

    def state(self) -> dict[str, Any]:
        visits_SA = torch.from_numpy(self.visits_SA.copy())
        return {**self._walk.state(), "visits": visits_SA, "allowed": dict(self._walk.allowed)}

    def restore(self, state: Mapping[str, Any]) -> None:
        state = migrate_table_collector(state)
        self._walk.restore(state)
        self.visits_SA = state["visits"].numpy().copy()
        self._walk.allowed = dict(state["allowed"])

    def restart(self) -> None:
        self._walk.restore({})


@dataclass(frozen=True, eq=False)
class QLearning(ReinforcementTask):
    """Tabular Q-learning (Watkins 1989) for `Discrete` observations and actions.

    The table is updated with the step size `rate`, so the job's optimizer has no effect. The
    keyword arguments of `ReinforcementTask`, such as `gamma`, also apply.

    Args:
        environment: A Gymnasium ID, or a function that returns an environment.
        model: Must be None, because the model is the table.
        rate: The step size of the TD update.
        exploration: The probability ε of a random action.
        max_test_steps: The maximum length of an evaluation episode. It stops policies that loop.

    Raises:
        JobError: If an argument is invalid.

    >>> QLearning("FrozenLake-v1").build().values.shape
    torch.Size([16, 4])
    """

    is_on_policy: ClassVar[bool] = False
    rate: float = 0.2
    exploration: float = 0.2
    max_test_steps: int = 200

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_fractions("rate", "exploration")
        self._check(["max_test_steps"], lambda value: value >= 1, "at least 1")
        if self.model is not None:
            raise JobError("Tabular algorithms do not take a `model`. Remove it, or use `dqn`.")

    def build(self) -> Table:
        """Create a table of zeros, or raise JobError if the spaces are not discrete."""
        spaces = self.spaces
        if not spaces.is_discrete or len(spaces.observation_shape) != 1:
            raise JobError(
                "Tabular algorithms need `Discrete` observations and actions, which "
                f"{describe(self.environment)} does not have. Use `ppo`."
            )
        columns = state_columns(spaces)
        return Table(columns.stop - columns.start, spaces.num_actions, columns.start)

    def collector(self, model: nn.Module) -> TableCollector:
        grids = as_grids(self.environment, 1, seed=0)
        walk = GridWalk(grids) if grids else Walk(self.environment_source)
        rule = TableRule(self.rate, self.gamma, self.exploration, self.is_on_policy)
        return TableCollector(cast("Table", model), walk, rule)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return the mean squared TD error for reporting. Its gradient is zero."""
        values_SA = cast("Table", model).values
        return torch.as_tensor(batch.data).to(values_SA).square().mean() + 0.0 * values_SA[0, 0]

    def stepping(self, model: nn.Module, num_episodes: int, seed: int) -> Stepping[Episodes]:
        source = self.environment_source
        max_steps = self.max_test_steps
        if grids := as_grids(source, num_episodes, seed):
            choices_S = cast("Table", model).values.argmax(1).cpu().numpy()
            returns, lengths = grids.follow(choices_S, max_steps)
            return Episodes(returns.tolist(), lengths.tolist())
        act = self.policy(model)
        limits = max_steps, self.num_environments
        return (yield from step_episodes(act, source, num_episodes, seed, *limits))


@dataclass(frozen=True, eq=False)
class SARSA(QLearning):
    """Tabular expected SARSA (van Seijen et al. 2009), the on-policy counterpart of `QLearning`.

    Its values account for ε-greedy exploration, so it avoids states in which a random action is
    costly. Unlike plain SARSA, it can also train on the transitions of other learners.

    Args:
        environment: A Gymnasium ID, or a function that returns an environment.
        model: Must be None, because the model is the table.
        rate: The step size of the TD update.
        exploration: The probability ε of a random action.
        max_test_steps: The maximum length of an evaluation episode.

    Raises:
        JobError: If an argument is invalid.
    """

    is_on_policy: ClassVar[bool] = True
