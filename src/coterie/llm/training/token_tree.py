"""Lets the examples of a row share their common beginnings, such as the prompt of a group.

The row lists a tree of tokens depth first. A token's position is its depth, so the positions alone
describe the tree: a token follows the nearest earlier one with a lower position.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

BAND_QUERIES = 256  # that attend in one call


class Band(NamedTuple):
    """Some consecutive tokens of a row (Q), and the tokens that any of them can see (K)."""

    queries: slice
    keys_K: Tensor
    is_seen_QK: Tensor


class TokenTree:
    """The attention pattern of a row, which all blocks share.

    >>> [band] = TokenTree(torch.tensor([0, 1, 1]), torch.device("cpu")).bands
    >>> band.is_seen_QK.int().tolist()
    [[1, 0, 0], [1, 1, 0], [1, 0, 1]]
    """

    def __init__(self, positions_T: Tensor, device: torch.device) -> None:
        self.positions_T = positions_T.to(device)
        self.bands = [
            Band(queries, keys_K.to(device), is_seen_QK.to(device))
            for queries, keys_K, is_seen_QK in _bands(positions_T.tolist())
        ]

    def mask(self, band: Band, own_mask: Tensor | None) -> Tensor:
        """Return a band's mask. The model's own one, such as a window, applies by position."""
        if own_mask is None:
            return band.is_seen_QK[None, None]
        rows_Q, columns_K = self.positions_T[band.queries], self.positions_T[band.keys_K]
        own = own_mask[..., rows_Q[:, None], columns_K]
        if own.dtype == torch.bool:
            return own & band.is_seen_QK
        return own.masked_fill(~band.is_seen_QK, -torch.inf)


def _bands(positions: Sequence[int]) -> Iterator[Band]:
    ends = [len(positions)] * len(positions)  # after each token's descendants
    path = list[int]()
    for index, position in enumerate(positions):
        for left in path[position:]:
            ends[left] = index
        path[position:] = [index]
    ends_T = torch.tensor(ends)
    for start in range(0, len(positions), BAND_QUERIES):
        stop = min(start + BAND_QUERIES, len(positions))
        queries_Q1, keys_K = torch.arange(start, stop)[:, None], (ends_T[:stop] > start).nonzero()
        keys_K = keys_K[:, 0]
        yield Band(
            slice(start, stop), keys_K, (keys_K <= queries_Q1) & (queries_Q1 < ends_T[keys_K])
        )


def shared_length(first: NDArray[np.integer], second: NDArray[np.integer]) -> int:
    """Return the number of leading tokens in which two sequences agree."""
    length = min(len(first), len(second))
    return int(np.append(first[:length] != second[:length], True).argmax())
