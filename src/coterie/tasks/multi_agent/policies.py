"""The networks of a multi-agent game. A team is a group of players that share an actor and a
critic.

Legend: B tables, P players, M players of a team, N = B × M decisions, W columns of a table, D
observation size, A discrete actions, X action dimensions.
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
from coterie.machine.dependencies.torch_modules import device_of, eval_mode
from coterie.tasks.environments import Spaces, games
from coterie.tasks.environments.games import Players, kind_of
from coterie.tasks.environments.layouts import MIN_IMAGE_SIDE
from coterie.tasks.reinforcement.actor_critic import ActorCritic
from coterie.tasks.reinforcement.masks import FORBIDDEN_LOGIT
from coterie.tasks.reinforcement.networks import ModelSource, head, make_body

Team = list[int]  # row indices of players
Sharing = str | Sequence[str]


class _OwnPart(nn.Module):
    """Applies a network to the player's own observation, and masks forbidden actions."""

    def __init__(self, network: nn.Module, shape: tuple[int, ...], num_choices: int = 0) -> None:
        super().__init__()
        self.network = network
        self._shape = shape
        self._num_choices = num_choices

    def forward(self, inputs_N: Tensor) -> Tensor:
        size = math.prod(self._shape)
        outputs_NA: Tensor = self.network(inputs_N[:, :size].reshape(-1, *self._shape))
        if not self._num_choices:
            return outputs_NA
        return outputs_NA.add(inputs_N[:, size : size + self._num_choices], alpha=FORBIDDEN_LOGIT)


class TeamPolicy(ActorCritic):
    """The actor and critic of one team.

    An input is a player's scaled observation followed by its forbidden actions. A centralised
    critic also reads the player's one-hot index and the `central_size` values that all players
    observe.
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
            shape = (math.prod(shape),)  # flatten a board that is too small for the CNN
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
        """Return the raw observations of the team's players, with shape (N, ...)."""
        seen_BMD = tables_BPW[:, self.rows, games.seen_columns(self.spaces)]
        seen_N = seen_BMD.reshape(-1, *self.spaces.observation_shape)
        return seen_N.to(torch.uint8) if self.spaces.observation_dtype is np.uint8 else seen_N

    def inputs(self, tables_BPW: Tensor) -> Tensor:
        """Return the actor's inputs, with one row for each table and player."""
        forbidden_NA = tables_BPW[:, self.rows, games.forbidden_columns(self.spaces)].flatten(0, 1)
        scaled_N = self.scaled(self.observations(tables_BPW))
        return torch.cat([scaled_N.reshape(scaled_N.shape[0], -1), forbidden_NA], dim=1)

    def prefer(self, inputs_N: Tensor) -> Tensor:
        """Return the greedy actions."""
        outputs_NA: Tensor = self.policy(inputs_N)
        return outputs_NA.argmax(1) if self.is_discrete else outputs_NA


class GamePolicies(nn.Module):
    """The policies of all players. Each player acts only on its own observation."""

    def __init__(
        self, players: Players, teams: Sequence[TeamPolicy], space_version: int = SPACE_VERSION
    ) -> None:
        super().__init__()
        self._space_version = space_version
        self.players = players
        self.joint = games.joint_spaces(players)
        self.teams = cast("Sequence[TeamPolicy]", nn.ModuleList(teams))

    def forward(self, observations_BPD: Tensor) -> Tensor:
        """Return the greedy actions, (B, P, X), for flattened and zero-padded observations."""
        num_after = self.joint.observation_shape[1] - games.FIRST_SEEN - observations_BPD.shape[2]
        tables_BPW = F.pad(observations_BPD, (games.FIRST_SEEN, num_after))
        return self.choose(tables_BPW, TeamPolicy.prefer)

    def greedy(self, tables_BPW: Tensor) -> Tensor:
        """Return the greedy joint action in the format that a game takes."""
        return self.choose(tables_BPW, TeamPolicy.prefer).flatten(1)

    def act(self, game: Any, observations: Mapping[Any, Any], infos: Any = None) -> dict[Any, Any]:
        """Choose greedy actions in a PettingZoo game.

        Args:
            game: The PettingZoo environment.
            observations: The observation of each player that has to act.
            infos: The `info` of each player, for its action mask. The default is `game.infos`.

        Returns:
            The action of each of these players.
        """
        from coterie.tasks.environments.joint import Seat, calls_of

        table_PW = np.zeros(self.joint.observation_shape, dtype=np.float32)
        calls = calls_of(game)
        seats = {
            list(self.players).index(str(name)): Seat(game, name, self._space_version)
            for name in observations
        }
        infos = getattr(game, "infos", {}) if infos is None else infos
        for row, seat in seats.items():
            seat.write(table_PW[row], calls.turn(observations[seat.player], infos.get(seat.player)))
        with eval_mode(self):
            tables_BPW = torch.from_numpy(table_PW[None]).to(device_of(self))
            actions_PX = self.choose(tables_BPW, TeamPolicy.prefer)[0].cpu().numpy()
        return {seat.player: seat.action(actions_PX[row]) for row, seat in seats.items()}

    def choose(self, tables_BPW: Tensor, rule: Callable[[TeamPolicy, Tensor], Tensor]) -> Tensor:
        """Apply `rule` to each team's policy and inputs, and return the actions as (B, P, X)."""
        num, num_players = tables_BPW.shape[:2]
        actions_BPX = tables_BPW.new_zeros(num, num_players, self.joint.action_size // num_players)
        for team in self.teams:
            chosen_BMX = rule(team, team.inputs(tables_BPW)).reshape(num, len(team.rows), -1)
            actions_BPX[:, team.rows, : chosen_BMX.shape[2]] = chosen_BMX.to(actions_BPX)
        return actions_BPX

    def inputs(self, team: TeamPolicy, tables_BPW: Tensor) -> Tensor:
        """Return the inputs of a team's actor and critic, with one row per table and player."""
        own_N = team.inputs(tables_BPW)
        num = len(tables_BPW)
        if not team.is_central:
            return own_N
        seen = [each.scaled(each.observations(tables_BPW)).reshape(num, -1) for each in self.teams]
        who_NM = torch.eye(len(team.rows), device=own_N.device).repeat(num, 1)
        all_N = torch.cat(seen, dim=1).repeat_interleave(len(team.rows), dim=0)
        return torch.cat([own_N, who_NM, all_N], dim=1)


def grouped(players: Players, key: Callable[[str], Hashable]) -> dict[Hashable, Team]:
    """Group the players' rows by a key that is computed from their names."""
    teams: dict[Hashable, Team] = {}
    for row, name in enumerate(players):
        teams.setdefault(key(name), []).append(row)
    return teams


def policy_teams(players: Players, policies: Sharing) -> list[Team]:
    """Return the players of each policy. Raise JobError if they have different spaces.

    >>> from coterie.tasks.environments import Spaces
    >>> players = dict.fromkeys(["wolf_0", "wolf_1", "deer_0"], Spaces((2,), num_actions=2))
    >>> [policy_teams(players, each) for each in ("kind", "shared", "independent", ["*_0"])]
    [[[0, 1], [2]], [[0, 1, 2]], [[0], [1], [2]], [[0, 2], [1]]]
    """
    if policies == "kind":
        return list(grouped(players, lambda name: (kind_of(name), players[name])).values())
    patterns = _patterns(policies)
    names = list(players)
    for pattern in patterns:
        if not any(fnmatchcase(name, pattern) for name in names):
            raise JobError(
                f"The pattern {pattern!r} in `policies` matches no player. The players are "
                f"{', '.join(names):.200}."
            )
    teams = grouped(players, lambda name: next((p for p in patterns if fnmatchcase(name, p)), name))
    for team in teams.values():
        first, *others = (names[row] for row in team)
        if unlike := [name for name in others if players[name] != players[first]]:
            raise JobError(
                f"{unlike[0]} and {first} cannot share a policy, because their observation or "
                "action spaces differ. Use `policies: kind`."
            )
    return list(teams.values())


def _patterns(policies: Sharing) -> Sequence[str]:
    if policies in ("shared", "independent"):
        return ["*"] if policies == "shared" else []
    if isinstance(policies, list | tuple) and all(isinstance(each, str) for each in policies):
        return policies
    raise JobError(
        "`policies` must be kind, shared, independent or a list of patterns such as ['red_*'], "
        f"but is {policies!r}."
    )


def two_sides(players: Players) -> list[Team]:
    """Split the players into two sides by name or by kind, or raise JobError."""
    sides = grouped(players, str if len(players) == 2 else kind_of)
    if len(sides) != 2:
        raise JobError(
            "Self-play needs two players or two kinds of players, but this game has "
            f"{', '.join(players):.200}. Use `ippo`."
        )
    return list(sides.values())
