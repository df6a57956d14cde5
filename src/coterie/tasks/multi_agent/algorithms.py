"""Multi-agent PPO with independent learners, a centralised critic or self-play, and its rollouts.

Legend: E episodes, T steps plus one, V games, K running games, P players, W columns of a table, X
action dimensions, M players of a team, C = V × M team players in all games, N = T × C rows.
"""

from __future__ import annotations

import copy
import functools
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Any, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from coterie.errors import JobError
from coterie.machine.dependencies.torch_modules import device_of, eval_mode
from coterie.tasks.environments import Spaces
from coterie.tasks.environments.base import Indices
from coterie.tasks.environments.games import (
    ACTING,
    REWARD,
    TERMINATED,
    TRUNCATED,
    Players,
    count_masked,
    kind_of,
    random_actions,
)
from coterie.tasks.environments.make import Game
from coterie.tasks.environments.probe import random_policy, resolve_bytes_of_players
from coterie.tasks.multi_agent.matches import Choose, Matches, step_matches
from coterie.tasks.multi_agent.policies import (
    GamePolicies,
    Sharing,
    Team,
    TeamPolicy,
    grouped,
    policy_teams,
    two_sides,
)
from coterie.tasks.reinforcement.episodes import Stepping, record_episode, to_end
from coterie.tasks.reinforcement.ongoing import OngoingEpisodes
from coterie.tasks.reinforcement.ppo import PPO
from coterie.tasks.reinforcement.segments import (
    Experience,
    Horizon,
    OnPolicyCollector,
    Part,
    Segment,
    advantages,
    copy_of,
    discounted_sums,
    join_parts,
    minibatches,
)
from coterie.types import Batch

NUM_EXAMPLE_STEPS = 8  # steps of each game in the example batch


class _Played:
    """A rollout of all games. An extra last step holds the tables that follow the rollout."""

    def __init__(self, num_steps: int, num_games: int, model: GamePolicies) -> None:
        shape = (num_steps + 1, num_games)
        (num_players, width) = model.joint.observation_shape
        size = model.joint.action_size // num_players
        self.before_TVPW, self.after_TVPW = np.zeros((2, *shape, num_players, width), np.float32)
        self.actions_TVPX = np.zeros((*shape, num_players, size), dtype=np.float32)
        self.is_over_TV, self.is_valid_TV = np.zeros((2, *shape), dtype=bool)


class GameCollector(OnPolicyCollector):
    """Collects rollouts with the current policies. A batch is a team's index and its experience."""

    _model: GamePolicies

    def __init__(
        self,
        model: GamePolicies,
        episodes: OngoingEpisodes,
        horizon: Horizon,
        minibatches: Callable[[Experience], Iterator[Batch]],
        opponents: PastOpponents | None = None,
    ) -> None:
        super().__init__(model, episodes)
        self._horizon = horizon
        self._minibatches = minibatches
        self._opponents = opponents
        self._sums_VP = np.zeros((episodes.num, len(model.players)), dtype=np.float32)
        self._opponent: GamePolicies | None = None
        self.training_metrics = dict if opponents else episodes.metrics  # Rivals cancel out.

    def share(self, num_agents: int) -> None:
        super().share(1 if self._opponents else num_agents)  # Each game has its own seating.

    def batches(self, parts: Sequence[Part]) -> Iterator[Batch]:
        """Yield the minibatches of each team in turn."""
        for number, own in enumerate(zip(*parts, strict=True)):
            for batch in self._minibatches(join_parts(own, self._device)):
                yield replace(batch, data=(number, batch.data))

    def example(self) -> Batch:
        experiences = self.experiences(NUM_EXAMPLE_STEPS * self.episodes.num)
        number, largest = max(enumerate(experiences), key=lambda each: len(each[1].actions_N))
        return Batch((number, largest), len(largest.actions_N))

    def experiences(self, num_samples: int) -> list[Experience]:
        """Take `num_samples` game steps, and return the experience of each team."""
        (part,) = self._play(num_samples)
        return [Experience(*each) for each in part]

    def _part_of(self, steps: list[Any]) -> Part:
        played = self._played(steps)
        experiences = [self._experience(team, played) for team in self._model.teams]
        tables_BPW = self._tensor(played.before_TVPW[played.is_valid_TV])
        for team in self._model.teams:  # last, because the rollout used the old statistics
            is_acting_N = tables_BPW[:, team.rows, ACTING].flatten() > 0
            if is_acting_N.any():
                team.scaled.update(team.observations(tables_BPW)[is_acting_N])
        return [list(each) for each in experiences]

    def _step(self, num_acting: int) -> Any:
        episodes = self.episodes
        opponents = self._opponents
        if opponents and not (self._steps or self._parts):
            self._opponent = opponents.draw()
        before_VPW = episodes.observations_V[: episodes.num_active].astype(np.float32)
        tables_VPW = self._tensor(before_VPW)
        actions_VPX = self._model.choose(tables_VPW, TeamPolicy.draw).float().cpu().numpy()
        if opponents and self._opponent:
            others_VPX = self._opponent.choose(tables_VPW, TeamPolicy.draw).cpu().numpy()
            actions_VPX[opponents.seats_VP] = others_VPX[opponents.seats_VP]
        outcome = episodes.step(actions_VPX[:num_acting].reshape(num_acting, -1))
        return before_VPW, actions_VPX, copy_of(outcome)

    def _played(self, steps: list[Any]) -> _Played:
        episodes = self.episodes
        opponents = self._opponents
        played = _Played(len(steps), episodes.num_active, self._model)
        for step, (before_VPW, actions_VPX, outcome) in enumerate(steps):
            num = len(outcome.rewards)
            played.before_TVPW[step] = before_VPW
            played.actions_TVPX[step] = actions_VPX
            played.after_TVPW[step, :num] = outcome.observations
            played.is_over_TV[step, :num] = outcome.terminated | outcome.truncated
            played.is_valid_TV[step, :num] = True
            played.is_valid_TV[step, list(outcome.lost)] = False
        played.before_TVPW[-1] = episodes.observations_V[: episodes.num_active]
        if opponents:  # do not train on the actions of past policies
            played.before_TVPW[:, opponents.seats_VP, ACTING] = 0.0
        return played

    def _experience(self, team: TeamPolicy, played: _Played) -> Experience:
        steps = self._segment(team, played)
        inputs_N = self._model.inputs(team, self._tensor(played.before_TVPW).flatten(0, 1))
        values_TC = team.values(inputs_N).reshape(steps.rewards_TV.shape).cpu().numpy()
        is_acting_TC = _column(played.before_TVPW, team, ACTING) > 0
        advantages_TC, counts_TC = turn_advantages(steps, is_acting_TC, values_TC, self._horizon)
        counts_N = self._tensor(counts_TC).flatten()
        chosen_NX = self._tensor(played.actions_TVPX[:, :, team.rows]).flatten(0, 2)
        size = team.spaces.action_size
        actions_N = chosen_NX[:, :size] if size else chosen_NX[:, 0].long()
        return Experience(
            inputs_N[counts_N],
            actions_N[counts_N],
            team.log_probabilities(inputs_N, actions_N)[0][counts_N],
            self._tensor(advantages_TC[counts_TC]),
            self._tensor((advantages_TC + values_TC)[counts_TC]),
        )

    def _segment(self, team: TeamPolicy, played: _Played) -> Segment:
        """Return a team's rollout with scaled rewards, in which truncated episodes are
        bootstrapped.
        """
        after_TVPW = played.after_TVPW
        size = len(team.rows)
        is_terminated_TC = _column(after_TVPW, team, TERMINATED) > 0
        is_cut_TC = (_column(after_TVPW, team, TRUNCATED) > 0) | played.is_over_TV.repeat(size, 1)
        is_cut_TC &= ~is_terminated_TC
        steps = Segment(*is_cut_TC.shape)
        steps.rewards_TV[:] = _column(after_TVPW, team, REWARD)
        steps.has_ended_TV[:] = is_terminated_TC | is_cut_TC
        steps.is_valid_TV[:] = played.is_valid_TV.repeat(size, axis=1)
        if team.returns.is_normalised:
            sums_C = self._sums_VP[: self.episodes.num_active, team.rows].ravel()
            sums_TC = discounted_sums(steps, sums_C, self._horizon.gamma)
            self._sums_VP[: self.episodes.num_active, team.rows] = sums_C.reshape(-1, size)
            team.returns.update(self._tensor(sums_TC[:-1].ravel()))
            steps.rewards_TV /= float(team.returns.variance.sqrt()) + 1e-8
        if is_cut_TC.any():
            is_cut_TVM = is_cut_TC.reshape(len(after_TVPW), -1, size)
            has_cut_TV = is_cut_TVM.any(2)
            last_N = team.values(self._model.inputs(team, self._tensor(after_TVPW[has_cut_TV])))
            estimates = last_N.cpu().numpy()[is_cut_TVM[has_cut_TV].ravel()]
            steps.rewards_TV[is_cut_TC] += self._horizon.gamma * estimates
        return steps

    def _tensor(self, values: NDArray[Any]) -> Tensor:
        return torch.from_numpy(values).to(self._device)

    def state(self) -> dict[str, Any]:
        state = {**self.episodes.state(), "sums": torch.from_numpy(self._sums_VP.copy())}
        if opponents := self._opponents:
            state |= {"versions": list(opponents.versions), "num_versions": opponents.num_seen}
        return state

    def restore(self, state: Mapping[str, Any]) -> None:
        self._forget_steps()
        self.episodes.restore(state)
        if state["sums"].shape == self._sums_VP.shape:
            self._sums_VP = state["sums"].numpy().copy()
        if self._opponents and "versions" in state:
            self._opponents.versions = list(state["versions"])
            self._opponents.num_seen = state["num_versions"]

    def restart(self) -> None:
        self.episodes.restore({})
        self._sums_VP[:] = 0.0


def _column(tables_TVPW: NDArray[Any], team: TeamPolicy, column: int) -> NDArray[Any]:
    """Return one column of the tables for a team's players in all games, with shape (T, C)."""
    return tables_TVPW[..., column][..., team.rows].reshape(len(tables_TVPW), -1)


def turn_advantages(
    steps: Segment, is_acting_TC: NDArray[np.bool_], values_TC: NDArray[Any], horizon: Horizon
) -> tuple[NDArray[np.float32], NDArray[np.bool_]]:
    """Return the advantage of each decision, and a mask of the steps that are decisions.

    A decision earns all rewards until the player's next one, and discounting counts decisions
    instead of steps. The last step must be invalid, because it only holds the observations after
    the rollout.

    >>> steps = Segment(num_steps=3, num_environments=1)
    >>> steps.rewards_TV[:2, 0], steps.is_valid_TV[:2] = (1.0, 2.0), True
    >>> acts_TC, values_TC = np.array([[True], [False], [True]]), np.array([[0.0], [9.0], [4.0]])
    >>> found_TC, counts_TC = turn_advantages(steps, acts_TC, values_TC, Horizon(0.5, 1.0))
    >>> found_TC[counts_TC].tolist()
    [5.0]
    """
    rewards_TC = steps.rewards_TV.copy()
    has_ended_TC = steps.has_ended_TV.copy()
    is_known_TC = steps.is_valid_TV.copy()
    waits_TC = ~has_ended_TC[:-1] & ~is_acting_TC[1:]
    for step in np.flatnonzero(waits_TC.any(1))[::-1]:
        rewards_TC[step] += waits_TC[step] * rewards_TC[step + 1]
        has_ended_TC[step] |= waits_TC[step] & has_ended_TC[step + 1]
        is_known_TC[step] &= ~waits_TC[step] | is_known_TC[step + 1]
    is_known_TC &= is_acting_TC
    num_steps, num = rewards_TC.shape
    decisions_first = (np.argsort(~is_acting_TC, axis=0, kind="stable"), np.arange(num))
    turns = Segment(num_steps, num)
    turns.rewards_TV[:] = rewards_TC[decisions_first]
    turns.has_ended_TV[:] = has_ended_TC[decisions_first]
    turns.is_valid_TV[:] = is_known_TC[decisions_first]
    found_TC = np.empty_like(rewards_TC)
    found_TC[decisions_first] = advantages(
        turns, values_TC[decisions_first], np.zeros(num), horizon
    )
    return found_TC, is_known_TC


class PastOpponents:
    """A uniform sample of past policies (Bansal et al. 2018), which play the seats in `seats_VP`.

    A policy that plays only its current self can cycle and forget how to beat older strategies.
    """

    def __init__(self, model: GamePolicies, seats_VP: NDArray[np.bool_], size: int) -> None:
        self.seats_VP = seats_VP
        self.versions: list[dict[str, Tensor]] = []
        self.num_seen = 0
        self._model = model
        self._size = size
        self._opponent = copy.deepcopy(model).requires_grad_(False)

    def draw(self) -> GamePolicies:
        """Offer the current policy to the reservoir sample, and return a random member of it."""
        self.num_seen += 1
        is_full = len(self.versions) >= self._size
        at = int(torch.randint(self.num_seen, ())) if is_full else len(self.versions)
        if at < self._size:
            weights = self._model.state_dict()
            self.versions[at : at + 1] = [{k: v.to("cpu", copy=True) for k, v in weights.items()}]
        self._opponent.load_state_dict(self.versions[int(torch.randint(len(self.versions), ()))])
        return self._opponent


def alternating_seats(sides: Sequence[Team], num_games: int) -> NDArray[np.bool_]:
    """Return a mask of one side's players in each game, alternating between the sides.

    >>> alternating_seats([[0], [1, 2]], 3).astype(int).tolist()
    [[1, 0, 0], [0, 1, 1], [1, 0, 0]]
    """
    seats_VP = np.zeros((num_games, sum(map(len, sides))), dtype=bool)
    for first, side in enumerate(sides):
        seats_VP[first :: len(sides), side] = True
    return seats_VP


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
        spaces = list(self.players.values())
        central_size = self._central_size()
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

    def stepping(self, model: nn.Module, num_episodes: int, seed: int) -> Stepping[Matches]:
        """Play complete games, and report the mean return of all players and of each kind."""
        returns_EP, matches = yield from self._play(_preferred(model), num_episodes, seed)
        kinds = grouped(self.players, kind_of)
        by_kind = {f"{k}/return": float(returns_EP[:, rows].mean()) for k, rows in kinds.items()}
        further = by_kind if len(kinds) > 1 else {}
        return replace(matches, returns=returns_EP.mean(1).tolist(), further=further)

    def _random_scores(self, num_episodes: int) -> dict[str, float]:
        choose = random_policy(self.spaces, self.players)
        returns_EP, _ = to_end(self._play(choose, num_episodes, seed=0))
        if isinstance(self, SelfPlay):
            return {"return": fmean(returns_EP[:, rows].mean() for rows in two_sides(self.players))}
        is_zero_sum = np.ptp(returns_EP.mean(1)) < 1e-6 * np.ptp(returns_EP)  # All policies tie.
        return {} if is_zero_sum else {"return": float(returns_EP.mean())}

    def record(self, model: nn.Module, seed: int, path: Path) -> int:
        """Write one game to a GIF, and return the number of frames."""
        with eval_mode(model):
            return record_episode(self.policy(model), Game(self.environment_source), seed, path)

    def _play(
        self, choose: Choose, num_episodes: int, seed: int
    ) -> Stepping[tuple[NDArray[np.float64], Matches]]:
        counts = []

        def counting(tables_KPW: NDArray[Any], episodes_K: Indices) -> NDArray[Any]:
            counts.append(count_masked(self.players, tables_KPW))
            return choose(tables_KPW, episodes_K)

        game = Game(self.environment_source)
        max_games = self.num_environments
        returns_EP, lengths_E = yield from step_matches(
            counting, game, num_episodes, seed, max_games
        )
        return returns_EP, Matches(lengths=lengths_E.tolist(), num_masked=sum(counts))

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

    def stepping(self, model: nn.Module, num_episodes: int, seed: int) -> Stepping[Matches]:
        """Play a random opponent on alternating sides. A higher return than its counts as a
        success.
        """
        first = seed % 2 if num_episodes % 2 else 0  # Consecutive seeds share an odd game fairly.
        is_own_EP = alternating_seats(two_sides(self.players), first + num_episodes)[first:]
        preferred = _preferred(model)
        random = np.random.default_rng([seed, 1])

        def choose(tables_KPW: NDArray[Any], episodes_K: Indices) -> NDArray[Any]:
            others_KPX = random_actions(self.players, tables_KPW, random)
            own_KPX = preferred(tables_KPW, episodes_K)
            return np.where(is_own_EP[episodes_K, :, None], own_KPX, others_KPX)

        returns_EP, matches = yield from self._play(choose, num_episodes, seed)
        own_E, other_E = (returns_EP.mean(1, where=each) for each in (is_own_EP, ~is_own_EP))
        further = {"defeats": float(np.mean(own_E < other_E))}
        wins = (own_E > other_E).tolist()
        return replace(matches, returns=own_E.tolist(), successes=wins, further=further)

    def _opponents(self, model: GamePolicies) -> PastOpponents | None:
        seats_VP = alternating_seats(two_sides(self.players), self.num_environments)
        seats_VP[2 * round(self.against_past * (self.num_environments // 2)) :] = False
        return PastOpponents(model, seats_VP, self.num_versions) if seats_VP.any() else None


def _preferred(model: nn.Module) -> Choose:
    policies = cast("GamePolicies", model)
    device = device_of(model)
    return lambda tables_KPW, _: (
        policies.choose(torch.from_numpy(tables_KPW).to(device), TeamPolicy.prefer).cpu().numpy()
    )
