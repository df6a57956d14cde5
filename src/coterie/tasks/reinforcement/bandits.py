"""Multi-armed bandits. Call `choose` to select an arm, and `learn` to report its reward."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from coterie.errors import JobError

Floats = NDArray[np.float64]


class EpsilonGreedy:
    """Selects the arm with the highest mean reward, or a random arm with probability `exploration`.

    >>> bandit = EpsilonGreedy(2, exploration=0.0)
    >>> for _ in range(5):
    ...     arm = bandit.choose()
    ...     bandit.learn(arm, reward=float(arm == 1))
    >>> arm, bandit.counts.tolist()
    (1, [1, 4])
    """

    def __init__(self, num_arms: int, exploration: float = 0.1, seed: int = 0) -> None:
        _check_arms(num_arms)
        self.counts = np.zeros(num_arms, dtype=np.int64)
        self.means = np.zeros(num_arms)
        self._exploration = exploration
        self._random = np.random.default_rng(seed)

    def choose(self) -> int:
        """Select an arm. Every arm is tried once first."""
        if (untried := np.flatnonzero(self.counts == 0)).size:
            return int(untried[0])
        if self._random.random() < self._exploration:
            return int(self._random.integers(len(self.means)))
        return int(self.means.argmax())

    def learn(self, arm: int, reward: float) -> None:
        """Record the reward of an arm."""
        self.counts[arm] += 1
        self.means[arm] += (reward - self.means[arm]) / self.counts[arm]


class UCB(EpsilonGreedy):
    """UCB1 (Auer et al. 2002), which selects the arm with the highest upper confidence bound.

    Rewards must be between 0 and 1.
    """

    def __init__(self, num_arms: int) -> None:
        super().__init__(num_arms, exploration=0.0)

    def choose(self) -> int:
        if (self.counts == 0).any():
            return super().choose()
        bounds = self.means + np.sqrt(2 * np.log(self.counts.sum()) / self.counts)
        return int(bounds.argmax())


class Thompson:
    """Thompson sampling (Thompson 1933) with Beta posteriors, for rewards between 0 and 1."""

    def __init__(self, num_arms: int, seed: int = 0) -> None:
        _check_arms(num_arms)
        self._gains = np.ones(num_arms)
        self._losses = np.ones(num_arms)
        self._random = np.random.default_rng(seed)

    def choose(self) -> int:
        """Select each arm with the posterior probability that it is the best."""
        return int(self._random.beta(self._gains, self._losses).argmax())

    def learn(self, arm: int, reward: float) -> None:
        """Record the reward of an arm."""
        if not 0 <= reward <= 1:
            raise JobError(f"The reward must be between 0 and 1, but is {reward}. Rescale it.")
        self._gains[arm] += reward
        self._losses[arm] += 1 - reward


class LinUCB:
    """A contextual bandit with a linear reward model for each arm (Li et al. 2010).

    `width` scales the confidence bound, so a larger value explores more.
    """

    def __init__(self, num_arms: int, num_features: int, width: float = 1.0) -> None:
        _check_arms(num_arms)
        self._inverses = np.stack([np.eye(num_features)] * num_arms)
        self._sums = np.zeros((num_arms, num_features))
        self._width = width

    def choose(self, context: Floats) -> int:
        """Select the arm with the highest upper confidence bound for this context."""
        weighted = self._inverses @ context  # one row for each arm
        means = (self._sums * weighted).sum(1)
        return int((means + self._width * np.sqrt(weighted @ context)).argmax())

    def learn(self, arm: int, reward: float, context: Floats) -> None:
        """Record the reward of an arm in this context."""
        weighted = self._inverses[arm] @ context  # Sherman and Morrison (1950)
        self._inverses[arm] -= np.outer(weighted, weighted) / (1 + context @ weighted)
        self._sums[arm] += reward * context


def _check_arms(num_arms: int) -> None:
    if num_arms < 1:
        raise JobError(f"`num_arms` must be at least 1, but is {num_arms}.")
