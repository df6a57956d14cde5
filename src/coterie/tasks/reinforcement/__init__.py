"""Reinforcement learning algorithms, and the base class for custom ones."""

from __future__ import annotations

from coterie.tasks.reinforcement.adam import Adam
from coterie.tasks.reinforcement.algorithm import Actor, Algorithm, Steps
from coterie.tasks.reinforcement.dqn import DQN
from coterie.tasks.reinforcement.ppo import PPO
from coterie.tasks.reinforcement.sac import SAC

__all__ = ["DQN", "PPO", "SAC", "Actor", "Adam", "Algorithm", "Steps"]
