"""PowerSGD, which averages matrices in a low-rank approximation.

A parameter is viewed as a matrix M with n rows (its first dimension) and m columns, and is
approximated as P Qᵀ with P of shape (n, r) and Q of shape (m, r). N is the size of the update.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, cast

from coterie.errors import StrategyError
from coterie.sync.codecs.base import (
    VALUE_PASS_NS,
    Sketch,
    all_finite,
    concatenate,
    raise_unless_finite,
)
from coterie.sync.collective_ops import AllReduce, Collective
from coterie.sync.transforms import TINY, Memory, is_count
from coterie.types import BYTES_PER_VALUE

if TYPE_CHECKING:
    from torch import Tensor

    from coterie.types import Layout, StepContext

# By bytes of a value: a smaller share of a column is rounding error.
DEPENDENCE_TOLERANCE = {4: 1e-5, 8: 1e-13}


@dataclass(frozen=True, repr=False)
class PowerSGD(Sketch):
    """Average each matrix in low rank with one step of power iteration (Vogels et al. 2019).

    Each round takes two all-reduces for any number of agents: one of P = M Q, and one of Q = Mᵀ P
    after P is orthonormalised. Vectors and small matrices are sent uncompressed with the first. The
    next round starts from the orthonormalised Q. Wrap it in `ErrorFeedback`.

    Args:
        rank: The rank of the approximation.

    Raises:
        StrategyError: If `rank` is not a positive integer.

    >>> from coterie.types import Layout
    >>> layout = Layout(("weight", "bias"), ((100, 50), (100,)))
    >>> PowerSGD(2).num_bytes(layout), 4 * layout.size
    (1600, 20400)
    """

    rank: int = 2
    num_sums: ClassVar[int] = 3  # the weights, every P, every Q

    def __post_init__(self) -> None:
        if not is_count(self.rank):
            raise StrategyError(
                f"The rank in {self} must be a positive integer, as in PowerSGD(2)."
            )

    def init(self, layout: Layout, like: Tensor) -> Memory:
        """Create a Q for each compressed matrix, which is the same on all agents."""
        factored, _ = _select_matrices(layout, self.rank)
        return tuple(
            _orthonormalize(_deterministic_noise(like, num_columns, self.rank))
            for _, (_, num_columns) in factored
        )

    def synchronize(
        self, own_N: Tensor, share: float, memory: Memory, layout: Layout, ctx: StepContext
    ) -> Collective[tuple[Tensor, Memory]]:
        """All-reduce every P and then every Q, and return the mean projected on the span of P.

        Raises:
            TrainingError: If the update or a sum is not finite.
        """
        raise_unless_finite(all_finite(own_N), self)
        factored, uncompressed = _select_matrices(layout, self.rank)
        weighted_N = own_N * share
        matrices = [weighted_N[where].view(shape) for where, shape in factored]
        previous_q = cast("tuple[Tensor, ...]", memory)
        p_parts = [matrix @ q for matrix, q in zip(matrices, previous_q, strict=True)]
        first_sum = yield AllReduce(
            concatenate([*p_parts, *(weighted_N[where] for where in uncompressed)], own_N)
        )
        raise_unless_finite(all_finite(first_sum), self)
        p_shapes = [(rows, self.rank) for _, (rows, _) in factored]
        *p_sums, rest = _split_matrices(first_sum, p_shapes)
        agreed_N = own_N.new_empty(own_N.shape)
        all_p = [_orthonormalize(p) for p in p_sums]
        for where in uncompressed:
            agreed_N[where], rest = rest.tensor_split([where.stop - where.start])
        if not factored:
            return agreed_N, memory
        q_parts = [matrix.mT @ p for matrix, p in zip(matrices, all_p, strict=True)]
        second_sum = yield AllReduce(concatenate(q_parts, own_N))
        raise_unless_finite(all_finite(second_sum), self)
        *q_sums, _ = _split_matrices(
            second_sum, [(columns, self.rank) for _, (_, columns) in factored]
        )
        for (where, _), p, q in zip(factored, all_p, q_sums, strict=True):
            agreed_N[where] = (p @ q.mT).flatten()
        return agreed_N, tuple(_orthonormalize(q) for q in q_sums)

    def num_bytes(self, layout: Layout) -> int:
        factored, uncompressed = _select_matrices(layout, self.rank)
        num_factor_values = sum(self.rank * (rows + columns) for _, (rows, columns) in factored)
        num_other_values: int = sum(where.stop - where.start for where in uncompressed)
        return BYTES_PER_VALUE * (num_factor_values + num_other_values)

    def codec_time_ns(self) -> tuple[float, float]:
        """Estimate the time of two matrix products to encode and one to decode."""
        return 4 * self.rank * VALUE_PASS_NS / 2, self.rank * VALUE_PASS_NS

    def efficiency(self) -> float:
        """Estimate the progress per sample as 1 − 1.4 / (1 + rank).

        Rank 2 kept SGD's accuracy in long runs (Vogels et al. 2019). In runs of 150 to 300 steps
        rank 2 kept 0.52 of the progress and rank 4 0.63.
        """
        return 1 - 1.4 / (1 + self.rank)


FactoredMatrices = list[tuple[slice, tuple[int, int]]]


def _select_matrices(layout: Layout, rank: int) -> tuple[FactoredMatrices, list[slice]]:
    """Return the slices and shapes of the matrices to compress, and the slices of the rest."""
    factored: FactoredMatrices = []
    uncompressed: list[slice] = []
    for (_, where), shape in zip(layout.slices(), layout.shapes, strict=True):
        rows = shape[0] if shape else 1
        columns = math.prod(shape[1:])
        if rank * (rows + columns) < rows * columns:  # hence rank < rows, columns
            factored.append((where, (rows, columns)))
        else:
            uncompressed.append(where)
    return factored, uncompressed


def _split_matrices(vector: Tensor, shapes: list[tuple[int, int]]) -> list[Tensor]:
    """Return views of the vector as matrices of these shapes, followed by the remaining values."""
    parts: list[Tensor] = []
    start = 0
    for shape in shapes:
        stop = start + math.prod(shape)
        parts.append(vector[start:stop].view(shape))
        start = stop
    return [*parts, vector[start:]]


def _orthonormalize(matrix_nr: Tensor) -> Tensor:
    """Return a new (n, r) matrix with orthonormal columns that span those of the input.

    Gram–Schmidt, twice, since once is not enough in floating point (Giraud et al. 2005). Columns
    that are zero or depend on earlier ones are replaced by noise, as they would stay zero forever.
    """
    basis_nr = matrix_nr.new_empty(matrix_nr.shape)
    noise_nr = _deterministic_noise(matrix_nr, *matrix_nr.shape)
    for i in range(matrix_nr.shape[1]):
        earlier_ni = basis_nr[:, :i]
        column_n = _remove_projection(_normalize(matrix_nr[:, i]), earlier_ni)
        is_dependent = column_n.norm() < DEPENDENCE_TOLERANCE[max(4, column_n.element_size())]
        column_n = _remove_projection(
            _normalize(noise_nr[:, i].where(is_dependent, column_n)), earlier_ni
        )
        basis_nr[:, i] = _normalize(_remove_projection(_normalize(column_n), earlier_ni))
    return basis_nr


def _remove_projection(column_n: Tensor, basis_ni: Tensor) -> Tensor:
    """Return a column without its projection on the span of an orthonormal basis."""
    return column_n - basis_ni @ (basis_ni.mT @ column_n)


def _normalize(column_n: Tensor) -> Tensor:
    """Scale a column to length one. A column of zeros stays zero."""
    # Squares of large and of small values leave float32, so the norm is taken of scaled ones.
    column_n = column_n / column_n.abs().amax().clamp_min(TINY)
    length: Tensor = column_n.norm().clamp_min(TINY)
    return column_n / length


def _deterministic_noise(like: Tensor, rows: int, columns: int) -> Tensor:
    """Return a pseudo-random matrix with values in [−1, 1) that is identical on all machines.

    The values are a hash of the index, so no shared generator or seed is needed.
    """
    hash_ = like[:0].flatten().long().new_ones(rows * columns).cumsum(0)
    for _ in range(3):
        hash_ = ((hash_ ^ (hash_ >> 15)) * 0x2C1B3C6D + 0x297A2D39) & 0x7FFFFFFF
    return ((hash_ >> 7).to(like) / 2**23 - 1).view(rows, columns)
