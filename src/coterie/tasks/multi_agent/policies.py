"""The networks of a game: an actor and a critic for each team of players who share them.

Legend: B tables, P players, M players of a team, N decisions (B × M), W columns of a table,
D numbers that a player sees, A choices, X numbers of an action.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import Any, cast

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

from coterie.config.reinforcement_specs import SPACE_VERSION
from coterie.errors import JobError
from coterie.tasks.environments import Spaces, games
from coterie.tasks.environments.games import Players, kind_of
from coterie.tasks.environments.layouts import MIN_IMAGE_SIDE
from coterie.tasks.reinforcement.actor_critic import ActorCritic
from coterie.tasks.reinforcement.masks import FORBIDDEN_LOGIT
from coterie.tasks.reinforcement.networks import ModelSource, head, make_body
from coterie.tasks.samples import device_of, eval_mode

Team = list[int]  # rows of players
Sharing = str | Sequence[str]


class _OwnPart(nn.Module):
    """A network that reads only what the player sees; forbidden choices get no probability."""

    def __init__(self, network: nn.Module, shape: tuple[int, ...], num_choices: int = 0) -> None:
        super().__init__()
        self.network, self._shape, self._num_choices = network, shape, num_choices

    def forward(self, inputs_N: Tensor) -> Tensor:
        size = math.prod(self._shape)
        outputs_NA: Tensor = self.network(inputs_N[:, :size].reshape(-1, *self._shape))
        if not self._num_choices:
            return outputs_NA
        return outputs_NA.add(inputs_N[:, size : size + self._num_choices], alpha=FORBIDDEN_LOGIT)


class TeamPolicy(ActorCritic):
    """The networks of some players.

    An input is a player's scaled observation and its forbidden choices. A central critic then
    reads who the player is, and the `central_size` numbers that all players see.
    """

    def __init__(
        self,
        spaces: Spaces,
        source: ModelSource | None,
        is_normalised: bool,
        width: int,
        rows: Team,
        central_size: int,
    ) -> None:
        shape = spaces.observation_shape
        if source is None and len(shape) >= 3 and sorted(shape)[-2] < MIN_IMAGE_SIDE:
            shape = (math.prod(shape),)  # a board
            spaces = replace(spaces, observation_shape=shape)
        super().__init__(spaces, source, is_normalised, width)
        self.spaces, self.rows, self.is_central = spaces, rows, central_size > 0
        self.policy = _OwnPart(self.policy, shape, spaces.num_actions)
        self.value = _OwnPart(self.value, shape)
        if self.is_central:
            size = math.prod(shape) + spaces.num_actions + len(rows) + central_size
            body = make_body(None, Spaces((size,)), width, nn.Tanh)
            self.value = nn.Sequential(body, head(width, 1, gain=1.0))

    def observations(self, tables_BPW: Tensor) -> Tensor:
        """What its players see, (N, ...), as the game gave it."""
        seen_BMD = tables_BPW[:, self.rows, games.seen_columns(self.spaces)]
        seen_N = seen_BMD.reshape(-1, *self.spaces.observation_shape)
        return seen_N.to(torch.uint8) if self.spaces.observation_dtype is np.uint8 else seen_N

    def inputs(self, tables_BPW: Tensor) -> Tensor:
        """What the actor reads, one row for each table and player."""
        forbidden_NA = tables_BPW[:, self.rows, games.forbidden_columns(self.spaces)].flatten(0, 1)
        scaled_N = self.scaled(self.observations(tables_BPW))
        return torch.cat([scaled_N.reshape(scaled_N.shape[0], -1), forbidden_NA], dim=1)

    def prefer(self, inputs_N: Tensor) -> Tensor:
        """The actions without exploration."""
        outputs_NA: Tensor = self.policy(inputs_N)
        return outputs_NA.argmax(1) if self.is_discrete else outputs_NA


class GamePolicies(nn.Module):
    """The policies of all players; each acts on its own observation alone."""

    def __init__(
        self, players: Players, teams: Sequence[TeamPolicy], space_version: int = SPACE_VERSION
    ) -> None:
        super().__init__()
        self._space_version = space_version
        self.players, self.joint = players, games.joint_spaces(players)
        self.teams = cast("Sequence[TeamPolicy]", nn.ModuleList(teams))

    def forward(self, observations_BPD: Tensor) -> Tensor:
        """The preferred actions, (B, P, X), for flat observations that are padded with zeros."""
        num_after = self.joint.observation_shape[1] - games.FIRST_SEEN - observations_BPD.shape[2]
        tables_BPW = F.pad(observations_BPD, (games.FIRST_SEEN, num_after))
        return self.choose(tables_BPW, TeamPolicy.prefer)

    def greedy(self, tables_BPW: Tensor) -> Tensor:
        """The preferred action of all, as a game takes it."""
        return self.choose(tables_BPW, TeamPolicy.prefer).flatten(1)

    def act(self, game: Any, observations: Mapping[Any, Any]) -> dict[Any, Any]:
        """The preferred actions by player, for the observations that a game of PettingZoo gave."""
        from coterie.tasks.environments.joint import Seat, calls_of

        table_PW, calls = np.zeros(self.joint.observation_shape, dtype=np.float32), calls_of(game)
        seats = {
            list(self.players).index(str(name)): Seat(game, name, self._space_version)
            for name in observations
        }
        for row, seat in seats.items():
            seat.write(table_PW[row], calls.turn(observations[seat.player]))
        with eval_mode(self):
            tables_BPW = torch.from_numpy(table_PW[None]).to(device_of(self))
            actions_PX = self.choose(tables_BPW, TeamPolicy.prefer)[0].cpu().numpy()
        return {seat.player: seat.action(actions_PX[row]) for row, seat in seats.items()}

    def choose(self, tables_BPW: Tensor, rule: Callable[[TeamPolicy, Tensor], Tensor]) -> Tensor:
        """The actions, (B, P, X), that a rule takes from each policy and its inputs."""
        num, num_players = tables_BPW.shape[:2]
        actions_BPX = tables_BPW.new_zeros(num, num_players, self.joint.action_size // num_players)
        for team in self.teams:
            chosen_BMX = rule(team, team.inputs(tables_BPW)).reshape(num, len(team.rows), -1)
            actions_BPX[:, team.rows, : chosen_BMX.shape[2]] = chosen_BMX.to(actions_BPX)
        return actions_BPX

    def inputs(self, team: TeamPolicy, tables_BPW: Tensor) -> Tensor:
        """What the actor and the critic of a team read, one row for each table and player."""
        own_N, num = team.inputs(tables_BPW), len(tables_BPW)
        if not team.is_central:
            return own_N
        seen = [each.scaled(each.observations(tables_BPW)).reshape(num, -1) for each in self.teams]
        who_NM = torch.eye(len(team.rows), device=own_N.device).repeat(num, 1)
        all_N = torch.cat(seen, dim=1).repeat_interleave(len(team.rows), dim=0)
        return torch.cat([own_N, who_NM, all_N], dim=1)


def grouped(players: Players, key: Callable[[str], Hashable]) -> dict[Hashable, Team]:
    """The rows of players, by what a function makes of their names."""
    teams: dict[Hashable, Team] = {}
    for row, name in enumerate(players):
        teams.setdefault(key(name), []).append(row)
    return teams


def policy_teams(players: Players, policies: Sharing) -> list[Team]:
    """The players of each policy; JobError if some that should share one cannot.

    >>> from coterie.tasks.environments import Spaces
    >>> players = dict.fromkeys(["wolf_0", "wolf_1", "deer_0"], Spaces((2,), num_actions=2))
    >>> [policy_teams(players, each) for each in ("kind", "shared", "independent", ["*_0"])]
    [[[0, 1], [2]], [[0, 1, 2]], [[0], [1], [2]], [[0, 2], [1]]]
    """
    if policies == "kind":
        return list(grouped(players, lambda name: (kind_of(name), players[name])).values())
    patterns, names = _patterns(policies), list(players)
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in names):
            raise JobError(
                f"expected in policies patterns of players ({', '.join(names):.200}), found "
                f"{pattern!r}, which matches none; correct it"
            )
    teams = grouped(players, lambda name: next((p for p in patterns if fnmatchcase(name, p)), name))
    for team in teams.values():
        first, *others = (names[row] for row in team)
        if unlike := [name for name in others if players[name] != players[first]]:
            raise JobError(
                "expected equal observations and actions of players who share a policy, found "
                f"others of {unlike[0]} than of {first}; use policies: kind"
            )
    return list(teams.values())


def _patterns(policies: Sharing) -> Sequence[str]:
    if policies in ("shared", "independent"):
        return ["*"] if policies == "shared" else []
    if isinstance(policies, list | tuple) and all(isinstance(each, str) for each in policies):
        return policies
    raise JobError(
        "expected policies to be kind, shared, independent or a list of patterns such as "
        f"['red_*'], found {policies!r}"
    )


def two_sides(players: Players) -> list[Team]:
    """Two players, or those of two kinds; JobError for other games."""
    sides = grouped(players, str if len(players) == 2 else kind_of)
    if len(sides) != 2:
        raise JobError(
            "expected two players, or two kinds of them, for self-play, found "
            f"{', '.join(players):.200}; use ippo"
        )
    return list(sides.values())
