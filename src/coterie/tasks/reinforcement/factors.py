"""The distribution of factored actions, whose dimensions are independent given an observation.

A row of outputs holds the logits of each discrete dimension, followed by the means of continuous
ones. A row of actions holds an index for each discrete dimension, followed by continuous values.

Legend: B observations, A outputs, D discrete dimensions, C choices of the largest of them.
"""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor

from coterie.tasks.reinforcement.masks import FORBIDDEN_LOGIT, best_allowed, masked


def split_logits(outputs_BA: Tensor, sizes: tuple[int, ...], masks: Tensor | None) -> Tensor:
    """Return the masked logits as (B, D, C), padded with forbidden choices."""
    logits = masked(
        outputs_BA[:, : sum(sizes)], None if masks is None else masks.to(outputs_BA.device)
    )
    if len(set(sizes)) == 1:
        return logits.reshape(-1, len(sizes), sizes[0])
    parts = torch.split(logits, list(sizes), dim=1)
    padded = [F.pad(p, (0, max(sizes) - p.shape[1]), value=FORBIDDEN_LOGIT) for p in parts]
    return torch.stack(padded, dim=1)


def choose(
    outputs_BA: Tensor, sizes: tuple[int, ...], masks: Tensor | None, is_sampled: bool
) -> Tensor:
    """Choose discrete actions greedily or by sampling. Without `sizes`, they are not factored.

    >>> choose(torch.tensor([[0.0, 1, 3, 2, 1, 0.5]]), (2, 3), None, is_sampled=False).tolist()
    [[1.0, 0.0, 0.5]]
    """
    logits = split_logits(outputs_BA, sizes, masks) if sizes else outputs_BA
    if is_sampled:  # the Gumbel-max trick, with operators that ONNX has
        logits = logits - (-torch.rand_like(logits).clamp(1e-9, 1 - 1e-7).log()).log()
    if not sizes:
        return best_allowed(logits, masks)
    return torch.cat([logits.argmax(2).to(outputs_BA.dtype), outputs_BA[:, sum(sizes) :]], dim=1)
