"""On-policy distillation (Agarwal et al. 2024), on the teacher's most likely tokens.

The divergence at a position does not depend on which token was sampled there. A lagging generator
therefore changes only the positions that are trained on, and needs no importance weights.
"""

from __future__ import annotations

import torch
from torch import Tensor

from coterie.config.post_training import DistillationSpec

MIN_PROBABILITY = 1e-6  # Smaller differences from 1 are rounding errors.


def loss(logprobs_LK: Tensor, teacher_LK: Tensor, settings: DistillationSpec) -> Tensor:
    """Return the KL divergence between the teacher and the model, summed over the positions.

    Args:
        logprobs_LK: The model's log-probabilities of the teacher's most likely tokens.
        teacher_LK: The teacher's own log-probabilities of them.
        settings: The job's section `task.distillation`.
    """
    model = _with_others(logprobs_LK)
    teacher = _with_others(teacher_LK)
    first, second = (teacher, model) if settings.divergence == "forward" else (model, teacher)
    return (first.exp() * (first - second)).sum()


def _with_others(logprobs_LK: Tensor) -> Tensor:
    """Append the log-probability of all other tokens together."""
    others_L1 = -logprobs_LK.logsumexp(1, keepdim=True).expm1()
    return torch.cat([logprobs_LK, others_L1.clamp(min=MIN_PROBABILITY).log()], 1)
