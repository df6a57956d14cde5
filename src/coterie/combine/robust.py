"""Byzantine-robust aggregation rules, and a mean that is weighted by similarity.

Shape suffixes: N values of a row, M rows, B columns of a block.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import TYPE_CHECKING

from coterie.combine.rows import as_float64, column_blocks, drop_zero_weights, mean, pairwise
from coterie.errors import TrainingError

if TYPE_CHECKING:
    from torch import Tensor

ROUNDING = 1e-12  # relative; sums of weights this close are equal
TINY = 2.0**-126  # smallest normal float32: dividing by it keeps zero at zero


def median(rows: Sequence[Tensor], weight_M: Sequence[float]) -> Tensor:
    """Return the coordinate-wise weighted median.

    Half of the weight is at or below it and half at or above. If two values separate the weight
    into equal halves, it is their midpoint, so that equal weights give the plain median. Rows of
    less than half the weight move it only within the range of the others (Yin et al. 2018,
    Byzantine-robust Distributed Learning).

    >>> import torch
    >>> rows = [torch.tensor([1.0, 1.0]), torch.tensor([2.0, 5.0]), torch.tensor([9e9, 3.0])]
    >>> median(rows, [1, 1, 1]), median(rows, [2, 1, 1])
    (tensor([2., 3.]), tensor([1.5000, 2.0000]))
    """
    rows, weight_M = drop_zero_weights(rows, weight_M)
    half = math.fsum(weight_M) / 2
    weights = as_float64(rows[0], weight_M)
    median_N = rows[0].new_empty(rows[0].shape)
    for where, block_MB in column_blocks(rows):
        value_MB, order_MB = block_MB.sort(0)
        cumulative_MB = weights[order_MB].cumsum(0)
        lower_B = (cumulative_MB < half * (1 - ROUNDING)).sum(0)
        upper_B = (cumulative_MB <= half * (1 + ROUNDING)).sum(0)
        middle_B = value_MB.gather(0, lower_B[None])[0] / 2
        median_N[where] = middle_B.add_(value_MB.gather(0, upper_B[None])[0] / 2)
    return median_N


def trimmed_mean(rows: Sequence[Tensor], weight_M: Sequence[float], trim: int) -> Tensor:
    """Return the coordinate-wise weighted mean without the `trim` smallest and largest values.

    Yin et al. 2018, Byzantine-robust Distributed Learning. With up to `trim` arbitrary rows it
    stays within the range of the others. Needs more than 2·trim rows.

    >>> import torch
    >>> rows = [torch.tensor([value]) for value in (1.0, 2.0, 4.0, -9e9)]
    >>> trimmed_mean(rows, [1, 1, 1, 1], trim=1)
    tensor([1.5000])
    """
    rows, weight_M = drop_zero_weights(rows, weight_M)
    _check_num_rows(f"a mean with trim={trim}", trim, 2 * trim + 1, len(rows))
    if trim == 0:
        return mean(rows, weight_M)
    weights = as_float64(rows[0], weight_M)
    mean_N = rows[0].new_empty(rows[0].shape)
    kept = slice(trim, len(rows) - trim)
    for where, block_MB in column_blocks(rows):
        value_MB, order_MB = block_MB.sort(dim=0, stable=True)
        weight_MB = weights[order_MB[kept]]
        share_MB = weight_MB / weight_MB.cumsum(0)[-1]
        sum_B = share_MB.new_zeros(share_MB.shape[1])
        for value_B, share_B in zip(value_MB[kept], share_MB, strict=True):
            sum_B.addcmul_(value_B, share_B)  # row by row: the result does not depend on the block
        mean_N[where] = sum_B
    return mean_N


def krum(rows: Sequence[Tensor], weight_M: Sequence[float], faulty: int) -> Tensor:
    """Apply Krum: return a copy of the row that is closest to its n − faulty − 2 nearest
    neighbours.

    Blanchard et al. 2017, Machine Learning with Adversaries. Weights only select the rows; of
    equally good ones the first is returned. Needs at least 2·faulty + 3 rows.

    >>> import torch
    >>> rows = [torch.tensor([value]) for value in (1.0, 2.0, 4.0, 2.5, -9e9)]
    >>> krum(rows, [1, 1, 1, 1, 1], faulty=1)
    tensor([2.])
    """
    rows, _ = drop_zero_weights(rows, weight_M)
    return rows[_krum_order(rows, faulty)[0]].clone()


def multi_krum(
    rows: Sequence[Tensor], weight_M: Sequence[float], faulty: int, keep: int | None = None
) -> Tensor:
    """Apply Multi-Krum: average the `keep` rows with the best Krum score, by default n − faulty.

    Blanchard et al. 2017, Machine Learning with Adversaries. Needs at least 2·faulty + 3 rows,
    and `keep` of them.

    >>> import torch
    >>> rows = [torch.tensor([value]) for value in (1.0, 2.0, 4.0, 3.0, -9e9)]
    >>> multi_krum(rows, [1, 1, 1, 1, 1], faulty=1)
    tensor([2.5000])
    """
    rows, weight_M = drop_zero_weights(rows, weight_M)
    best = _krum_order(rows, faulty)
    keep = len(rows) - faulty if keep is None else keep
    if not 1 <= keep <= len(rows):
        raise TrainingError(
            f"Multi-Krum can keep 1 to {len(rows)} rows, but keep={keep}. Keep fewer, or add "
            "agents."
        )
    kept = sorted(best[:keep])  # the caller's order, so that keeping all is the mean to the bit
    return mean([rows[i] for i in kept], [weight_M[i] for i in kept])


def centred_clip(
    rows: Sequence[Tensor],
    weight_M: Sequence[float],
    radius: float | None = None,
    num_steps: int = 3,
) -> Tensor:
    """Apply centred clipping: repeatedly move a centre by the rows' mean offset, clipped to
    `radius`.

    Karimireddy et al. 2021, Learning from History for Byzantine Robust Optimization. The paper
    starts from the result of the previous round; this rule has no memory and starts at the weighted
    median of each value. The default radius is the weighted median of the rows' distances from
    there. One row of share p moves the centre by at most num_steps·p·radius.

    >>> import torch
    >>> rows = [torch.tensor([value]) for value in (1.0, 2.0, 3.0, 4.0, 9e9)]
    >>> centred_clip(rows, [1, 1, 1, 1, 1], radius=1.0, num_steps=1)
    tensor([3.])
    """
    if num_steps < 1 or (radius is not None and not radius > 0):
        raise TrainingError(
            "Centred clipping needs at least one step and a positive radius, but got "
            f"num_steps={num_steps} and radius={radius}. The defaults are 3 steps and the median "
            "distance."
        )
    rows, weight_M = drop_zero_weights(rows, weight_M)
    total = math.fsum(weight_M)
    centre_N = median(rows, weight_M)
    distance_M = _distances(rows, centre_N)
    if radius is None:
        radius = float(
            median([centre_N.new_tensor([distance]) for distance in distance_M], weight_M)
        )
    for step in range(num_steps):
        distance_M = _distances(rows, centre_N) if step else distance_M
        correction_N = centre_N.new_zeros(centre_N.shape)
        for row_N, weight, distance in zip(rows, weight_M, distance_M, strict=True):
            clip_factor = min(1.0, radius / max(distance, TINY))
            correction_N.add_(row_N - centre_N, alpha=weight / total * clip_factor)
        centre_N = correction_N.add_(centre_N)
    return centre_N


def fltrust(rows: Sequence[Tensor], weight_M: Sequence[float], trusted_N: Tensor) -> Tensor:
    """Apply FLTrust: average the rows' directions by their cosine with a trusted row, at its norm.

    Cao et al. 2021, FLTrust. Weights only select the rows. Those that point away from the trusted
    row count for nothing; if all do, it is the result. It needs no honest majority. The paper
    scales only the rows; where their data differ they mostly cancel, and learning is slow.

    >>> import torch
    >>> rows = [torch.tensor([30.0, 40.0]), torch.tensor([-9e9, 0.0]), torch.tensor([-9e9, 1.0])]
    >>> fltrust(rows, [1, 1, 1], trusted_N=torch.tensor([5.0, 0.0]))
    tensor([3., 4.])
    >>> fltrust([rows[0], torch.tensor([3.0, -4.0])], [1, 1], torch.tensor([5.0, 0.0]))[0]
    tensor(5.)
    """
    rows, _ = drop_zero_weights(rows, weight_M)
    reference_N = trusted_N.double()
    sum_N = reference_N.new_zeros(reference_N.shape)
    for row_N in rows:
        unit_N = row_N.double() / row_N.double().square().sum().sqrt().clamp(min=TINY)
        trust = max(0.0, float(unit_N @ reference_N))
        sum_N.add_(unit_N, alpha=trust)
    if not (length := float(sum_N.square().sum().sqrt())):
        return trusted_N.clone()
    return (sum_N * (reference_N.square().sum().sqrt() / length)).to(trusted_N.dtype)


def kin(rows: Sequence[Tensor], weight_M: Sequence[float]) -> Tensor:
    """Return a mean in which each row's weight is multiplied by its similarity to the other rows.

    The similarity is the mean cosine with the other rows, clamped at zero. If no row is similar to
    another, the result is the weighted mean. This is no defence against attacks, because colluding
    rows are similar.

    >>> import torch
    >>> rows = [torch.tensor([1.0, 0.0]), torch.tensor([3.0, 0.0]), torch.tensor([-9.0, 0.0])]
    >>> kin(rows, [1, 1, 1]), kin([*rows[:2], torch.tensor([0.0, 8.0])], [1, 1, 1])
    (tensor([-1.6667,  0.0000]), tensor([2., 0.]))
    """
    rows, weight_M = drop_zero_weights(rows, weight_M)
    product_MM: list[list[float]] = pairwise(rows, lambda many, one: (many * one).sum(1)).tolist()
    length_M = [math.sqrt(product_MM[i][i]) for i in range(len(rows))]
    agreement_weight_M = [
        weight * max(0.0, _agreement(i, product_MM[i], length_M))
        for i, weight in enumerate(weight_M)
    ]
    return mean(rows, agreement_weight_M if any(agreement_weight_M) else weight_M)


def _agreement(own_index: int, product_M: Sequence[float], length_M: Sequence[float]) -> float:
    """Return a row's mean cosine similarity with the others, from its inner products."""
    cosines = [
        product / (length_M[own_index] * length) if length_M[own_index] and length else 0.0
        for i, (product, length) in enumerate(zip(product_M, length_M, strict=True))
        if i != own_index
    ]
    return math.fsum(cosines) / len(cosines) if cosines else 0.0


def _krum_order(rows: Sequence[Tensor], faulty: int) -> list[int]:
    """Sort the row indices by their summed squared distances to their nearest neighbours."""
    _check_num_rows(f"Krum with faulty={faulty}", faulty, 2 * faulty + 3, len(rows))
    square_MM = pairwise(rows, lambda many, one: (many - one).square().sum(1)).tolist()
    score_M = []
    for i, square_M in enumerate(square_MM):
        others = sorted(square for j, square in enumerate(square_M) if j != i)
        score_M.append(math.fsum(others[: len(rows) - faulty - 2]))
    return sorted(range(len(rows)), key=score_M.__getitem__)


def _distances(rows: Sequence[Tensor], centre_N: Tensor) -> list[float]:
    """Return the L2 distance of each row from a centre."""
    square_M = as_float64(centre_N, [0.0] * len(rows))
    for where, block_MB in column_blocks(rows):
        square_M += (block_MB.double() - centre_N[where]).square().sum(1)
    distance_M: list[float] = square_M.sqrt().tolist()
    return distance_M


def _check_num_rows(rule: str, num_faulty: int, min_rows: int, num_rows: int) -> None:
    if num_faulty < 0:
        raise TrainingError(
            f"Cannot compute {rule}, because the number is negative. Use 0 or more."
        )
    if num_rows < min_rows:
        raise TrainingError(
            f"At least {min_rows} rows are needed for {rule}, but there are {num_rows}. Add "
            "agents, or tolerate fewer faulty ones."
        )
