"""Plays segments of games, and gives each policy the decisions of its players to learn from.

Legend: T steps and one after them, V games, P players, W columns of a table, X numbers of an
action, M players of a team, C those of all games (V × M), N all their rows (T × C).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from coterie.tasks.environments.games import ACTING, REWARD, TERMINATED, TRUNCATED
from coterie.tasks.multi_agent.opponents import PastOpponents
from coterie.tasks.multi_agent.policies import GamePolicies, TeamPolicy
from coterie.tasks.multi_agent.turns import turn_advantages
from coterie.tasks.reinforcement.ongoing import OngoingEpisodes
from coterie.tasks.reinforcement.segments import Experience, Horizon, Segment, discounted_sums
from coterie.tasks.reinforcement.threads import suitable_threads
from coterie.tasks.samples import device_of
from coterie.types import Batch

NUM_EXAMPLE_STEPS = 8  # of each game, to try a model


class _Played:
    """Some steps of all games; the last one was not taken, and holds the tables after them."""

    def __init__(self, num_steps: int, num_games: int, model: GamePolicies) -> None:
        shape, (num_players, width) = (num_steps + 1, num_games), model.joint.observation_shape
        size = model.joint.action_size // num_players
        self.before_TVPW, self.after_TVPW = np.zeros((2, *shape, num_players, width), np.float32)
        self.actions_TVPX = np.zeros((*shape, num_players, size), dtype=np.float32)
        self.is_over_TV, self.is_valid_TV = np.zeros((2, *shape), dtype=bool)


class GameCollector:
    """Steps of the policies as they are; a batch is the number of a team, and its experience."""

    def __init__(
        self,
        model: GamePolicies,
        episodes: OngoingEpisodes,
        horizon: Horizon,
        minibatches: Callable[[Experience], Iterator[Batch]],
        opponents: PastOpponents | None = None,
    ) -> None:
        self._model, self._episodes, self._horizon = model, episodes, horizon
        self._minibatches, self._opponents = minibatches, opponents
        self._sums_VP = np.zeros((episodes.num, len(model.players)), dtype=np.float32)
        self._device = device_of(model)
        self.remarks = episodes.remarks

    def collect(self, num_samples: int) -> Iterator[Batch]:
        """Take as many steps of games, then yield minibatches for one team after the other."""
        with suitable_threads(self._model):  # also while the optimizer steps on them
            for number, experience in enumerate(self.experiences(num_samples)):
                for batch in self._minibatches(experience):
                    yield replace(batch, data=(number, batch.data))

    def example(self) -> Batch:
        """A few steps, to try the loss on."""
        experiences = self.experiences(NUM_EXAMPLE_STEPS * self._episodes.num)
        number, largest = max(enumerate(experiences), key=lambda each: len(each[1].actions_N))
        return Batch((number, largest), len(largest.actions_N))

    @torch.no_grad()
    def experiences(self, num_samples: int) -> list[Experience]:
        """Take as many steps of games; the decisions of each team."""
        played = self._play(num_samples)
        experiences = [self._experience(team, played) for team in self._model.teams]
        tables_BPW = self._tensor(played.before_TVPW[played.is_valid_TV])
        for team in self._model.teams:  # last, since all have acted by the old scales
            is_acting_N = tables_BPW[:, team.rows, ACTING].flatten() > 0
            if is_acting_N.any():
                team.scaled.update(team.observations(tables_BPW)[is_acting_N])
        return experiences

    def _play(self, num_samples: int) -> _Played:
        episodes, opponents = self._episodes, self._opponents
        episodes.begin()
        firsts = range(0, num_samples, episodes.num)
        played = _Played(len(firsts), episodes.num, self._model)
        opponent = opponents.draw() if opponents else None
        for step, first in enumerate(firsts):
            played.before_TVPW[step] = episodes.observations_V
            tables_VPW = self._tensor(played.before_TVPW[step])
            actions_VPX = played.actions_TVPX[step]
            actions_VPX[:] = self._model.choose(tables_VPW, TeamPolicy.draw).cpu().numpy()
            if opponents and opponent:
                others_VPX = opponent.choose(tables_VPW, TeamPolicy.draw).cpu().numpy()
                actions_VPX[opponents.seats_VP] = others_VPX[opponents.seats_VP]
            num = min(episodes.num, num_samples - first)
            outcome = episodes.step(actions_VPX[:num].reshape(num, -1))
            played.after_TVPW[step, :num] = outcome.observations
            played.is_over_TV[step, :num] = outcome.terminated | outcome.truncated
            played.is_valid_TV[step, :num] = True
            played.is_valid_TV[step, list(outcome.lost)] = False
        played.before_TVPW[-1] = episodes.observations_V
        if opponents:  # what earlier policies did is not learned from
            played.before_TVPW[:, opponents.seats_VP, ACTING] = 0.0
        return played

    def _experience(self, team: TeamPolicy, played: _Played) -> Experience:
        steps = self._steps(team, played)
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

    def _steps(self, team: TeamPolicy, played: _Played) -> Segment:
        """The scaled rewards of a team, with estimates of what would have followed a limit."""
        after_TVPW, size = played.after_TVPW, len(team.rows)
        is_terminated_TC = _column(after_TVPW, team, TERMINATED) > 0
        is_cut_TC = (_column(after_TVPW, team, TRUNCATED) > 0) | played.is_over_TV.repeat(size, 1)
        is_cut_TC &= ~is_terminated_TC
        steps = Segment(*is_cut_TC.shape)
        steps.rewards_TV[:] = _column(after_TVPW, team, REWARD)
        steps.has_ended_TV[:] = is_terminated_TC | is_cut_TC
        steps.is_valid_TV[:] = played.is_valid_TV.repeat(size, axis=1)
        if team.returns.is_normalised:
            sums_C = self._sums_VP[:, team.rows].ravel()
            sums_TC = discounted_sums(steps, sums_C, self._horizon.gamma)
            self._sums_VP[:, team.rows] = sums_C.reshape(-1, size)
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
        """The episodes under way, and earlier policies."""
        state = {**self._episodes.state(), "sums": torch.from_numpy(self._sums_VP.copy())}
        if opponents := self._opponents:
            state |= {"versions": list(opponents.versions), "num_versions": opponents.num_seen}
        return state

    def restore(self, state: Mapping[str, Any]) -> None:
        """Go on from what `state` returned."""
        self._episodes.restore(state)
        if state["sums"].shape == self._sums_VP.shape:
            self._sums_VP = state["sums"].numpy().copy()
        if self._opponents and "versions" in state:
            self._opponents.versions = list(state["versions"])
            self._opponents.num_seen = state["num_versions"]

    def restart(self) -> None:
        """Go on with new episodes."""
        self._episodes.restore({})
        self._sums_VP[:] = 0.0


def _column(tables_TVPW: NDArray[Any], team: TeamPolicy, column: int) -> NDArray[Any]:
    """One number of each step and each player of a team in all games, (T, C)."""
    return tables_TVPW[..., column][..., team.rows].reshape(len(tables_TVPW), -1)
