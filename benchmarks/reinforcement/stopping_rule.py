"""Decides when an environment is solved, in the same way for every library.

At fixed intervals, the greedy policy plays 10 episodes in Gymnasium's own environment. If their
mean
return reaches the goal, the mean of 100 new episodes must reach it too.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import gymnasium
import numpy as np

NUM_TEST, NUM_FRESH = 10, 100

Act = Callable[[np.ndarray], np.ndarray]  # observations -> preferred actions


class Goal(NamedTuple):
    """The target return, the interval between evaluations, and the step limit."""

    environment: str
    mean_return: float
    every_steps: int
    max_steps: int


GOALS = {
    "cartpole": Goal("CartPole-v1", 475, 2048, 100_000),
    "lander": Goal("LunarLander-v3", 200, 16_384, 393_216),
    "pendulum": Goal("Pendulum-v1", -157, 2048, 20_000),  # SAC in RL Baselines3 Zoo's benchmark
}


def mean_return(name: str, act: Act, num: int, seed: int) -> float:
    """Return the mean return of the first episode in each of `num` environments."""
    environments: Any = gymnasium.make_vec(name, num)
    observations, _ = environments.reset(seed=seed)
    returns, playing = np.zeros(num), np.ones(num, dtype=bool)
    while playing.any():
        actions = act(observations)
        if hasattr(environments, "envs"):  # skip environments whose episode has ended
            for i in np.flatnonzero(playing):
                observations[i], reward, *ends, _ = environments.envs[i].step(actions[i])
                returns[i], playing[i] = returns[i] + reward, not any(ends)
        else:
            observations, rewards, terminated, truncated, _ = environments.step(actions)
            returns += playing * rewards
            playing &= ~(terminated | truncated)
    return float(returns.mean())


class Race:
    """One run for the arguments `TASK SEED`. It counts CPU time without evaluations."""

    def __init__(self) -> None:
        self.task, self.seed = sys.argv[-2], int(sys.argv[-1])
        self.goal = GOALS[self.task]
        self._learning_s = 0.0
        self.start()

    def start(self) -> None:
        """Start or resume the clock."""
        self._started_s = time.process_time()

    def check(self, num_steps: int, act: Act) -> None:
        """Evaluate if that is due. When the run is over, print the result and exit."""
        goal, seed = self.goal, 10_000_000 * (self.seed + 1) + num_steps
        if not num_steps or num_steps % goal.every_steps:
            return
        self._learning_s += time.process_time() - self._started_s
        found = mean_return(goal.environment, act, NUM_TEST, seed)
        if found >= goal.mean_return:
            found = mean_return(goal.environment, act, NUM_FRESH, seed + NUM_TEST)
        print(f"{found:.0f}", end=" ", file=sys.stderr, flush=True)
        if found >= goal.mean_return or num_steps >= goal.max_steps:
            result = {"steps": num_steps, "learning_cpu_s": self._learning_s, "return": found}
            print(json.dumps(result))
            raise SystemExit
        self.start()
