"""PPO for games: independent learners, a central critic, and self-play.

Legend: E episodes, V games, K those that are under way, P players, W columns of a table, X numbers
of an action.
"""

from __future__ import annotations

import functools
import math
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from coterie.errors import JobError
from coterie.tasks.environments import Spaces
from coterie.tasks.environments.base import Indices
from coterie.tasks.environments.games import Players, kind_of, random_actions
from coterie.tasks.environments.make import Game
from coterie.tasks.environments.probe import resolve_bytes_of_players
from coterie.tasks.multi_agent.collector import GameCollector, PastOpponents, alternating_seats
from coterie.tasks.multi_agent.matches import Choose, Matches, play_matches
from coterie.tasks.multi_agent.policies import (
    GamePolicies,
    Sharing,
    TeamPolicy,
    grouped,
    policy_teams,
    two_sides,
)
from coterie.tasks.reinforcement.episodes import record_episode
from coterie.tasks.reinforcement.networks import suitable_threads
from coterie.tasks.reinforcement.ongoing import OngoingEpisodes
from coterie.tasks.reinforcement.ppo import PPO
from coterie.tasks.reinforcement.segments import Horizon, minibatches
from coterie.tasks.samples import device_of, eval_mode
from coterie.types import Batch


@dataclass(frozen=True, eq=False)
class IPPO(PPO):
    """Each player learns by PPO from what it sees itself (de Witt et al. 2020).

    `environment` is the name of an array-native game, or a function that returns one of
    PettingZoo's. A step is one of the game, however many players act in it.

    >>> len(IPPO("Spread-v0", policies="independent").build().teams)
    3
    """

    policies: Sharing = "kind"  # who shares one: kind, shared, independent, or patterns of names
    n_epochs: int = 4
    minibatches: int = 8
    ent_coef: float = 0.01
    normalise: bool | None = True

    @functools.cached_property
    def players(self) -> Players:
        """What each player perceives and may do; JobError if there is no such game."""
        game = Game(self.environment_source)
        return resolve_bytes_of_players(game.players(), game)

    @functools.cached_property
    def spaces(self) -> Spaces:
        """The input of the model: a row for each player, as wide as the widest needs."""
        width = max(math.prod(each.observation_shape) for each in self.players.values())
        return Spaces((len(self.players), width))

    def build(self) -> GamePolicies:  # type: ignore[override]
        """New policies, with their critics."""
        if self.is_recurrent:
            raise JobError(
                "expected a model without memory for a game, found a recurrent one; let "
                "observations hold what is needed of earlier ones"
            )
        spaces, central_size = list(self.players.values()), self._central_size()
        is_normalised = self.normalise is not False
        teams = [
            TeamPolicy(spaces[rows[0]], self.model, is_normalised, self.width, rows, central_size)
            for rows in policy_teams(self.players, self.policies)
        ]
        return GamePolicies(self.players, teams, self.space_version)

    def collector(self, model: nn.Module) -> GameCollector:  # type: ignore[override]
        """A new one, with games of its own."""
        policies = cast("GamePolicies", model)
        return GameCollector(
            policies,
            OngoingEpisodes(Game(self.environment_source), self.num_environments),
            Horizon(self.gamma, self.gae_lambda),
            lambda experience: minibatches(experience, self.n_epochs, self.minibatches),
            self._opponents(policies),
        )

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """That of PPO, for the team whose decisions these are."""
        number, experience = batch.data
        team = cast("GamePolicies", model).teams[number]
        return super().loss(team, replace(batch, data=experience))

    def play(self, model: nn.Module, num_episodes: int, seed: int) -> Matches:
        """Whole games: the mean return of all players, and of each kind if there are several."""
        returns_EP, lengths = self._play(model, _preferred(model), num_episodes, seed)
        kinds = grouped(self.players, kind_of)
        by_kind = {f"{k}/return": float(returns_EP[:, rows].mean()) for k, rows in kinds.items()}
        further = by_kind if len(kinds) > 1 else {}
        return Matches(returns_EP.mean(1).tolist(), lengths, further=further)

    def record(self, model: nn.Module, seed: int, path: Path) -> int:
        """Write a game of the policies as an animated image; the number of its images."""
        with eval_mode(model):
            return record_episode(self.policy(model), Game(self.environment_source), seed, path)

    def _play(
        self, model: nn.Module, choose: Choose, num_episodes: int, seed: int
    ) -> tuple[NDArray[np.float64], list[int]]:
        game, max_games = Game(self.environment_source), self.num_environments
        with eval_mode(model), suitable_threads(model):
            returns_EP, lengths_E = play_matches(choose, game, num_episodes, seed, max_games)
        return returns_EP, lengths_E.tolist()

    def _central_size(self) -> int:
        return 0

    def _opponents(self, _model: GamePolicies) -> PastOpponents | None:
        return None


@dataclass(frozen=True, eq=False)
class MAPPO(IPPO):
    """The same with critics that see what all players see (Yu et al. 2022); actors do not.

    For players whose rewards depend on what they cannot see.

    >>> MAPPO("Spread-v0").build()(torch.zeros(5, 3, 18)).shape
    torch.Size([5, 3, 1])
    """

    def _central_size(self) -> int:
        if any(each.observation_dtype is np.uint8 for each in self.players.values()):
            raise JobError("expected numbers as observations for mappo, found images; use ippo")
        return sum(math.prod(each.observation_shape) for each in self.players.values())


@dataclass(frozen=True, eq=False)
class SelfPlay(IPPO):
    """Two sides learn against each other, and against their earlier versions.

    Against itself a policy always comes out even, so tests are against a side that acts at random.
    """

    against_past: float = 0.5  # the part of games in which one side is an earlier version
    num_versions: int = 20  # that each agent keeps
    ent_coef: float = 0.05

    def __post_init__(self) -> None:
        super().__post_init__()
        if not 0 <= self.against_past <= 1:
            raise JobError(f"expected against_past from 0 to 1, found {self.against_past}")
        if self.num_versions < 1:
            raise JobError(f"expected num_versions of 1 or more, found {self.num_versions}")

    def play(self, model: nn.Module, num_episodes: int, seed: int) -> Matches:
        """Games on either side in turn; a success is a higher return than that of the other."""
        is_own_EP = alternating_seats(two_sides(self.players), num_episodes)
        preferred, random = _preferred(model), np.random.default_rng([seed, 1])

        def choose(tables_KPW: NDArray[Any], episodes_K: Indices) -> NDArray[Any]:
            others_KPX = random_actions(self.players, tables_KPW, random)
            own_KPX = preferred(tables_KPW, episodes_K)
            return np.where(is_own_EP[episodes_K, :, None], own_KPX, others_KPX)

        returns_EP, lengths = self._play(model, choose, num_episodes, seed)
        own_E, other_E = (returns_EP.mean(1, where=each) for each in (is_own_EP, ~is_own_EP))
        further = {"defeats": float(np.mean(own_E < other_E))}
        return Matches(own_E.tolist(), lengths, (own_E > other_E).tolist(), further=further)

    def _opponents(self, model: GamePolicies) -> PastOpponents | None:
        seats_VP = alternating_seats(two_sides(self.players), self.num_environments)
        seats_VP[2 * round(self.against_past * (self.num_environments // 2)) :] = False
        return PastOpponents(model, seats_VP, self.num_versions) if seats_VP.any() else None


def _preferred(model: nn.Module) -> Choose:
    policies, device = cast("GamePolicies", model), device_of(model)
    return lambda tables_KPW, _: (
        policies.choose(torch.from_numpy(tables_KPW).to(device), TeamPolicy.prefer).cpu().numpy()
    )
