"""Advantages follow their definition, whatever ends an episode."""

from __future__ import annotations

import numpy as np
import pytest

from coterie.tasks.reinforcement.segments import Horizon, Segment, advantages

HORIZON = Horizon(gamma=0.9, gae_lambda=0.8)


def by_definition(segment: Segment, values: np.ndarray, next_value: float) -> list[float]:
    """The sum of (γλ)^k times each later surprise of the episode, for one environment."""
    num = len(segment.rewards_TV)
    after = [*values[1:], next_value]
    goes_on = ~segment.has_ended_TV[:, 0]
    surprises = [
        segment.rewards_TV[t, 0] + HORIZON.gamma * goes_on[t] * after[t] - values[t]
        for t in range(num)
    ]
    found = []
    for start in range(num):
        total, factor = 0.0, 1.0
        for t in range(start, num):
            total += factor * surprises[t]
            if not goes_on[t]:
                break
            factor *= HORIZON.gamma * HORIZON.gae_lambda
        found.append(total)
    return found


def test_advantages_equal_their_definition() -> None:
    random = np.random.default_rng(0)
    segment = Segment(num_steps=9, num_environments=1)
    segment.rewards_TV[:] = random.normal(size=(9, 1))
    segment.is_valid_TV[:], segment.has_ended_TV[3] = True, True
    values = random.normal(size=9).astype(np.float32)
    found = advantages(segment, values[:, None], np.array([0.7], dtype=np.float32), HORIZON)
    assert found[:, 0] == pytest.approx(by_definition(segment, values, 0.7), rel=1e-5)
