"""A PPO script in one file, which two marked lines spread over unequal machines.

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
STEPS, ENVIRONMENTS, DISCOUNT, TRACE, CLIP = 128, 16, 0.98, 0.9, 0.2


def network(outputs):
    hidden = [nn.Linear(4, 64), nn.Tanh(), nn.Linear(64, 64), nn.Tanh()]
    return nn.Sequential(*hidden, nn.Linear(64, outputs))


@torch.no_grad()
def play(seen, has_ended, steps):
    """Some steps of every environment, with their advantages, and where they led."""
    rows = []
    for _ in range(steps):
        policy = Categorical(logits=agent.policy(seen))
        action, value = policy.sample(), agent.value(seen)[:, 0]
        after, reward, terminated, truncated = map(torch.tensor, envs.step(action.numpy())[:4])
        surprise = reward + DISCOUNT * ~terminated * agent.value(after)[:, 0] - value
        # The step after an episode's end only resets the environment.
        rows.append((seen, action, policy.log_prob(action), value, surprise, ~has_ended))
        seen, has_ended = after, terminated | truncated
    *columns, advantages, counts = map(torch.stack, zip(*rows, strict=True))
    for t in reversed(range(steps - 1)):
        advantages[t] += DISCOUNT * TRACE * counts[t + 1] * advantages[t + 1]
    return [column[counts] for column in (*columns, advantages)], seen, has_ended


def learn(seen, actions, old_logs, values, advantages):
    ratios = (Categorical(logits=agent.policy(seen)).log_prob(actions) - old_logs).exp()
    normal = (advantages - advantages.mean()) / (advantages.std() + 1e-8)
    gain = torch.minimum(ratios * normal, ratios.clamp(1 - CLIP, 1 + CLIP) * normal).mean()
    loss = 0.5 * (agent.value(seen)[:, 0] - values - advantages).square().mean() - gain
    optimizer.zero_grad()
    loss.backward()
    nn.utils.clip_grad_norm_(agent.parameters(), 0.5)
    optimizer.step()


torch.manual_seed(0)
envs = gymnasium.make_vec("CartPole-v1", ENVIRONMENTS)
agent = nn.ModuleDict({"policy": network(2), "value": network(1)})
optimizer = torch.optim.Adam(agent.parameters(), lr=2e-3, eps=1e-5)
seen, has_ended = torch.tensor(envs.reset(seed=0)[0]), torch.zeros(ENVIRONMENTS, dtype=torch.bool)

# changed: the next line was `for rollout, steps in enumerate([STEPS] * ROLLOUTS):`
for rollout, steps in coterie.join().rollouts(agent, optimizer, ROLLOUTS, STEPS):
    data, seen, has_ended = play(seen, has_ended, steps)
    for _ in range(6):
        for part in torch.randperm(len(data[0])).tensor_split(1 + len(data[0]) // 512):
            learn(*(column[part] for column in data))
    print(f"rollout {rollout}: {steps} steps, {steps * ENVIRONMENTS - len(data[0])} episodes ended")
