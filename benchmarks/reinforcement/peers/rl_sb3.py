"""Stable-Baselines3 with the settings of RL Baselines3 Zoo."""

from __future__ import annotations

from types import ModuleType

import stable_baselines3
from stable_baselines3.common.callbacks import BaseCallback
from stable_baselines3.common.env_util import make_vec_env

from benchmarks.reinforcement.stopping_rule import Race

CARTPOLE = {"n_steps": 32, "batch_size": 256, "n_epochs": 20, "gae_lambda": 0.8, "gamma": 0.98}
FALLING = {"learning_rate": lambda left: 1e-3 * left, "clip_range": lambda left: 0.2 * left}
LANDER = {"n_steps": 1024, "n_epochs": 4, "gae_lambda": 0.98, "gamma": 0.999, "ent_coef": 0.01}
SETTINGS = {
    "cartpole": ("PPO", 8, CARTPOLE | FALLING),
    "lander": ("PPO", 16, LANDER),
    "pendulum": ("SAC", 1, {"learning_rate": 1e-3}),
}


def learn(library: ModuleType) -> None:
    """Train with Stable-Baselines3, or with a library that has the same interface."""

    class Test(BaseCallback):
        def _on_rollout_start(self) -> None:
            race.check(self.num_timesteps, lambda seen: model.predict(seen, deterministic=True)[0])

        def _on_step(self) -> bool:
            return True

    race = Race()
    algorithm, num, settings = SETTINGS[race.task]
    environments = make_vec_env(race.goal.environment, n_envs=num, seed=race.seed)
    model = getattr(library, algorithm)("MlpPolicy", environments, seed=race.seed, **settings)
    race.start()
    model.learn(race.goal.max_steps + race.goal.every_steps, callback=Test())


if __name__ == "__main__":
    learn(stable_baselines3)
