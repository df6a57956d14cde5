"""PPO from rlox on its own Rust CartPole, with RL Baselines3 Zoo's settings."""

from __future__ import annotations

import itertools
from typing import Any

import torch
from rlox.algorithms.ppo import PPO
from rlox.callbacks import Callback

from benchmarks.reinforcement.stopping_rule import Race

UPDATES = {"n_envs": 8, "n_steps": 32, "batch_size": 256, "n_epochs": 20, "learning_rate": 1e-3}
LOSS = {"gamma": 0.98, "gae_lambda": 0.8, "ent_coef": 0.0, "clip_vloss": False}


class Test(Callback):
    def on_step(self, **_: Any) -> bool:
        race.check(next(steps), lambda given: model.predict(given).numpy())
        return True


race, steps = Race(), itertools.count(256, 256)
torch.manual_seed(race.seed)
model = PPO(race.goal.environment, seed=race.seed, callbacks=[Test()], **UPDATES, **LOSS)
race.start()
model.train(race.goal.max_steps + race.goal.every_steps)
