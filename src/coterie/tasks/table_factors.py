"""Variational matrix factorisation for the columns of a table that hold IDs.

Each ID has a normal distribution of vectors, and the prior is fitted along with them. The data
therefore decides how strongly they are regularised, which would otherwise need a search.

Shape suffixes: B is the number of samples, C of columns, V of IDs, and E the width of a vector.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor, nn

INITIAL_STD = 0.1
KL_WEIGHT = 0.7  # The full divergence switches off useful factors before they are learned.


class Factors(nn.Module):
    """The bias and the factors of each ID. An unknown ID gets zeros, the mean of the prior."""

    def __init__(self, num_ids: int, width: int) -> None:
        super().__init__()
        self.mean = nn.Embedding(num_ids, width)
        self.log_std = nn.Embedding(num_ids, width)
        nn.init.zeros_(self.mean.weight)
        nn.init.zeros_(self.log_std.weight)

    def forward(self, ids_B1: Tensor) -> Tensor:
        rows_B = ids_B1[:, 0].clamp(min=0)
        vectors_BE: Tensor = self.mean(rows_B)
        if self.training:
            noise_BE = self.log_std(rows_B).exp() * torch.randn_like(vectors_BE)
            vectors_BE = vectors_BE + INITIAL_STD * noise_BE
        return vectors_BE * (ids_B1 >= 0)

    def divergence(self) -> Tensor:
        """Return the weighted KL divergence from the centred normal prior that fits best."""
        log_variance_VE = 2 * self.log_std.weight
        prior_E = ((self.mean.weight / INITIAL_STD).square() + log_variance_VE.exp()).mean(0)
        return KL_WEIGHT / 2 * (len(log_variance_VE) * prior_E.log().sum() - log_variance_VE.sum())


class Factorised(nn.Module):
    """Adds the biases of a row's IDs, and the dot products of their factors, to a network."""

    def __init__(self, network: nn.Module, spans: Sequence[slice], num_outputs: int) -> None:
        super().__init__()
        self.network = network
        self.spans = spans
        self.gains = nn.Parameter(torch.linspace(1, -1, num_outputs))

    def forward(self, features: Tensor) -> Tensor:
        vectors_CBE = torch.stack([features[:, span] for span in self.spans])
        total_BE = vectors_CBE.sum(0)
        products_BE = (total_BE.square() - vectors_CBE.square().sum(0)) / 2
        score_B1 = total_BE[:, :1] + products_BE[:, 1:].sum(1, keepdim=True)
        outputs: Tensor = self.network(features).reshape(-1, len(self.gains))
        return outputs + score_B1 * self.gains
