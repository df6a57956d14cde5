"""Group relative policy optimisation (Shao et al. 2024), with the clipping of DAPO."""

from __future__ import annotations

import statistics
from collections.abc import Sequence

import torch
from torch import Tensor

from coterie.config.post_training import GrpoSpec

EPSILON = 1e-4


def advantages(rewards: Sequence[float | None], settings: GrpoSpec) -> list[float]:
    """Compare each reward with the mean of its group. A response without a reward is left out.

    >>> advantages([1.0, 0.0, 0.0, 0.0, None], GrpoSpec(rewards=["exact"]))
    [0.75, -0.25, -0.25, -0.25, 0.0]
    """
    known = [reward for reward in rewards if reward is not None]
    if len(known) < 2:
        return [0.0] * len(rewards)
    mean = statistics.mean(known)  # It is exact, so equal rewards give zeros.
    scale = statistics.stdev(known) + EPSILON if settings.scale_rewards else 1.0
    return [0.0 if reward is None else (reward - mean) / scale for reward in rewards]


def loss(
    logprobs_L: Tensor,
    sampled_L: Tensor,
    advantages_L: Tensor,
    settings: GrpoSpec,
    reference_L: Tensor | None = None,
) -> Tensor:
    """Return the clipped policy loss and the KL penalty, summed over the tokens.

    Args:
        logprobs_L: The log-probabilities of the tokens under the model.
        sampled_L: The same under the adapter that has sampled them, which may be older.
        advantages_L: The advantage of each token's response.
        settings: The job's section `task.grpo`.
        reference_L: The log-probabilities under the reference, if the job has a KL penalty.
    """
    ratios_L = (logprobs_L - sampled_L).exp()
    clipped_L = ratios_L.clamp(1 - settings.clip_low, 1 + settings.clip_high)
    # Clipping alone leaves the ratio unbounded where the advantage is negative.
    capped_L = ratios_L.clamp(max=settings.max_ratio)
    losses_L = -torch.minimum(capped_L * advantages_L, clipped_L * advantages_L)
    if reference_L is not None:
        # The ratio makes the gradient an unbiased estimate of that of KL(model ‖ reference).
        losses_L = losses_L + settings.kl_penalty * ratios_L * kl_estimates(logprobs_L, reference_L)
    return losses_L.sum()


def kl_estimates(logprobs_L: Tensor, reference_L: Tensor) -> Tensor:
    """Estimate KL(model ‖ reference) at each token that was sampled from the model."""
    differences_L = reference_L - logprobs_L
    return differences_L.expm1() - differences_L
