"""A game of PettingZoo as one environment of Gymnasium, with the table that `games` describes.

Legend: P players, W columns of the table, X numbers of an action.
"""

from __future__ import annotations

import functools
from dataclasses import replace
from typing import Any

import gymnasium
import numpy as np
from numpy.typing import NDArray

from coterie.config.reinforcement_specs import SPACE_VERSION
from coterie.errors import JobError
from coterie.tasks.environments.games import (
    ACTING,
    FIRST_SEEN,
    REWARD,
    forbidden_columns,
    joint_spaces,
    kind_of,
    seen_columns,
)
from coterie.tasks.environments.layouts import Bounds
from coterie.tasks.environments.old_gym import as_gymnasium_space
from coterie.tasks.environments.pettingzoo_calls import Report, Reports, calls_of, without_mask
from coterie.tasks.environments.spaces import ActionMap, ObservationMap, spaces_of


class Seat:
    """The row of one player."""

    def __init__(self, game: Any, player: Any, space_version: int = SPACE_VERSION) -> None:
        self.player = player
        space = without_mask(as_gymnasium_space(game.observation_space(player)))
        self._seen = ObservationMap.of(
            gymnasium.spaces.Dict(space) if isinstance(space, dict) else space, space_version
        )
        self._actions = _action_map(as_gymnasium_space(game.action_space(player)), space_version)
        self.spaces = spaces_of(self._seen, self._actions)

    def action(self, numbers_X: NDArray[Any]) -> Any:
        """The action as the game takes it."""
        size = self.spaces.action_size
        return self._actions(numbers_X[:size] if size else numbers_X[0])

    def write(self, row_W: NDArray[Any], report: Report) -> None:
        """Put a report into the player's row."""
        row_W[ACTING] = report.is_acting
        row_W[REWARD:FIRST_SEEN] += report.reward, report.terminated, report.truncated
        if report.observation is not None:
            row_W[seen_columns(self.spaces)] = self._seen(report.observation).ravel()
        is_allowed = True if report.is_allowed is None else report.is_allowed
        if isinstance(is_allowed, list | tuple) and np.ndim(is_allowed[0]):  # several choices
            is_allowed = functools.reduce(np.logical_and.outer, is_allowed)
        row_W[forbidden_columns(self.spaces)] = np.logical_not(is_allowed).ravel()


class JointEnvironment(gymnasium.Env[Any, Any]):
    """All players of a game as one; the reward is the mean of theirs."""

    def __init__(self, game: Any, space_version: int = SPACE_VERSION) -> None:
        self._game, self._calls = game, calls_of(game)
        self._seats = [Seat(game, player, space_version) for player in self._calls.players()]
        if not self._seats:
            raise JobError("expected a game with players, found no possible_agents; name them")
        self.players = {str(seat.player): seat.spaces for seat in self._seats}
        joint = joint_spaces(self.players)
        self.observation_space = gymnasium.spaces.Box(-np.inf, np.inf, joint.observation_shape)
        self.action_space = gymnasium.spaces.Box(-np.inf, np.inf, (joint.action_size,))
        self._table_PW = np.zeros(joint.observation_shape, dtype=np.float32)
        self._rows = {seat.player: row for row, seat in enumerate(self._seats)}
        self._taken_rows: set[int] = set()
        if hasattr(game, "timeout_s"):
            self.timeout_s = game.timeout_s

    def reset(self, *, seed: int | None = None, options: Any = None) -> tuple[Any, dict[str, Any]]:
        super().reset(seed=seed)
        self._table_PW[:], self._taken_rows = 0.0, set()
        # A seed for each episode, so that one can be played again after a resume.
        return self._table(self._calls.reset(int(self.np_random.integers(2**31)))), {}

    def step(self, action: Any) -> tuple[Any, float, bool, bool, dict[str, Any]]:
        actions_PX = action.reshape(len(self._seats), -1)
        acting = np.flatnonzero(self._table_PW[:, ACTING]).tolist()
        reports, is_over = self._calls.step(
            {self._seats[row].player: self._seats[row].action(actions_PX[row]) for row in acting}
        )
        table_PW = self._table(reports)
        return table_PW, float(table_PW[:, REWARD].mean()), is_over, False, {}

    def _table(self, reports: Reports) -> NDArray[np.float32]:
        self._table_PW[:, :FIRST_SEEN] = 0.0
        for player in sorted(reports, key=lambda name: name not in self._rows):
            row = self._rows[player] if player in self._rows else self._free_row(player)
            report = reports[player]
            self._seats[row].write(self._table_PW[row], report)
            if report.is_acting:
                self._taken_rows.add(row)
            elif report.terminated or report.truncated:
                self._taken_rows.discard(row)
        return self._table_PW.copy()

    def _free_row(self, player: Any) -> int:
        """The row of one of its kind who has left: Unity gives players who return new names."""
        kind = kind_of(str(player))
        for row, seat in enumerate(self._seats):
            if row not in self._taken_rows and kind_of(str(seat.player)) == kind:
                self._rows[player], seat.player = self._rows.pop(seat.player), player
                return row
        raise ValueError(f"{player} is one more than the possible_agents at the start")

    def render(self) -> Any:
        return self._game.render()

    def close(self) -> None:
        self._game.close()


def _action_map(space: Any, space_version: int) -> ActionMap:
    if not (isinstance(space, gymnasium.spaces.Box) and np.issubdtype(space.dtype, np.integer)):
        return ActionMap.of(space, space_version)
    # ML-Agents 1.1 declares continuous actions so, and would cut all between −1 and 1 to 0.
    floats = ActionMap.of(
        gymnasium.spaces.Box(np.float32(space.low), np.float32(space.high)), space_version
    )
    assert isinstance(floats.layout, Bounds)
    bounds = replace(floats.layout, low_X=space.low.ravel(), high_X=space.high.ravel())
    return replace(
        floats, convert=lambda numbers: floats(numbers).round().astype(space.dtype), layout=bounds
    )
