"""Small quadratic problems: the conditions that their answers meet.

Legend of shape suffixes: M rows.
"""

from __future__ import annotations

import numpy as np
import pytest

from coterie.combine import quadratic_programs
from coterie.combine.quadratic_programs import (
    find_root,
    min_norm_shares,
    nash_bargaining,
    solve_linear,
    solve_nonnegative_qp,
)


def products(seed: int, num: int, size: int) -> np.ndarray:
    """The inner products of random rows; of more rows than values, they are singular."""
    rows_MN = np.random.default_rng(seed).normal(size=(num, size))
    return rows_MN @ rows_MN.T


@pytest.mark.parametrize(
    "exchanges", [0, quadratic_programs.MAX_EXCHANGES], ids=["one by one", "at once"]
)
@pytest.mark.parametrize("size", [2, 4, 6])
@pytest.mark.parametrize("seed", range(10))
def test_solutions_satisfy_the_kkt_conditions(
    seed: int, size: int, exchanges: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The conditions of Karush, Kuhn and Tucker: of a convex function they leave no other point."""
    monkeypatch.setattr(quadratic_programs, "MAX_EXCHANGES", exchanges)
    square_MM = products(seed, 5, size)
    slope_M = square_MM @ np.random.default_rng(seed + 100).normal(size=5)
    found_M = solve_nonnegative_qp(square_MM, slope_M[None])[0]
    ascent_M = square_MM @ found_M + slope_M
    assert (found_M >= 0).all()
    assert (ascent_M >= -1e-9).all()
    assert np.abs(ascent_M * found_M).max() < 1e-9


@pytest.mark.parametrize("size", [3, 8], ids=["singular", "regular"])
def test_a_batch_equals_its_problems_alone(size: int) -> None:
    square_MM = products(1, 6, size)
    slope_KM = np.random.default_rng(2).normal(size=(4, 6)) @ square_MM
    for found_M, slope_M in zip(solve_nonnegative_qp(square_MM, slope_KM), slope_KM, strict=True):
        alone_M = solve_nonnegative_qp(square_MM, slope_M[None])[0]
        assert square_MM @ found_M == pytest.approx(square_MM @ alone_M, abs=1e-9)


@pytest.mark.parametrize("least", [0.0, 1e-15, 1e-11])
def test_an_almost_singular_problem_gives_the_shortest_solution(least: float) -> None:
    square_MM = np.array([[1.0, 1.0], [1.0, 1.0 + least]])
    assert solve_linear(square_MM, np.ones(2)).sum() == pytest.approx(1)
    long_M = solve_linear(square_MM, np.array([1.0, -1.0]))
    assert np.abs(long_M).max() < 1 or square_MM @ long_M == pytest.approx([1, -1], abs=1e-3)


def test_the_shortest_vector_is_zero_between_rows_on_all_sides() -> None:
    gram_MM = products(0, 6, 2)
    share_M = min_norm_shares(gram_MM)
    assert share_M @ gram_MM @ share_M < 1e-12
    assert min_norm_shares(np.zeros((2, 2))).tolist() == [0.5, 0.5]


def test_bargaining_converges_for_almost_opposed_rows() -> None:
    cosine_MM = np.array([[1.0, -1.0 + 1e-9], [-1.0 + 1e-9, 1.0]])
    alpha_M = nash_bargaining(cosine_MM, np.ones(2))
    assert (cosine_MM @ alpha_M * alpha_M).tolist() == pytest.approx([1, 1], rel=1e-5)


def test_root_is_found() -> None:
    assert find_root(lambda x: x**3 - 8, 0.0, 5.0) == pytest.approx(2, abs=1e-12)


@pytest.mark.parametrize("size", [5, 30, 80], ids=["very singular", "singular", "regular"])
def test_large_problems_satisfy_the_kkt_conditions(size: int) -> None:
    square_MM = products(3, quadratic_programs.MAX_STACKED_SIZE + 8, size) / size
    found_KM = solve_nonnegative_qp(square_MM, square_MM)
    ascent_KM = found_KM @ square_MM + square_MM
    assert (found_KM >= 0).all()
    assert (ascent_KM >= -1e-9).all()
    assert np.abs(ascent_KM * found_KM).max() < 1e-8
