"""Wraps a PettingZoo or Unity game as one Gymnasium environment, in the format of `games`.

Legend: P players, W columns of the table, X action dimensions.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import gymnasium
import numpy as np
from numpy.typing import NDArray

from coterie.config.reinforcement_specs import SPACE_VERSION
from coterie.errors import JobError
from coterie.machine.dependencies.signatures import signature_of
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
from coterie.tasks.environments.spaces import (
    MASK,
    ActionMap,
    ObservationMap,
    as_gymnasium_space,
    spaces_of,
)

OBSERVATION = "observation"


class Seat:
    """Converts between one player's observations and actions and its row of the table."""

    def __init__(self, game: Any, player: Any, space_version: int = SPACE_VERSION) -> None:
        self.player = player
        declared = as_gymnasium_space(game.observation_space(player))
        space = without_mask(declared)
        self.has_mask = space is not declared
        self._seen = ObservationMap.of(
            gymnasium.spaces.Dict(space) if isinstance(space, dict) else space, space_version
        )
        if self._seen.ignored_keys:
            raise JobError(
                f"The observation's `{self._seen.ignored_keys[0]}` has no numeric form. Wrap the "
                "game so that it returns arrays."
            )
        self._actions = _action_map(as_gymnasium_space(game.action_space(player)), space_version)
        self.spaces = spaces_of(self._seen, self._actions)

    def action(self, numbers_X: NDArray[Any]) -> Any:
        """Convert a policy's outputs to the action that the game takes."""
        size = self.spaces.action_size
        return self._actions(numbers_X[:size] if size else numbers_X[0])

    def write(self, row_W: NDArray[Any], report: Report) -> None:
        """Write a report into the player's row."""
        row_W[ACTING] = report.is_acting
        row_W[REWARD:FIRST_SEEN] += report.reward, report.terminated, report.truncated
        if report.observation is not None:
            row_W[seen_columns(self.spaces)] = self._seen(report.observation).ravel()
        self.has_mask |= report.is_allowed is not None
        is_allowed = True if report.is_allowed is None else report.is_allowed
        if isinstance(is_allowed, list | tuple) and np.ndim(is_allowed[0]):  # multi-discrete
            is_allowed = functools.reduce(np.logical_and.outer, is_allowed)
        row_W[forbidden_columns(self.spaces)] = np.logical_not(is_allowed).ravel()


class JointEnvironment(gymnasium.Env[Any, Any]):
    """A game as a single environment, whose reward is the mean reward of the players."""

    def __init__(self, game: Any, space_version: int = SPACE_VERSION) -> None:
        self._game = game
        self._calls = calls_of(game)
        self._seats = [Seat(game, player, space_version) for player in self._calls.players()]
        if not self._seats:
            raise JobError("The game has no players. List them in its `possible_agents`.")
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
        # Each episode gets its own seed, so that it can be replayed after a resume.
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
        """Reuse the row of a departed player of the same kind. Unity renames returning players."""
        kind = kind_of(str(player))
        for row, seat in enumerate(self._seats):
            if row not in self._taken_rows and kind_of(str(seat.player)) == kind:
                self._rows[player] = self._rows.pop(seat.player)
                seat.player = player
                return row
        raise ValueError(
            f"There is no free place for {player} among the initial `possible_agents`."
        )

    def declares_masks(self) -> bool:
        """Return whether an observation space or the result of `reset` has an action mask."""
        self.reset(seed=0)
        return any(seat.has_mask and seat.spaces.is_discrete for seat in self._seats)

    def render(self) -> Any:
        return self._game.render()

    def close(self) -> None:
        self._game.close()


def _action_map(space: Any, space_version: int) -> ActionMap:
    if not (isinstance(space, gymnasium.spaces.Box) and np.issubdtype(space.dtype, np.integer)):
        return ActionMap.of(space, space_version)
    # Actions are rounded, because a cast would truncate most of them to 0.
    floats = ActionMap.of(
        gymnasium.spaces.Box(np.float32(space.low), np.float32(space.high)), space_version
    )
    assert isinstance(floats.layout, Bounds)
    bounds = replace(floats.layout, low_X=space.low.ravel(), high_X=space.high.ravel())
    return replace(
        floats, convert=lambda numbers: floats(numbers).round().astype(space.dtype), layout=bounds
    )


class Report(NamedTuple):
    """One player's result of a step."""

    observation: Any  # None if it has not changed
    is_allowed: Any  # a mask, a list of masks for multi-discrete actions, or None
    is_acting: bool
    reward: float = 0.0
    terminated: bool = False
    truncated: bool = False


Reports = dict[Any, Report]  # by player


class ParallelCalls:
    """Drives PettingZoo's parallel API, in which all remaining players act at once."""

    def __init__(self, game: Any) -> None:
        self.game = game

    def players(self) -> list[Any]:
        """Return all possible players."""
        return list(self.game.possible_agents)

    def turn(self, observation: Any, info: Mapping[str, Any] | None = None) -> Report:
        """Build the report for a player that has to act on an observation."""
        return Report(*_split(observation, info), is_acting=True)

    def reset(self, seed: int) -> Reports:
        """Start an episode, and return the first reports."""
        observations, infos = self.game.reset(seed=seed)
        return {name: self.turn(observations[name], infos.get(name)) for name in self.game.agents}

    def step(self, actions: Mapping[Any, Any]) -> tuple[Reports, bool]:
        """Apply the actions, and return the reports and whether the episode is over."""
        observations, rewards, terminated, truncated, infos = self.game.step(actions)
        reports = {}
        living = set(self.game.agents)
        for name in {*actions, *living}:
            ends = (bool(terminated.get(name)), bool(truncated.get(name)))
            seen = _split(observations.get(name), infos.get(name))
            is_acting = name in living and not any(ends)
            reports[name] = Report(*seen, is_acting, rewards.get(name, 0.0), *ends)
        return reports, not any(report.is_acting for report in reports.values())


class TurnCalls(ParallelCalls):
    """Drives PettingZoo's AEC API, in which players take turns."""

    def reset(self, seed: int) -> Reports:
        self.game.reset(seed=seed)
        name = self.game.agent_selection
        return {name: Report(*self._observe(name), is_acting=True)}

    def step(self, actions: Mapping[Any, Any]) -> tuple[Reports, bool]:
        game = self.game
        reports = {}
        game.step(actions[game.agent_selection])
        for name in game.agents:
            seen = self._observe(name)[0] if game.truncations[name] else None
            ends = (game.terminations[name], game.truncations[name])
            reports[name] = Report(seen, None, False, game.rewards[name], *ends)
        while game.agents:
            name = game.agent_selection
            if not (game.terminations[name] or game.truncations[name]):
                reports[name] = Report(*self._observe(name), True, reports[name].reward)
                return reports, False
            game.step(None)  # the player leaves
        return reports, True

    def _observe(self, name: Any) -> tuple[Any, Any]:
        return _split(self.game.observe(name), self.game.infos.get(name))


class UnityCalls(ParallelCalls):
    """Drives ML-Agents' `UnityParallelEnv`, whose players act and respawn independently.

    The episode is over when each of its initial players has finished once. Version 1.1 takes no
    seed and returns a single `done` flag, whereas later versions follow PettingZoo.
    """

    def __init__(self, game: Any) -> None:
        super().__init__(game)
        inner = getattr(game, "unwrapped", game)
        if "action_space" not in vars(inner):  # A policy's `act` passes the same game every time.
            declared = inner.action_space
            inner.action_space = functools.lru_cache(lambda player: _as_batch(declared(player)))

    def players(self) -> list[Any]:
        self.reset(seed=0)  # Unity lists its players only after a reset
        return super().players()

    def reset(self, seed: int) -> Reports:
        takes_seed = "seed" in signature_of(self.game.reset).parameters
        given = self.game.reset(seed=seed) if takes_seed else self.game.reset()
        self._unfinished = set(self.game.agents)
        return self._reports(given[0] if isinstance(given, tuple) else given, {}, {})

    def step(self, actions: Mapping[Any, Any]) -> tuple[Reports, bool]:
        observations, rewards, *_, infos = self.game.step(actions)
        reports = self._reports(observations, rewards, infos)
        self._unfinished -= {name for name, r in reports.items() if r.terminated or r.truncated}
        return reports, not self._unfinished

    def turn(self, observation: Any, info: Mapping[str, Any] | None = None) -> Report:
        seen, forbidden = _split(observation, info)  # by sensor and by action branch
        is_allowed = None if forbidden is None else [np.logical_not(each) for each in forbidden]
        is_single = isinstance(seen, list) and len(seen) == 1
        return Report(seen[0] if is_single else seen, is_allowed, is_acting=True)

    def _reports(self, observations: Any, rewards: Any, infos: Any) -> Reports:
        reports = {}
        living = set(self.game.agents)
        for name, given in observations.items():
            info = infos.get(name, {})
            # This key is the only sign of an end if the player respawns in the same step.
            has_ended, is_cut = "interrupted" in info, bool(info.get("interrupted"))
            reports[name] = Report(
                *self.turn(given)[:2],
                name in living,
                rewards.get(name, 0.0) + info.get("group_reward", 0.0),
                has_ended and not is_cut,
                is_cut,
            )
        return reports


def _as_batch(space: Any) -> Any:
    """Return an action space for batches of one, because Unity's wrapper sends only `action[0]`.

    A Box gets floats, although ML-Agents 1.1 declares continuous actions as integers.
    """
    if hasattr(space, "nvec"):
        return type(space)(space.nvec[None])
    if hasattr(space, "low"):
        return type(space)(np.float32(space.low[None]), np.float32(space.high[None]))
    return space


def calls_of(game: Any) -> ParallelCalls:
    """Return the driver for a game's API, or raise JobError if it is not a PettingZoo game."""
    if not (callable(getattr(game, "action_space", None)) and hasattr(game, "possible_agents")):
        found = type(getattr(game, "unwrapped", game)).__name__
        raise JobError(
            f"{found} is not a PettingZoo game, because it lacks `possible_agents` or "
            "`action_space(agent)`. If it returns a reward for each player, wrap it as a "
            "PettingZoo `ParallelEnv`. For a single-agent environment, use `ppo`."
        )
    is_unity = hasattr(game, "side_channel")
    has_turns = hasattr(game, "agent_iter")
    if is_unity and has_turns:
        raise JobError(
            "`UnityAECEnv` is not supported. Wrap the Unity build in `UnityParallelEnv`."
        )
    return (UnityCalls if is_unity else TurnCalls if has_turns else ParallelCalls)(game)


def without_mask(parts: Any) -> Any:
    """Remove the action mask from an observation or an observation space.

    >>> without_mask({"observation": 7, "action_mask": [1]}), without_mask({"a": 1})
    (7, {'a': 1})
    """
    # `in` would test a space's values
    if not isinstance(parts, Mapping) or MASK not in list(parts):
        return parts
    others = {key: part for key, part in parts.items() if key != MASK}
    return others[OBSERVATION] if list(others) == [OBSERVATION] else others


def _split(observation: Any, info: Mapping[str, Any] | None) -> tuple[Any, Any]:
    """Return the observation and the action mask, which may be in the observation or in `info`."""
    mask = observation.get(MASK) if isinstance(observation, Mapping) else None
    return without_mask(observation), (info or {}).get(MASK) if mask is None else mask
