"""Group relative policy optimisation (Shao et al. 2024), with the clipping of DAPO."""

from __future__ import annotations

import statistics
from collections.abc import Sequence

import torch
from torch import Tensor

from coterie.config.post_training import GrpoSpec

EPSILON = 1e-4


def advantages(rewards: Sequence[float], settings: GrpoSpec) -> list[float]:
    """Compare each reward with the mean of its group.

    >>> advantages([1.0, 0.0, 0.0, 0.0], GrpoSpec(rewards=["exact"]))
    [0.75, -0.25, -0.25, -0.25]
    """
    mean = statistics.mean(rewards)  # It is exact, so equal rewards give zeros.
    scale = statistics.stdev(rewards) + EPSILON if settings.scale_rewards else 1.0
    return [(reward - mean) / scale for reward in rewards]


def loss(logprobs_L: Tensor, sampled_L: Tensor, advantages_L: Tensor, settings: GrpoSpec) -> Tensor:
    """Return the clipped policy loss, summed over the tokens.

    Args:
        logprobs_L: The log-probabilities of the tokens under the model.
        sampled_L: The same under the adapter that has sampled them, which may be older.
        advantages_L: The advantage of each token's response.
        settings: The job's section `task.grpo`.
    """
    ratios_L = (logprobs_L - sampled_L).exp()
    clipped_L = ratios_L.clamp(1 - settings.clip_low, 1 + settings.clip_high)
    # Clipping alone leaves the ratio unbounded where the advantage is negative.
    capped_L = ratios_L.clamp(max=settings.max_ratio)
    return -torch.minimum(capped_L * advantages_L, clipped_L * advantages_L).sum()
