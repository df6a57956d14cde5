"""Stable-Baselines3's default CartPole networks, for libraries that have none."""

import torch
from torch import nn


def network(num_outputs: int, last_gain: float) -> nn.Module:
    layers = [nn.Linear(4, 64), nn.Linear(64, 64), nn.Linear(64, num_outputs)]
    for layer, gain in zip(layers, (2**0.5, 2**0.5, last_gain), strict=True):
        nn.init.orthogonal_(layer.weight, gain)
        nn.init.zeros_(layer.bias)
    return nn.Sequential(layers[0], nn.Tanh(), layers[1], nn.Tanh(), layers[2])


def actor_and_critic(race):
    """Return the actor, the critic and a function that chooses greedy actions."""
    assert race.task == "cartpole", "Only cartpole is supported."
    torch.manual_seed(race.seed)
    actor, critic = network(2, 0.01), network(1, 1.0)
    return actor, critic, lambda seen: actor(torch.as_tensor(seen)).argmax(1).numpy()
