"""A single-file PPO script. The two marked lines distribute it over unequal machines.

python examples/17_reinforcement/own_ppo.py
coterie run --speeds 4,2,1 --set agents.use_all=true examples/17_reinforcement/own_ppo.py
"""

import sys

import gymnasium
import torch
from torch import nn
from torch.distributions import Categorical

import coterie  # changed: this line is new

ROLLOUTS = int(sys.argv[1]) if len(sys.argv) > 1 else 20
STEPS, ENVIRONMENTS, GAMMA, GAE_LAMBDA, CLIP = 128, 16, 0.98, 0.9, 0.2


def network(outputs):
    hidden = [nn.Linear(4, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh()]
    return nn.Sequential(*hidden, nn.Linear(64, outputs))


@torch.no_grad()
def collect(obs, done, steps):
    """Collect a rollout, and compute its advantages with GAE."""
    rows = []
    for _ in range(steps):
        policy = Categorical(logits=agent.policy(obs))
        action, value = policy.sample(), agent.value(obs)[:, 0]
        next_obs, reward, terminated, truncated = map(torch.tensor, envs.step(action.numpy())[:4])
        delta = reward + GAMMA * ~terminated * agent.value(next_obs)[:, 0] - value
        # The step after an episode's end only resets the environment.
        rows.append((obs, action, policy.log_prob(action), value, delta, ~done))
        obs, done = next_obs, terminated | truncated
    *columns, advantages, valid = map(torch.stack, zip(*rows, strict=True))
    for t in reversed(range(steps - 1)):
        advantages[t] += GAMMA * GAE_LAMBDA * valid[t + 1] * advantages[t + 1]
    return [column[valid] for column in (*columns, advantages)], obs, done


def update(obs, actions, old_log_probs, values, advantages):
    ratios = (Categorical(logits=agent.policy(obs)).log_prob(actions) - old_log_probs).exp()
    normalised = (advantages - advantages.mean()) / (advantages.std() + 1e-8)
    surrogate = torch.minimum(
        ratios * normalised, ratios.clamp(1 - CLIP, 1 + CLIP) * normalised
    ).mean()
    loss = 0.5 * (agent.value(obs)[:, 0] - values - advantages).square().mean() - surrogate
    optimizer.zero_grad()
    loss.backward()
    nn.utils.clip_grad_norm_(agent.parameters(), 0.5)
    optimizer.step()


torch.manual_seed(0)
envs = gymnasium.make_vec("CartPole-v1", ENVIRONMENTS)
agent = nn.ModuleDict({"policy": network(2), "value": network(1)})
optimizer = torch.optim.Adam(agent.parameters(), lr=2e-3, eps=1e-5)
obs, done = torch.tensor(envs.reset(seed=0)[0]), torch.zeros(ENVIRONMENTS, dtype=torch.bool)

# changed: the next line was `for rollout, steps in enumerate([STEPS] * ROLLOUTS):`
for rollout, steps in coterie.join().rollouts(agent, optimizer, ROLLOUTS, STEPS):
    data, obs, done = collect(obs, done, steps)
    for _ in range(6):
        for part in torch.randperm(len(data[0])).tensor_split(1 + len(data[0]) // 512):
            update(*(column[part] for column in data))
    print(f"rollout {rollout}: {steps} steps, {steps * ENVIRONMENTS - len(data[0])} episodes ended")
