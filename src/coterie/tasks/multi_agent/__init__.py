"""Multi-agent reinforcement learning."""

from __future__ import annotations

from coterie.tasks.multi_agent.algorithms import IPPO, MAPPO, SelfPlay

__all__ = ["IPPO", "MAPPO", "SelfPlay"]
