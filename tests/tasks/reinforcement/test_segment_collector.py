"""Which steps are learned from, and how often."""

from __future__ import annotations

import numpy as np
import pytest
import torch

from coterie.tasks.environments import Outcome, Spaces
from coterie.tasks.reinforcement.actor_critic import ActorCritic
from coterie.tasks.reinforcement.ongoing import OngoingEpisodes
from coterie.tasks.reinforcement.segments import Horizon, Segment, SegmentCollector

HORIZON = Horizon(gamma=0.9, gae_lambda=0.8)


def test_only_steps_that_were_taken_are_learned_from() -> None:
    model = ActorCritic(Spaces((4,), num_actions=2))
    collector = SegmentCollector(model, OngoingEpisodes("CartPole-v1", 8), HORIZON, 2, 3)
    sizes = [batch.size for batch in collector.collect(29)]
    assert sizes == [10, 10, 9] * 2
    assert [batch.size for batch in collector.collect(9)] == [9] * 2
    assert list(collector.collect(1)) == []  # has no deviation


def test_what_a_limit_cuts_off_is_estimated() -> None:
    """A time limit is no loss of future reward; a real end is."""
    rewards = []
    for is_cut in (True, False):
        model = ActorCritic(Spaces((1,), num_actions=2))
        torch.nn.init.constant_(model.value[1].bias, 5.0)
        torch.nn.init.zeros_(model.value[1].weight)
        segment, no, yes = Segment(1, 1), np.array([False]), np.array([True])
        outcome = Outcome(np.ones((1, 1), np.float32), np.ones(1, np.float32), no, yes)
        segment.add(0, outcome if is_cut else outcome._replace(terminated=yes))
        collector = SegmentCollector(model, OngoingEpisodes("CartPole-v1", 1), HORIZON, 1, 1)
        collector._add_what_was_cut(segment)
        rewards.append(float(segment.rewards_TV[0, 0]))
    assert rewards == pytest.approx([1.0 + 0.9 * 5.0, 1.0])
