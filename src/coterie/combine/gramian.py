"""Computes the Gram matrix of the rows, on which the conflict rules are based.

Shape suffixes: N values of a row, M rows, B columns of a block, C chunks of
K columns.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

from coterie.combine.quadratic_programs import Array
from coterie.combine.rows import split_range

if TYPE_CHECKING:
    from torch import Tensor

CACHE_BYTES = 1 << 21  # of all rows together: fits a cache, and adds little memory
CHUNK_COLUMNS = 1 << 10  # columns whose products are summed in the precision of the rows
MIN_INDEPENDENCE = 0.01  # smallest squared length of a sum, relative to that of orthogonal rows
PRECISION_PROBE = 1 + 2**-12  # its square is above one, unless torch reduces the precision
MIN_MEAN_SQUARE = 1e-30  # below it float32 loses digits


def gramian(rows: Sequence[Tensor]) -> Array:
    """Return the inner products of all pairs of rows, of shape (M, M).

    Products of float32 rows are computed in float32, chunk by chunk, and summed in float64. Their
    error is about 1e-8 of the rows' lengths, and that of the length of any sum of independent rows
    about 1e-7. For almost dependent rows, such as opposed ones, a second pass uses float64.

    >>> import torch
    >>> gramian([torch.tensor([1.0, 0.0]), torch.tensor([4.0, 3.0])])
    array([[ 1.,  4.],
           [ 4., 25.]])
    """
    float32_like, float64_like = rows[0][:0].float(), rows[0][:0].double()
    if rows[0].dtype == float64_like.dtype or _is_precision_reduced():
        return _inner_products(rows, float64_like)
    gram_MM = _inner_products(rows, float32_like)
    return (
        gram_MM
        if _is_well_conditioned(gram_MM, rows[0].numel())
        else _inner_products(rows, float64_like)
    )


def _is_precision_reduced() -> bool:
    """Return whether torch is set to multiply float32 matrices at lower precision on the CPU.

    Some CPUs then compute exact products, which pass the precision probe, but round their sums.
    """
    backends = sys.modules["torch"].backends  # loaded by whoever made the rows
    return backends.mkldnn.matmul.fp32_precision in ("bf16", "tf32")


def _inner_products(rows: Sequence[Tensor], like: Tensor) -> Array:
    """Compute inner products in the dtype of `like`, and sum them in float64.

    The result is NaN if torch uses a lower precision, such as bfloat16 for float32 products.
    """
    num, size = len(rows), rows[0].numel()
    num_parts = max(1, -(-num * size * like.element_size() // CACHE_BYTES))
    width = -(-size // (num_parts * CHUNK_COLUMNS)) * CHUNK_COLUMNS  # of all blocks but the last
    buffer_MB = like.new_empty(num, width + CHUNK_COLUMNS)  # one for all blocks: new memory is slow
    buffer_MB[:, width:] = PRECISION_PROBE
    chunks_CMK = buffer_MB.view(num, width // CHUNK_COLUMNS + 1, CHUNK_COLUMNS).transpose(0, 1)
    sum_MM = np.zeros((num, num))
    for where in split_range(size, width):
        num_columns = where.stop - where.start
        if num_columns < width:
            buffer_MB[:, num_columns:width] = 0.0
        for buffer_row_B, row_N in zip(buffer_MB[:, :num_columns].unbind(), rows, strict=True):
            buffer_row_B.copy_(row_N[where])
        products_CMM = (chunks_CMK @ chunks_CMK.mT).detach().cpu().numpy()
        if products_CMM[-1, 0, 0] <= CHUNK_COLUMNS:
            return np.full_like(sum_MM, np.nan)
        sum_MM += products_CMM[:-1].sum(0, dtype=np.float64)
    return sum_MM


def _is_well_conditioned(gram_MM: Array, size: int) -> bool:
    """Return whether rounding errors are small relative to every row and every sum of rows."""
    gram = gram_MM.tolist()
    square_M = [gram[i][i] for i in range(len(gram))]
    if not all(MIN_MEAN_SQUARE * size < square < math.inf for square in square_M):
        return False
    length_M = [math.sqrt(square) for square in square_M]
    cosines = (
        sum(abs(product) / length for product, length in zip(row, length_M, strict=True))
        / own_length
        for row, own_length in zip(gram, length_M, strict=True)
    )
    if max(cosines) < 2 - MIN_INDEPENDENCE:  # Gershgorin's bound; each row adds 1 for itself
        return True
    try:
        np.linalg.cholesky(gram_MM - MIN_INDEPENDENCE * np.diag(square_M))
    except np.linalg.LinAlgError:
        return False
    return True
