"""Rules that reconcile conflicting gradients, such as those of several tasks.

Each result is a weighted sum of the rows, whose coefficients depend only on their Gram matrix. A
rule reads the rows twice, or three times if they are almost linearly dependent. Results have the
scale of a mean, so a learning rate that was tuned for the mean still fits. Multiply by M to get the
scale of summed losses. The rules are deterministic. Equal rows give that row, and orthogonal rows
of equal length and weight give their mean. CAGrad lengthens both results by the fraction `c`.

Shape suffixes: N values of a row, M rows, B columns of a block, C chunks of K columns.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np

from coterie.combine.quadratic_programs import (
    Array,
    find_root,
    min_norm_shares,
    nash_bargaining,
    solve_linear,
    solve_nonnegative_qp,
)
from coterie.combine.rows import drop_zero_weights, split_range, weighted_sum
from coterie.errors import TrainingError

if TYPE_CHECKING:
    from torch import Tensor

RIDGE = 1e-12  # relative; without it exactly opposed rows have no solution
RANK_TOLERANCE = 1e-12  # relative; smaller eigenvalues are rounding errors
CACHE_BYTES = 1 << 21  # of all rows together: fits a cache, and adds little memory
CHUNK_COLUMNS = 1 << 10  # columns whose products are summed in the precision of the rows
MIN_INDEPENDENCE = 0.01  # smallest squared length of a sum, relative to that of orthogonal rows
PRECISION_PROBE = 1 + 2**-12  # its square is above one, unless torch reduces the precision
MIN_MEAN_SQUARE = 1e-30  # below it float32 loses digits


def pcgrad(rows: Sequence[Tensor], weight_M: Sequence[float]) -> Tensor:
    """Apply PCGrad: project away the conflicts of each row with the others, then take the mean.

    Yu et al. 2020, Gradient Surgery for Multi-Task Learning. The paper projects in random order;
    here the most opposed row comes first, which is one of those orders and deterministic. Without
    conflicts it is the mean.

    >>> import torch
    >>> pcgrad([torch.tensor([1.0, 0.0]), torch.tensor([-1.0, 1.0])], [1, 1])
    tensor([0.2500, 0.7500])
    """
    rows, gram_MM, fraction_M = _prepare_rows(rows, weight_M)
    gram = gram_MM.tolist()  # so small that plain numbers are faster than arrays
    length_M = [math.sqrt(gram[i][i]) for i in range(len(rows))]
    share_M = fraction_M.tolist()
    for i, fraction in enumerate(fraction_M.tolist()):
        inner_product_M = gram[i]
        remaining = [j for j, length in enumerate(length_M) if j != i and length > 0]
        while remaining:
            lowest_projection, worst = min((inner_product_M[j] / length_M[j], j) for j in remaining)
            if lowest_projection >= 0:
                break
            coefficient = inner_product_M[worst] / gram[worst][worst]
            share_M[worst] -= fraction * coefficient
            inner_product_M = [
                a - coefficient * b for a, b in zip(inner_product_M, gram[worst], strict=True)
            ]
            remaining.remove(worst)
    return weighted_sum(rows, share_M)


def upgrad(rows: Sequence[Tensor], weight_M: Sequence[float]) -> Tensor:
    """Apply UPGrad: project each row onto the dual cone of all rows, then take the mean.

    Quinton and Rey 2024, Jacobian Descent for Multi-Objective Optimization. The result opposes no
    row; without conflicts it is the mean.

    >>> import torch
    >>> upgrad([torch.tensor([1.0, 0.0]), torch.tensor([-1.0, 1.0])], [1, 1])
    tensor([0.2500, 0.7500])
    """
    rows, gram_MM, fraction_M = _prepare_rows(rows, weight_M)
    cosine_MM, unit_M = _cosines(gram_MM)
    # The problem is solved for rows of length one, and its solution scaled to their lengths.
    added_M = (
        (fraction_M * np.sqrt(gram_MM.diagonal()))
        @ solve_nonnegative_qp(cosine_MM, cosine_MM)
        * unit_M
    )
    return weighted_sum(rows, (fraction_M + added_M).tolist())


def mgda(rows: Sequence[Tensor], weight_M: Sequence[float]) -> Tensor:
    """Apply MGDA: return the shortest vector in the convex hull of the rows.

    Désidéri 2012, Multiple-Gradient Descent Algorithm. Its product with every row is at least its
    own square. It is zero if some weighted mean is, for example if a row is zero. Weights only
    select the rows.

    >>> import torch
    >>> mgda([torch.tensor([1.0, 0.0]), torch.tensor([0.0, 3.0])], [1, 1])
    tensor([0.9000, 0.3000])
    """
    rows, _ = drop_zero_weights(rows, weight_M)
    return weighted_sum(rows, min_norm_shares(gramian(rows)).tolist())


def cagrad(rows: Sequence[Tensor], weight_M: Sequence[float], c: float = 0.5) -> Tensor:
    """Apply CAGrad: maximise the worst task's improvement within `c` times the mean's norm of it.

    Liu et al. 2021, Conflict-Averse Gradient Descent for Multi-task Learning. With c = 0 it is the
    mean; from c = 1 on it opposes no row. The paper minimises bᵀw + r·‖Σ wᵢgᵢ‖ over shares w. For a
    fixed length τ of Σ wᵢgᵢ that is MGDA's problem for rows moved by τ/r of the mean, so here τ is
    found as a root.

    >>> import torch
    >>> cagrad([torch.tensor([1.0, 0.0]), torch.tensor([-1.0, 1.0])], [1, 1], c=0.5)
    tensor([0.2500, 0.5000])
    """
    if not 0 <= c < np.inf:
        raise TrainingError(
            f"CAGrad's `c` must be finite and at least 0, but is {c}. A usual value is c=0.5."
        )
    rows, gram_MM, fraction_M = _prepare_rows(rows, weight_M)
    radius = c * _length_of_sum(fraction_M, gram_MM)
    if radius == 0:
        return weighted_sum(rows, fraction_M.tolist())

    def shares_for(length: float) -> Array:
        shifted_MM = np.eye(len(rows)) + length / radius * np.outer(np.ones(len(rows)), fraction_M)
        return min_norm_shares(shifted_MM @ gram_MM @ shifted_MM.T)

    def excess_length(length: float) -> float:
        return _length_of_sum(shares_for(length), gram_MM) - length

    longest = math.sqrt(float(gram_MM.diagonal().max())) * (1 + 1e-9)
    shortest = 1e-7 * longest  # below it the length of a sum is a rounding error
    length = (
        find_root(excess_length, shortest, longest) if excess_length(shortest) > 0 else shortest
    )
    return weighted_sum(rows, (fraction_M + radius / length * shares_for(length)).tolist())


def nash_mtl(rows: Sequence[Tensor], weight_M: Sequence[float]) -> Tensor:
    """Apply Nash-MTL: return the Nash bargaining solution among the tasks' gradients.

    Navon et al. 2022, Multi-Task Learning as a Bargaining Game: shares α with Gα = 1/α, or p/α
    for unequal weights. The lengths of rows do not change the direction. The paper fixes the
    length of the step; here α is scaled to add up to one. Rows of zeros are ignored.

    >>> import torch
    >>> nash_mtl([torch.tensor([1.0, 0.0]), torch.tensor([0.0, 3.0])], [1, 1])
    tensor([0.7500, 0.7500])
    """
    rows, gram_MM, fraction_M = _prepare_rows(rows, weight_M)
    nonzero = np.flatnonzero(gram_MM.diagonal())
    share_M = np.zeros(len(rows))
    if len(nonzero):
        cosine_MM, unit_M = _cosines(gram_MM[np.ix_(nonzero, nonzero)])
        fraction_M = fraction_M[nonzero] * len(nonzero) / fraction_M[nonzero].sum()
        share_M[nonzero] = unit_M * nash_bargaining(
            cosine_MM + RIDGE * np.eye(len(nonzero)), fraction_M
        )
        share_M *= 1 / share_M.sum()
    return weighted_sum(rows, share_M.tolist())


def aligned_mtl(rows: Sequence[Tensor], weight_M: Sequence[float]) -> Tensor:
    """Apply Aligned-MTL: orthogonalise the rows at their smallest singular value, and average them.

    Senushkin et al. 2023, Independent Component Alignment for Multi-Task Learning. Nearly
    parallel rows give a short result, because their smallest singular value is small.

    >>> import torch
    >>> aligned_mtl([torch.tensor([1.0, 0.0]), torch.tensor([0.0, 3.0])], [1, 1])
    tensor([0.5000, 0.5000])
    """
    rows, gram_MM, fraction_M = _prepare_rows(rows, weight_M)
    value_M, vector_MM = np.linalg.eigh(gram_MM)  # from the smallest on
    first_kept = int(np.searchsorted(value_M, RANK_TOLERANCE * value_M[-1], side="right"))
    if first_kept < len(rows):
        value_M = value_M[first_kept:]
        vector_MM = vector_MM[:, first_kept:]
        fraction_M = vector_MM @ (np.sqrt(value_M[0] / value_M) * (fraction_M @ vector_MM))
    return weighted_sum(rows, fraction_M.tolist())


def imtl_g(rows: Sequence[Tensor], weight_M: Sequence[float]) -> Tensor:
    """Apply IMTL-G: return the affine combination of the rows that projects equally on each.

    Liu et al. 2021, Towards Impartial Multi-task Learning. Shares may be negative. Zero if no other
    vector has equal projections, as between opposed rows. Weights only select the rows.

    >>> import torch
    >>> imtl_g([torch.tensor([1.0, 0.0]), torch.tensor([0.0, 3.0])], [1, 1])
    tensor([0.7500, 0.7500])
    """
    rows, _ = drop_zero_weights(rows, weight_M)
    cosine_MM, unit_M = _cosines(gramian(rows))
    sign_M = np.sign(unit_M)
    share_M = solve_linear(cosine_MM, sign_M)
    residual_M = cosine_MM @ share_M - sign_M
    if residual_M @ residual_M > 1e-12:
        return weighted_sum(rows, [0.0] * len(rows))
    share_M = share_M * unit_M
    total = float(share_M.sum())  # if it is negative, the paper's scale would ascend
    return weighted_sum(
        rows, (share_M / (total if total > 0 else np.abs(share_M).sum() or 1)).tolist()
    )


def _prepare_rows(
    rows: Sequence[Tensor], weight_M: Sequence[float]
) -> tuple[Sequence[Tensor], Array, Array]:
    """Return the rows of positive weight, their Gram matrix and their normalised weights."""
    rows, weights = drop_zero_weights(rows, weight_M)
    fraction_M = np.array(weights)
    return rows, gramian(rows), fraction_M / fraction_M.sum()


def _length_of_sum(share_M: Array, gram_MM: Array) -> float:
    """Return the norm of a weighted sum of the rows."""
    return math.sqrt(max(0.0, float(share_M @ gram_MM @ share_M)))


def _cosines(gram_MM: Array) -> tuple[Array, Array]:
    """Return the pairwise cosines and the inverse norms of the rows. Zero rows give zeros."""
    length_M = np.sqrt(gram_MM.diagonal())
    unit_M = np.divide(1.0, length_M, out=np.zeros_like(length_M), where=length_M > 0)
    return gram_MM * np.outer(unit_M, unit_M), unit_M


if TYPE_CHECKING:
    from torch import Tensor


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
    float32_like = rows[0][:0].float()
    float64_like = rows[0][:0].double()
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
    num = len(rows)
    size = rows[0].numel()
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
