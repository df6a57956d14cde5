"""Registers third-party environments in a form that every library accepts."""

from __future__ import annotations

from typing import Any

import gymnasium
import numpy as np


def empty_room() -> Any:
    """Flatten MiniGrid's view, because Stable-Baselines3 would scale its codes like pixels."""
    from minigrid.wrappers import ImgObsWrapper

    return gymnasium.wrappers.FlattenObservation(
        ImgObsWrapper(gymnasium.make("MiniGrid-Empty-Random-6x6-v0"))
    )


class ConnectFour(gymnasium.Env[Any, Any]):
    """PettingZoo's game against a random opponent. There is no mask, so an illegal move loses."""

    def __init__(self) -> None:
        from pettingzoo.classic.connect_four.connect_four import raw_env

        self.game = raw_env()
        self.observation_space = gymnasium.spaces.MultiBinary(84)
        self.action_space = gymnasium.spaces.Discrete(7)

    def reset(self, *, seed: int | None = None, options: Any = None) -> Any:
        super().reset(seed=seed)
        self.game.reset()
        return self._observe(), {}

    def step(self, action: Any) -> Any:
        game = self.game
        if not self._seen["action_mask"][action]:
            return self._observe(), -1.0, True, False, {}
        game.step(int(action))
        if not game.terminations["player_0"]:
            game.step(
                self.np_random.choice(np.flatnonzero(game.observe("player_1")["action_mask"]))
            )
        return self._observe(), game.rewards["player_0"], game.terminations["player_0"], False, {}

    def _observe(self) -> Any:
        self._seen = self.game.observe("player_0")
        return self._seen["observation"].ravel()


gymnasium.register("EmptyRoom-v0", empty_room)
gymnasium.register("ConnectFour-v0", ConnectFour)
