"""Reinforcement learning environments: Gymnasium's, custom ones, and fast array-native ones."""

from __future__ import annotations

from coterie.tasks.environments.base import Environments, Outcome, Spaces
from coterie.tasks.environments.cartpole import CartPole
from coterie.tasks.environments.make import EnvironmentSource, make_environments

__all__ = [
    "CartPole",
    "EnvironmentSource",
    "Environments",
    "Outcome",
    "Spaces",
    "make_environments",
]
