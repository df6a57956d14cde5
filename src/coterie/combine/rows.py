"""Weighted means and sums of rows, in blocks of columns that fit a cache, and their validation.

Shape suffixes: N values of a row, M rows, B columns of a block.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

from coterie.errors import TrainingError

if TYPE_CHECKING:
    from torch import Tensor

BLOCK_COLUMNS = 1 << 15  # of several rows: fits a cache, and adds little memory
SUM_BLOCK_COLUMNS = 1 << 17  # of a sum and one row: fits a cache


def mean(rows: Sequence[Tensor], weight_M: Sequence[float]) -> Tensor:
    """Return the weighted mean of M rows of shape (N,) as a new tensor.

    >>> import torch
    >>> mean([torch.tensor([1.0, 0.0]), torch.tensor([4.0, 3.0])], [2, 1])
    tensor([2., 1.])
    """
    rows, weight_M = drop_zero_weights(rows, weight_M)
    total = math.fsum(weight_M)
    # A share of at most one cannot overflow; weight × row could.
    return weighted_sum(rows, [weight / total for weight in weight_M])


def weighted_sum(rows: Sequence[Tensor], share_M: Sequence[float]) -> Tensor:
    """Return a linear combination of the rows as a new tensor. Coefficients may be negative.

    >>> import torch
    >>> weighted_sum([torch.tensor([1.0, 0.0]), torch.tensor([4.0, 3.0])], [2.0, -0.5])
    tensor([ 0.0000, -1.5000])
    """
    sum_N = rows[0] * share_M[0]
    size = rows[0].numel()
    for where in split_range(size, SUM_BLOCK_COLUMNS if sum_N.is_cpu else size):
        sum_B = sum_N[where]
        for row_N, share in zip(rows[1:], share_M[1:], strict=True):
            sum_B.add_(row_N[where], alpha=share)
    return sum_N


def column_blocks(rows: Sequence[Tensor]) -> Iterator[tuple[slice, Tensor]]:
    """Yield blocks of columns as pairs of a slice and a matrix of shape (M, B).

    >>> import torch
    >>> [block.shape for _, block in column_blocks([torch.zeros(40_000)] * 2)]
    [torch.Size([2, 32768]), torch.Size([2, 7232])]
    """
    for where in split_range(rows[0].numel(), BLOCK_COLUMNS):
        block_MB = rows[0].new_empty((len(rows), where.stop - where.start))
        for i, row_N in enumerate(rows):
            block_MB[i] = row_N[where]
        yield where, block_MB


def pairwise(rows: Sequence[Tensor], measure: Callable[[Tensor, Tensor], Tensor]) -> Tensor:
    """Compute a symmetric measure that adds up over columns for all pairs of rows, in float64.

    >>> import torch
    >>> pairwise([torch.tensor([1.0]), torch.tensor([4.0])], lambda many, one: (many - one).sum(1))
    tensor([[0., 3.],
            [3., 0.]], dtype=torch.float64)
    """
    upper_MM = as_float64(rows[0], [0.0] * len(rows) ** 2).view(len(rows), len(rows))
    for _, block_MB in column_blocks(rows):
        double_MB = block_MB.double()  # float32 squares overflow above 1e19
        for i, row_B in enumerate(double_MB):
            upper_MM[i, i:] += measure(double_MB[i:], row_B)
    return upper_MM + upper_MM.triu(1).T


def as_float64(like: Tensor, values: Sequence[float]) -> Tensor:
    """Return the values as a float64 tensor on the device of `like`.

    >>> import torch
    >>> as_float64(torch.zeros(1), [1.0, 2.0])
    tensor([1., 2.], dtype=torch.float64)
    """
    return like.new_tensor(values, dtype=like[:0].double().dtype)


def drop_zero_weights(
    rows: Sequence[Tensor], weight_M: Sequence[float]
) -> tuple[Sequence[Tensor], Sequence[float]]:
    """Validate rows and weights, drop the rows of weight zero, and scale the largest weight to 1.

    >>> import torch
    >>> drop_zero_weights([torch.zeros(1), torch.ones(1), torch.ones(1)], [0, 4, 2])
    ([tensor([1.]), tensor([1.])], [1.0, 0.5])
    """
    _check(rows, weight_M)
    largest = max(weight_M)  # the plain sum could overflow
    counted = [i for i, weight in enumerate(weight_M) if weight > 0]
    return [rows[i] for i in counted], [weight_M[i] / largest for i in counted]


def split_range(size: int, width: int) -> list[slice]:
    """Split `range(size)` into consecutive slices of at most `width`.

    >>> split_range(5, 2)
    [slice(0, 2, None), slice(2, 4, None), slice(4, 5, None)]
    """
    return [slice(start, min(start + width, size)) for start in range(0, size, max(1, width))]


def _check(rows: Sequence[Tensor], weight_M: Sequence[float]) -> None:
    if not rows:
        raise TrainingError("There are no rows to aggregate. Pass at least one.")
    if len(rows) != len(weight_M):
        raise TrainingError(
            f"There are {len(rows)} rows but {len(weight_M)} weights. Pass one weight for each row."
        )
    sizes = {tuple(row.shape) for row in rows}
    if len(sizes) > 1:
        raise TrainingError(
            f"The rows have different shapes: {sorted(sizes)}. All agents must train the same "
            "model."
        )
    for weight in weight_M:
        if not 0 <= weight < math.inf:
            raise TrainingError(
                f"Weights must be finite and at least 0, but one is {weight}. Leave out its row."
            )
    if not any(weight_M):
        raise TrainingError("All weights are zero. At least one row needs a positive weight.")
