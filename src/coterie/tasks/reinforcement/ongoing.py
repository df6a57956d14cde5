"""Keeps a learner's episodes running from one rollout to the next.

Legend: V environments, K environments that act, A discrete actions.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from statistics import fmean
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from coterie.errors import Aborted, CheckpointError
from coterie.migrations.checkpoints import migrate_episodes
from coterie.tasks.environments import (
    Environments,
    EnvironmentSource,
    Outcome,
    Spaces,
    make_environments,
)
from coterie.tasks.environments.base import masks_of
from coterie.tasks.environments.make import options_of
from coterie.tasks.environments.single import SingleEnvironments
from coterie.tasks.reinforcement.episodes import MAX_EPISODE_STEPS

MASK_IGNORED = (
    "The algorithm took actions that the environment's action_mask forbids. Give the function "
    "that you pass to actor.play a parameter `action_mask`, and choose only allowed actions."
)
NUM_RECENT = 100  # episodes in `train_return`
MAX_ENDED = 10_000  # episodes that wait for `take_ended`
LONG_EPISODE_STEPS = 1_000  # the time limit of MuJoCo's environments
NO_EPISODE_ENDED = (
    f"No episode has ended within {LONG_EPISODE_STEPS:,} steps. Evaluation plays each episode for "
    f"up to {MAX_EPISODE_STEPS:,} steps, which can take long. If episodes never end, give the "
    "environment a time limit, such as Gymnasium's `TimeLimit` or Unity's Max Step."
)


class OngoingEpisodes:
    """Parallel environments that are created on first use and reset automatically.

    >>> episodes = OngoingEpisodes("CartPole-v1", num=2)
    >>> episodes.begin()
    >>> episodes.observations_V.shape
    (2, 4)
    """

    def __init__(self, source: EnvironmentSource, num: int, expects_ends: bool = True) -> None:
        self.num = num
        self.num_active = num  # The others rest.
        self.observations_V: NDArray[Any] = np.empty(0)
        self.is_first_V = np.ones(num, dtype=bool)  # whether an episode has just started
        # The action masks after the last step, from before any reset.
        self.next_masks_KA: NDArray[np.bool_] | None = None
        self._source = source
        self._environments: Environments | None = None
        self._stored: Mapping[str, Any] = {}
        self._problems: list[str] = []
        self._awaits_first_end = expects_ends
        self._num_steps = 0
        self._returns_V = np.zeros(num)  # NaN if a part of the episode is unknown
        self._recent_returns = deque[float](maxlen=NUM_RECENT)
        self._lengths_V = np.zeros(num, dtype=np.int64)
        self._ended = deque[tuple[float, int]](maxlen=MAX_ENDED)

    def share(self, num_agents: int) -> None:
        """Run only this agent's part of the episodes, unless its copies step at the same time.

        More episodes at once would each advance less in a rollout, and end much later.
        """
        is_parallel = options_of(self._source).needs_subprocesses()
        self.num_active = self.num if is_parallel else -(-self.num // num_agents)
        if self._environments is None:
            self.begin()

    def begin(self) -> None:
        """Create the environments if necessary, and resume any restored or lent episodes."""
        copies = self._environments
        if isinstance(copies, SingleEnvironments) and (lost := copies.reclaim(self.num_active)):
            self.observations_V[lost] = copies.reset(np.array(lost))
            self.is_first_V[lost] = True
            self._returns_V[lost] = self._lengths_V[lost] = 0
        if copies is not None or self._resume():
            return
        seed = int(torch.randint(2**31, ()))  # follows the learner's seed
        self._environments = make_environments(self._source, self.num, seed, is_training=True)
        self.observations_V = self._environments.reset(np.arange(self.num))
        self.is_first_V[:] = True
        self._returns_V[:] = self._lengths_V[:] = 0

    def _resume(self) -> bool:
        """Try to resume the stored episodes, and return whether that worked.

        It fails, for example, if the resumed job has a different number of environments.
        """
        stored = self._stored
        if stored.get("episodes") is None or len(stored["observations"]) != self.num:
            return False
        environments = make_environments(self._source, self.num, seed=0, is_training=True)
        try:
            environments.restore(stored["episodes"])
        except Aborted:
            environments.close()
            raise
        except CheckpointError as error:
            environments.close()
            self._problems.append(
                f"New episodes were started, because the saved ones could not be resumed: {error}"
            )
            return False
        self._environments = environments
        self.observations_V = stored["observations"].numpy().copy()
        self.is_first_V[:] = stored["is_first"]
        self._returns_V[:] = np.asarray(stored["returns"])
        self._lengths_V[:] = stored["lengths"]
        return True

    @property
    def spaces(self) -> Spaces:
        """The observation and action spaces, which are available after `begin`."""
        assert self._environments is not None
        return self._environments.spaces

    def masks(self, num: int) -> NDArray[np.bool_] | None:
        """Return the action masks of the first `num` environments, or None if there are none."""
        assert self._environments is not None
        return masks_of(self._environments, np.arange(num))

    def step(self, actions_K: NDArray[Any]) -> Outcome:
        """Step the first `len(actions_K)` environments, and reset those whose episode ends."""
        assert self._environments is not None
        which = np.arange(len(actions_K))
        masks_KA = None if self.spaces.factors else masks_of(self._environments, which)
        is_allowed = masks_KA is None or masks_KA[which, actions_K.ravel().astype(np.intp)].all()
        if not is_allowed and MASK_IGNORED not in self._problems:
            self._problems.append(MASK_IGNORED)
        outcome = self._environments.step(which, actions_K)
        self.next_masks_KA = masks_of(self._environments, which)
        self.observations_V[which] = outcome.observations
        self.is_first_V[which] = has_ended_K = outcome.terminated | outcome.truncated
        self._num_steps += 1
        self._returns_V[: len(which)] += outcome.rewards
        self._lengths_V[: len(which)] += 1
        if has_ended_K.any():
            self._awaits_first_end = False
            ended = np.flatnonzero(has_ended_K)
            self._returns_V[list(outcome.lost)] = np.nan
            known = ended[~np.isnan(self._returns_V[ended])]
            returns = self._returns_V[known].tolist()
            self._recent_returns.extend(returns)
            self._ended.extend(zip(returns, self._lengths_V[known].tolist(), strict=True))
            self._returns_V[ended] = self._lengths_V[ended] = 0
            self.observations_V[ended] = self._environments.reset(ended)
        elif self._awaits_first_end and self._num_steps == LONG_EPISODE_STEPS + 1:
            self._problems.append(NO_EPISODE_ENDED)
        return outcome

    def take_ended(self) -> list[tuple[float, int]]:
        """Return the return and the length of each episode that has ended since the last call."""
        ended = list(self._ended)
        self._ended.clear()
        return ended

    def metrics(self) -> dict[str, float]:
        """Return the mean return of the latest training episodes, if any have ended."""
        return {"train_return": fmean(self._recent_returns)} if self._recent_returns else {}

    def remarks(self) -> Sequence[str]:
        """Return warnings about restarted environments, ignored masks and endless episodes."""
        found = self._environments.problems if self._environments is not None else ()
        return [*self._problems, *found]

    def state(self) -> dict[str, Any]:
        """Return the running episodes for a checkpoint, if the environments can be saved."""
        if self._environments is None:
            return dict(self._stored)
        observations = torch.from_numpy(self.observations_V.copy())
        return {
            "episodes": self._environments.state(),
            "observations": observations,
            "is_first": self.is_first_V.tolist(),
            "returns": torch.from_numpy(self._returns_V.copy()),
            "lengths": self._lengths_V.tolist(),
            "recent_returns": list(self._recent_returns),
        }

    def restore(self, state: Mapping[str, Any]) -> None:
        """Load a saved state. An empty state starts new episodes."""
        if self._environments is not None:
            self._problems = list(self.remarks())
            self._environments.close()
        self._environments = None
        self._stored = migrate_episodes(state)
        self._recent_returns = deque(state.get("recent_returns", ()), maxlen=NUM_RECENT)
