"""Multi-agent PPO: independent learners, a centralised critic, and self-play.

Legend: E episodes, V games, K running games, P players, W columns of a table, X action dimensions.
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
    """Independent PPO (de Witt et al. 2020), in which each player sees only its own observations.

    A step is one step of the game, however many players act in it. The other arguments of `PPO`
    also apply, but recurrent models are not supported.

    Args:
        environment: The name of an array-native game such as "Spread-v0", or a function that
            returns a PettingZoo environment.
        model: A feature extractor for one player's observations, or a function that returns one.
        policies: Which players share a policy. "kind" groups players whose names differ only by a
            number and whose spaces are equal, "shared" uses one policy for all, and "independent"
            uses one each. A list of patterns such as `["red_*"]` gives one policy to each pattern.

    Raises:
        JobError: If an argument is invalid.

    >>> len(IPPO("Spread-v0", policies="independent").build().teams)
    3
    """

    policies: Sharing = "kind"
    n_epochs: int = 4
    minibatches: int = 8
    ent_coef: float = 0.01
    normalise: bool | None = True

    @functools.cached_property
    def players(self) -> Players:
        """The spaces of each player. Raises JobError if the game cannot be created."""
        game = Game(self.environment_source)
        return resolve_bytes_of_players(game.players(), game)

    @functools.cached_property
    def spaces(self) -> Spaces:
        """The model's input space, with a row per player, padded to the largest observation."""
        width = max(math.prod(each.observation_shape) for each in self.players.values())
        return Spaces((len(self.players), width))

    def build(self) -> GamePolicies:  # type: ignore[override]
        """Create an actor and a critic for each team."""
        if self.is_recurrent:
            raise JobError(
                "Multi-agent algorithms do not support recurrent models. Use a feed-forward "
                "model, and include the necessary history in the observations."
            )
        spaces, central_size = list(self.players.values()), self._central_size()
        is_normalised = self.normalise is not False
        teams = [
            TeamPolicy(spaces[rows[0]], self.model, is_normalised, self.width, rows, central_size)
            for rows in policy_teams(self.players, self.policies)
        ]
        return GamePolicies(self.players, teams, self.space_version)

    def collector(self, model: nn.Module) -> GameCollector:  # type: ignore[override]
        policies = cast("GamePolicies", model)
        return GameCollector(
            policies,
            OngoingEpisodes(Game(self.environment_source), self.num_environments),
            Horizon(self.gamma, self.gae_lambda),
            lambda experience: minibatches(experience, self.n_epochs, self.minibatches),
            self._opponents(policies),
        )

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Compute the PPO loss of the team that the batch belongs to."""
        number, experience = batch.data
        team = cast("GamePolicies", model).teams[number]
        return super().loss(team, replace(batch, data=experience))

    def play(self, model: nn.Module, num_episodes: int, seed: int) -> Matches:
        """Play complete games, and report the mean return of all players and of each kind."""
        returns_EP, lengths = self._play(model, _preferred(model), num_episodes, seed)
        kinds = grouped(self.players, kind_of)
        by_kind = {f"{k}/return": float(returns_EP[:, rows].mean()) for k, rows in kinds.items()}
        further = by_kind if len(kinds) > 1 else {}
        return Matches(returns_EP.mean(1).tolist(), lengths, further=further)

    def record(self, model: nn.Module, seed: int, path: Path) -> int:
        """Write one game to a GIF, and return the number of frames."""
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
    """Multi-agent PPO with a centralised critic (Yu et al. 2022).

    The critics see the observations of all players, while each actor sees only its own. Use it when
    a player's reward depends on what it cannot observe. Image observations are not supported. The
    other arguments of `PPO` also apply.

    Args:
        environment: The name of an array-native game, or a function that returns a PettingZoo
            environment.
        model: A feature extractor for the actors, or a function that returns one.
        policies: Which players share a policy, as in `IPPO`.

    Raises:
        JobError: If an argument is invalid.

    >>> MAPPO("Spread-v0").build()(torch.zeros(5, 3, 18)).shape
    torch.Size([5, 3, 1])
    """

    def _central_size(self) -> int:
        if any(each.observation_dtype is np.uint8 for each in self.players.values()):
            raise JobError("MAPPO does not support image observations. Use `ippo`.")
        return sum(math.prod(each.observation_shape) for each in self.players.values())


@dataclass(frozen=True, eq=False)
class SelfPlay(IPPO):
    """PPO for two-sided games, in which the sides play each other and their own past versions.

    A policy always breaks even against itself, so it is evaluated against a random opponent. The
    other arguments of `IPPO` also apply.

    Args:
        environment: A function that returns a PettingZoo game with two players, or two kinds of
            players.
        model: A feature extractor, or a function that returns one.
        against_past: The fraction of games in which one side is a past version.
        num_versions: The number of past versions that each agent keeps.

    Raises:
        JobError: If an argument is invalid.
    """

    against_past: float = 0.5
    num_versions: int = 20
    ent_coef: float = 0.05

    def __post_init__(self) -> None:
        super().__post_init__()
        self._check_fractions("against_past")
        self._check_counts("num_versions")

    def play(self, model: nn.Module, num_episodes: int, seed: int) -> Matches:
        """Play a random opponent on alternating sides. A higher return than its counts as a
        success.
        """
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
