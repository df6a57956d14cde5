"""PPO from Tianshou on CartPole, with RL Baselines3 Zoo's settings but without schedules."""

import itertools

import gymnasium
import numpy as np
import torch
from tianshou.algorithm import PPO
from tianshou.algorithm.modelfree.reinforce import DiscreteActorPolicy
from tianshou.algorithm.optim import AdamOptimizerFactory
from tianshou.data import Collector, VectorReplayBuffer
from tianshou.env import DummyVectorEnv
from tianshou.utils.torch_utils import policy_within_training_step

from benchmarks.reinforcement.peers.networks import actor_and_critic
from benchmarks.reinforcement.stopping_rule import Race

NUM_ENVIRONMENTS, BATCH = 8, 256


class Critic(torch.nn.Sequential):
    def forward(self, observations):
        return super().forward(torch.as_tensor(observations))


class Actor(Critic):
    def forward(self, observations, state=None, info=None):
        return super().forward(observations), state


race = Race()
np.random.seed(race.seed)
actor, critic, act = actor_and_critic(race)
environments = DummyVectorEnv(NUM_ENVIRONMENTS * [lambda: gymnasium.make(race.goal.environment)])
environments.seed(race.seed)
policy = DiscreteActorPolicy(
    actor=Actor(actor),
    action_space=environments.action_space[0],
    dist_fn=lambda logits: torch.distributions.Categorical(logits=logits),
)
ppo = PPO(
    policy=policy,
    critic=Critic(critic),
    optim=AdamOptimizerFactory(lr=1e-3),
    gamma=0.98,
    gae_lambda=0.8,
    ent_coef=0.0,
    max_grad_norm=0.5,
)
collector = Collector(ppo, environments, VectorReplayBuffer(BATCH, NUM_ENVIRONMENTS))
collector.reset()
race.start()
for num_steps in itertools.count(BATCH, BATCH):
    with policy_within_training_step(policy):
        collector.collect(n_step=BATCH)
        ppo.update(buffer=collector.buffer, batch_size=BATCH, repeat=20)
    collector.reset_buffer(keep_statistics=True)
    race.check(num_steps, act)
