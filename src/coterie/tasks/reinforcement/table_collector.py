"""Acts by a table of values, and corrects it after each step.

Legend: S states, A choices, E entries (S × A), B observations.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from coterie.errors import JobError
from coterie.tasks.environments import EnvironmentSource, Spaces, make_environments
from coterie.tasks.environments.layouts import Choices
from coterie.tasks.environments.make import is_array_native
from coterie.tasks.environments.native import Grids
from coterie.tasks.environments.spaces import MASK
from coterie.tasks.reinforcement.masks import best_allowed
from coterie.tasks.reinforcement.ongoing import OngoingEpisodes
from coterie.types import Batch

Step = tuple[int, int, float, int, bool]  # state, choice, reward, next state, whether all is over

Allowed = dict[int, list[int]]  # by state, the choices that its last action mask has allowed

NUM_EXAMPLES = 16  # steps, to try a model


def state_columns(spaces: Spaces) -> slice:
    """Where the one-hot state is in an observation, which may also hold an action mask."""
    size, mask = spaces.observation_shape[0], spaces.mask_columns
    if mask is None:
        return slice(0, size)
    return slice(mask.stop, size) if mask.stop < size else slice(0, mask.start - mask.step + 1)


class Walk:
    """In any environment with `Discrete` observations."""

    def __init__(self, source: EnvironmentSource) -> None:
        self._episodes = episodes = OngoingEpisodes(source, 1)
        self.remarks, self.state, self.restore = episodes.remarks, episodes.state, episodes.restore
        self.allowed: Allowed = {}

    def position(self) -> int:
        """The present state; JobError if observations name none."""
        self._episodes.begin()
        seen_S = self._episodes.observations_V[0, state_columns(self._episodes.spaces)]
        state = int(seen_S.argmax())
        if seen_S[state] != 1 or np.count_nonzero(seen_S) != 1:
            raise JobError("expected Discrete observations for a table, found others; use dqn")
        self._note_mask(state, self._episodes.masks(1))
        return state

    def move(self, state: int, choice: int, _draw: float) -> Step | None:
        """Take a step from the present state; None if the environment has failed."""
        outcome = self._episodes.step(np.array([choice]))
        if outcome.lost:
            return None
        reached = int(outcome.observations[0, state_columns(self._episodes.spaces)].argmax())
        self._note_mask(reached, self._episodes.next_masks_KA)
        return state, choice, outcome.rewards.item(), reached, outcome.terminated.item()

    def _note_mask(self, state: int, masks: NDArray[np.bool_] | None) -> None:
        if masks is not None:
            self.allowed[state] = np.flatnonzero(masks[0]).tolist()


class GridWalk:
    """In a grid world, without arrays: for single steps they cost ten times as much."""

    def __init__(self, grids: Grids) -> None:
        self._moves = moves = grids.moves
        self._chances = moves.chances_SAO.tolist()
        self._position, self._num_steps = -1, 0  # −1 between episodes
        self.allowed: Allowed = {}

    def position(self) -> int:
        """The present state."""
        if self._position < 0:
            self._position = bisect_right(self._moves.start_chances_S, torch.rand(()).item())
            self._num_steps = 0
        return self._position

    def move(self, state: int, choice: int, draw: float) -> Step:
        """Take a step from the present state; a uniform draw decides among its outcomes."""
        moves, at = self._moves, (state, choice, bisect_right(self._chances[state][choice], draw))
        reached, is_over = moves.next_SAO.item(at), moves.ends_SAO.item(at)
        self._num_steps += 1
        self._position = -1 if is_over or self._num_steps >= moves.max_steps else reached
        return state, choice, moves.rewards_SAO.item(at), reached, is_over

    def remarks(self) -> Sequence[str]:
        """None: it cannot fail."""
        return ()

    def state(self) -> dict[str, Any]:
        """The episode under way."""
        return {"position": self._position, "num_steps": self._num_steps}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Go on from what `state` returned; with a new episode, if it is empty."""
        self._position, self._num_steps = state.get("position", -1), state.get("num_steps", 0)


class GivenWalk:
    """In the caller's own instance of a Gymnasium environment, whose errors reach the caller."""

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
        """The present state."""
        return self._position

    def move(self, state: int, choice: int, _draw: float) -> Step:
        """Take a step from the present state."""
        action = self._choices.actions_A.item(choice)
        observation, reward, terminated, truncated, info = self._environment.step(action)
        self._position = reached = self._observe(observation, info)
        if terminated or truncated:
            self._position = self._observe(*self._environment.reset())
        return state, choice, float(reward), reached, bool(terminated)


def as_grids(source: EnvironmentSource, num: int, seed: int) -> Grids | None:
    """The environments, if they are array-native grids."""
    made = make_environments(source, num, seed) if is_array_native(source) else None
    return made if isinstance(made, Grids) else None


class Table(nn.Module):
    """The return that each choice promises in each state."""

    def __init__(self, num_states: int, num_choices: int, first_column: int = 0) -> None:
        super().__init__()
        self._first_column = first_column  # an action mask may precede the state
        self.values = nn.Parameter(torch.zeros(num_states, num_choices))

    def forward(self, observations_BS: Tensor) -> Tensor:
        """The values of all choices, for observations with a 1 at the state."""
        states_BS = observations_BS.narrow(1, self._first_column, self.values.shape[0])
        return self.values[states_BS.argmax(1)]

    def greedy(self, observations_BS: Tensor, action_mask: Tensor | None = None) -> Tensor:
        """The choices of the highest value."""
        return best_allowed(type(self).forward(self, observations_BS), action_mask)


@dataclass(frozen=True)
class TableRule:
    """How a table is corrected."""

    rate: float
    gamma: float
    exploration: float
    is_on_policy: bool  # whether later choices are expected to explore


class TableLearner:
    """Corrects a table by its own steps, and by those of others."""

    def __init__(self, table: Table, walk: Walk | GridWalk | GivenWalk, rule: TableRule) -> None:
        self._table, self._walk, self._rule = table, walk, rule
        self.visits_SA = np.zeros(table.values.shape, dtype=np.int64)  # steps behind each value
        self.recent: deque[Step] = deque(maxlen=0)  # its own newest steps, for whoever shares them

    def act(self, num_steps: int) -> list[float]:
        """Take as many steps, and learn from each; the errors."""
        with self._values() as values_E:
            return self._correct(values_E, self._steps(values_E, num_steps), self.visits_SA)

    def _steps(self, values_E: Any, num_steps: int) -> Iterator[Step]:
        walk, exploration, num = self._walk, self._rule.exploration, self.visits_SA.shape[1]
        for explores, picks, draw in zip(*torch.rand(3, num_steps).tolist(), strict=True):
            state = walk.position()
            allowed = walk.allowed.get(state)
            choice = int(picks * (len(allowed) if allowed else num))
            if explores >= exploration:
                values_A = values_E[state * num : (state + 1) * num].tolist()
                values_A = [values_A[each] for each in allowed] if allowed else values_A
                choice = values_A.index(best := max(values_A))
                for _ in range(int(picks * values_A.count(best))):  # any of equal ones
                    choice = values_A.index(best, choice + 1)
            if step := walk.move(state, allowed[choice] if allowed else choice, draw):
                self.recent.append(step)
                yield step

    def learn(self, steps: Iterable[Step]) -> None:
        """Correct the table by steps of others, once by each."""
        with self._values() as values_E:
            self._correct(values_E, steps, self.visits_SA)

    def errors(self, steps: Iterable[Step]) -> list[float]:
        """The errors that learning these steps again would meet: a repeated one teaches less."""
        values_E = self._table.values.detach().cpu().numpy().flatten().data
        return self._correct(values_E, steps, self.visits_SA.copy())

    def _correct(
        self, values_E: Any, steps: Iterable[Step], visits_SA: NDArray[Any]
    ) -> list[float]:
        """Move each value towards what its step brought and promises; the errors."""
        rule, num, visits_E, errors = self._rule, visits_SA.shape[1], visits_SA.ravel().data, []
        for state, choice, reward, reached, is_over in steps:
            next_A, at = values_E[reached * num : (reached + 1) * num], state * num + choice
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
        """The flat table to write in, wherever it lies; single numbers are slow in arrays."""
        values_SA = self._table.values.detach().cpu()
        yield values_SA.numpy().ravel().data
        self._table.values.detach().copy_(values_SA)


class TableCollector(TableLearner):
    """Learns while it collects: a batch holds only the errors, to be reported as the loss."""

    _walk: Walk | GridWalk

    def remarks(self) -> Sequence[str]:
        """Why the environment was started again."""
        return self._walk.remarks()

    def collect(self, num_samples: int) -> Iterator[Batch]:
        """Take as many steps, and learn from each."""
        if errors := self.act(num_samples):
            yield Batch(np.array(errors), len(errors))

    def example(self) -> Batch:
        """A few steps, to try the loss on."""
        return next(self.collect(NUM_EXAMPLES))

    def state(self) -> dict[str, Any]:
        """The visits, and the episodes under way."""
        visits_SA = torch.from_numpy(self.visits_SA.copy())
        return {**self._walk.state(), "visits": visits_SA, "allowed": dict(self._walk.allowed)}

    def restore(self, state: Mapping[str, Any]) -> None:
        """Go on from what `state` returned."""
        self._walk.restore(state)
        self.visits_SA = state["visits"].numpy().copy()
        self._walk.allowed = dict(state.get("allowed", {}))

    def restart(self) -> None:
        """Go on with new episodes."""
        self._walk.restore({})
