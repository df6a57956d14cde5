"""PPO from skrl on CartPole, with RL Baselines3 Zoo's settings but without schedules."""

import gymnasium
from skrl.agents.torch import ppo
from skrl.envs.wrappers.torch import wrap_env
from skrl.memories.torch import RandomMemory
from skrl.models.torch import CategoricalMixin, DeterministicMixin, Model
from skrl.trainers.torch import SequentialTrainer
from skrl.utils import set_seed

from benchmarks.reinforcement.peers.networks import actor_and_critic
from benchmarks.reinforcement.stopping_rule import Race

NUM_ENVIRONMENTS, NUM_STEPS = 8, 32


def as_model(network, mixin):
    class Wrapped(mixin, Model):
        def __init__(self):
            Model.__init__(self, **spaces)
            mixin.__init__(self)
            self.network = network

        def compute(self, inputs, role):
            return self.network(inputs["observations"]), {}

    return Wrapped()


class TestedPPO(ppo.PPO):
    def update(self, *, timestep, timesteps):
        super().update(timestep=timestep, timesteps=timesteps)
        race.check((timestep + 1) * NUM_ENVIRONMENTS, act)


race = Race()
set_seed(race.seed)
actor, critic, act = actor_and_critic(race)
environments = wrap_env(gymnasium.make_vec(race.goal.environment, NUM_ENVIRONMENTS, "sync"))
spaces = {name: getattr(environments, name) for name in ("observation_space", "action_space")}
settings = ppo.PPO_CFG(
    rollouts=NUM_STEPS,
    learning_epochs=20,
    mini_batches=1,
    learning_rate=1e-3,
    discount_factor=0.98,
    gae_lambda=0.8,
    value_loss_scale=0.5,
    value_clip=0.0,
    experiment={"write_interval": 0, "checkpoint_interval": 0},
)
agent = TestedPPO(
    models={
        "policy": as_model(actor, CategoricalMixin),
        "value": as_model(critic, DeterministicMixin),
    },
    memory=RandomMemory(memory_size=NUM_STEPS, num_envs=NUM_ENVIRONMENTS),
    cfg=settings,
    **spaces,
)
options = {
    "timesteps": race.goal.max_steps,
    "headless": True,
    "disable_progressbar": True,
    "close_environment_at_exit": False,
}
race.start()
SequentialTrainer(cfg=options, env=environments, agents=agent).train()
