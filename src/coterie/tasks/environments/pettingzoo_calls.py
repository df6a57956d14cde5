"""One way to call the games of PettingZoo: parallel ones, those in turns, and Unity's wrapper."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from coterie.errors import JobError
from coterie.tasks.environments.spaces import MASK

OBSERVATION = "observation"


class Report(NamedTuple):
    """What a game tells one player."""

    observation: Any  # None if nothing is new
    is_allowed: Any  # for each choice, or a list of these for several at once; None for all
    is_acting: bool
    reward: float = 0.0
    terminated: bool = False
    truncated: bool = False


Reports = dict[Any, Report]  # by player


class ParallelCalls:
    """The parallel API: all players who are left act at once."""

    def __init__(self, game: Any) -> None:
        self.game = game

    def players(self) -> list[Any]:
        """All who may take part."""
        return list(self.game.possible_agents)

    def turn(self, observation: Any, info: Mapping[str, Any] | None = None) -> Report:
        """For a player who is to act on an observation."""
        return Report(*_split(observation, info), is_acting=True)

    def reset(self, seed: int) -> Reports:
        """Begin an episode."""
        observations, infos = self.game.reset(seed=seed)
        return {name: self.turn(observations[name], infos.get(name)) for name in self.game.agents}

    def step(self, actions: Mapping[Any, Any]) -> tuple[Reports, bool]:
        """What the actions brought, and whether the episode is over."""
        observations, rewards, terminated, truncated, infos = self.game.step(actions)
        reports, living = {}, set(self.game.agents)
        for name in {*actions, *living}:
            ends = (bool(terminated.get(name)), bool(truncated.get(name)))
            seen = _split(observations.get(name), infos.get(name))
            is_acting = name in living and not any(ends)
            reports[name] = Report(*seen, is_acting, rewards.get(name, 0.0), *ends)
        return reports, not any(report.is_acting for report in reports.values())


class TurnCalls(ParallelCalls):
    """The AEC API: one player acts after the other, as in board games."""

    def reset(self, seed: int) -> Reports:
        self.game.reset(seed=seed)
        name = self.game.agent_selection
        return {name: Report(*self._observe(name), is_acting=True)}

    def step(self, actions: Mapping[Any, Any]) -> tuple[Reports, bool]:
        game, reports = self.game, {}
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
    """UnityParallelEnv of ML-Agents, whose players decide at their own times and begin anew alone.

    The episode is over when each of its first players has ended once. Version 1.1 takes no seed
    and returns one flag for both kinds of end; later ones follow PettingZoo in this.
    """

    def players(self) -> list[Any]:
        self.reset(seed=0)  # it knows them only then
        return super().players()

    def reset(self, seed: int) -> Reports:
        takes_seed = "seed" in inspect.signature(self.game.reset).parameters
        given = self.game.reset(seed=seed) if takes_seed else self.game.reset()
        self._unfinished = set(self.game.agents)
        return self._reports(given[0] if isinstance(given, tuple) else given, {}, {})

    def step(self, actions: Mapping[Any, Any]) -> tuple[Reports, bool]:
        observations, rewards, *_, infos = self.game.step(actions)
        reports = self._reports(observations, rewards, infos)
        self._unfinished -= {name for name, r in reports.items() if r.terminated or r.truncated}
        return reports, not self._unfinished

    def turn(self, observation: Any, info: Mapping[str, Any] | None = None) -> Report:
        seen, forbidden = _split(observation, info)  # by sensor, and by branch of choices
        is_allowed = None if forbidden is None else [np.logical_not(each) for each in forbidden]
        is_single = isinstance(seen, list) and len(seen) == 1
        return Report(seen[0] if is_single else seen, is_allowed, is_acting=True)

    def _reports(self, observations: Any, rewards: Any, infos: Any) -> Reports:
        reports, living = {}, set(self.game.agents)
        for name, given in observations.items():
            info = infos.get(name, {})
            # Only this key tells of an end where a player begins anew in the same step.
            has_ended, is_cut = "interrupted" in info, bool(info.get("interrupted"))
            reports[name] = Report(
                *self.turn(given)[:2],
                name in living,
                rewards.get(name, 0.0) + info.get("group_reward", 0.0),
                has_ended and not is_cut,
                is_cut,
            )
        return reports


def calls_of(game: Any) -> ParallelCalls:
    """The calls that suit a game; JobError if it is none of PettingZoo's."""
    if not (callable(getattr(game, "action_space", None)) and hasattr(game, "possible_agents")):
        found = type(getattr(game, "unwrapped", game)).__name__
        raise JobError(
            f"expected a game as PettingZoo defines it, found {found} without possible_agents or "
            "action_space(agent); for one player use ppo"
        )
    is_unity, has_turns = hasattr(game, "side_channel"), hasattr(game, "agent_iter")
    if is_unity and has_turns:
        raise JobError("expected UnityParallelEnv, found UnityAECEnv; wrap the build in the first")
    return (UnityCalls if is_unity else TurnCalls if has_turns else ParallelCalls)(game)


def without_mask(parts: Any) -> Any:
    """An observation, or the parts of its space, without the mask of choices.

    >>> without_mask({"observation": 7, "action_mask": [1]}), without_mask({"a": 1})
    (7, {'a': 1})
    """
    if not isinstance(parts, Mapping) or MASK not in list(parts):  # `in` asks a space for values
        return parts
    others = {key: part for key, part in parts.items() if key != MASK}
    return others[OBSERVATION] if list(others) == [OBSERVATION] else others


def _split(observation: Any, info: Mapping[str, Any] | None) -> tuple[Any, Any]:
    """What is seen, and the mask of choices, which may be in either."""
    mask = observation.get(MASK) if isinstance(observation, Mapping) else None
    return without_mask(observation), (info or {}).get(MASK) if mask is None else mask
