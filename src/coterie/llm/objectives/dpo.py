"""Direct preference optimisation (Rafailov et al. 2023)."""

from __future__ import annotations

import torch.nn.functional as F
from torch import Tensor

from coterie.config.post_training import DpoSpec


def margins(
    logprobs_L: Tensor, reference_L: Tensor, signs_L: Tensor, starts_L: Tensor, settings: DpoSpec
) -> Tensor:
    """Return how much the implicit reward of each chosen response exceeds the rejected one's.

    Args:
        logprobs_L: The log-probabilities of the tokens under the model.
        reference_L: The same under the base model.
        signs_L: 1 for the tokens of a chosen response, and -1 for those of a rejected one.
        starts_L: True for the first token of each pair.
        settings: The job's section `task.dpo`.
    """
    pairs_L = starts_L.cumsum(0) - 1
    is_in_pair_PL = F.one_hot(pairs_L).T
    return settings.beta * (is_in_pair_PL * signs_L * (logprobs_L - reference_L)).sum(1)


def loss(
    logprobs_L: Tensor, reference_L: Tensor, signs_L: Tensor, starts_L: Tensor, settings: DpoSpec
) -> Tensor:
    """Return the logistic loss of the margins, summed over the pairs."""
    return -F.logsigmoid(margins(logprobs_L, reference_L, signs_L, starts_L, settings)).sum()
