"""Exact solvers for the small quadratic programs behind the conflict rules.

The problems have one variable for each task. Shape suffixes: M variables, K problems.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

Array = NDArray[np.float64]
Mask = NDArray[np.bool_]

SLOPE_TOLERANCE = 1e-13  # relative: a smaller slope is a rounding error
MAX_SOLUTION_NORM = 1e6  # longer solutions come from zero eigenvalues and rounding
MAX_EXCHANGES = 8  # of whole sets: if few are not enough, they cycle
MAX_STACKED_SIZE = 32  # numbers: larger problems are solved one by one, without those at zero
NUM_GUESSING_STEPS = 30


def solve_nonnegative_qp(quadratic_MM: Array, slope_KM: Array) -> Array:
    """Minimise ½·xᵀQx + cᵀx over x ≥ 0 for each row c of `slope_KM`, and return the rows x.

    Q is a Gram matrix, and each c lies in its range. Block pivoting (Júdice and Pires 1994) is
    tried first. If it does not converge in a few steps, the active-set method takes over (Lawson
    and Hanson 1974, Solving Least Squares Problems, chapter 23).

    >>> solve_nonnegative_qp(np.eye(2), np.array([[-3.0, 1.0]]))
    array([[3., 0.]])
    """
    tolerance = SLOPE_TOLERANCE * max(1.0, float(np.abs(slope_KM).max()))
    is_large = len(quadratic_MM) > MAX_STACKED_SIZE
    free_KM = _guess_free(quadratic_MM, slope_KM) if is_large else slope_KM < -tolerance
    solution_KM = np.empty(slope_KM.shape)
    unsolved_K = np.arange(len(slope_KM))
    for _ in range(MAX_EXCHANGES):
        x_KM = solution_KM[unsolved_K] = _minimize_over_free(quadratic_MM, slope_KM, free_KM)
        ascent_KM = x_KM @ quadratic_MM + slope_KM
        next_free_KM = np.where(free_KM, x_KM > 0, ascent_KM < -tolerance)
        differs_K = (next_free_KM != free_KM).any(1)
        if not differs_K.any():
            return solution_KM
        unsolved_K = unsolved_K[differs_K]
        slope_KM = slope_KM[differs_K]
        free_KM = next_free_KM[differs_K]
    solution_KM[unsolved_K] = [_active_set(quadratic_MM, each, tolerance) for each in slope_KM]
    return solution_KM


def _guess_free(quadratic_MM: Array, slope_KM: Array) -> Mask:
    """Guess which variables are positive by a few steps of FISTA (Beck and Teboulle 2009).

    One step on all problems costs about as much as solving a few of them.
    """
    largest = float(np.linalg.eigvalsh(quadratic_MM)[-1]) or 1.0
    descent_MM = np.eye(len(quadratic_MM)) - quadratic_MM / largest
    shift_KM = slope_KM / largest
    x_KM = ahead_KM = np.zeros(slope_KM.shape)
    for step in range(NUM_GUESSING_STEPS):
        last_KM, x_KM = x_KM, np.maximum(ahead_KM @ descent_MM - shift_KM, 0.0)
        ahead_KM = x_KM + step / (step + 3) * (x_KM - last_KM)
    return x_KM > 0


def _minimize_over_free(quadratic_MM: Array, slope_KM: Array, free_KM: Mask) -> Array:
    """Minimise ½·xᵀQx + cᵀx over the free variables, with all others fixed at zero."""
    if len(quadratic_MM) > MAX_STACKED_SIZE:
        x_KM = np.zeros(slope_KM.shape)
        for x_M, slope_M, free_M in zip(x_KM, slope_KM, free_KM, strict=True):
            free = np.flatnonzero(free_M)
            x_M[free] = solve_linear(quadratic_MM.take(free, 0).take(free, 1), -slope_M[free])
        return x_KM
    both_free_KMM = free_KM[:, :, None] & free_KM[:, None, :]
    masked_KMM = np.where(both_free_KMM, quadratic_MM, np.eye(len(quadratic_MM)))
    return solve_linear(masked_KMM, np.where(free_KM, -slope_KM, 0.0))


def solve_linear(matrix: Array, target: Array) -> Array:
    """Solve Qx = b for one or many problems, by least squares if Q is singular.

    Elimination leaves a small residual for any Q, so a singular Q is detected by the norm of x.

    >>> solve_linear(np.ones((2, 2)), np.array([1.0, 1.0]))
    array([0.5, 0.5])
    """
    try:
        solution: Array = np.linalg.solve(matrix, target[..., None])[..., 0].astype(
            float, copy=False
        )
    except np.linalg.LinAlgError:
        solution = np.full_like(target, np.inf)
    if np.vdot(solution, solution) < MAX_SOLUTION_NORM**2:
        return solution
    if target.ndim > 1:
        return np.array([solve_linear(*problem) for problem in zip(matrix, target, strict=True)])
    return np.asarray(np.linalg.lstsq(matrix, target, rcond=None)[0])


def _active_set(quadratic_MM: Array, slope_M: Array, tolerance: float) -> Array:
    x_M = np.zeros(len(slope_M))
    free_M = np.zeros(len(slope_M), dtype=bool)
    for _ in range(3 * len(slope_M)):  # only rounding errors could need more
        descent_M = np.where(free_M, 0.0, -(quadratic_MM @ x_M + slope_M))
        if descent_M.max() <= tolerance:
            break
        free_M[descent_M.argmax()] = True
        while free_M.any():
            best_M = _minimize_over_free(quadratic_MM, slope_M[None], free_M[None])[0]
            below_M = free_M & (best_M <= 0)
            if not below_M.any():
                x_M = best_M
                break
            step_fraction_M = x_M[below_M] / (x_M[below_M] - best_M[below_M])
            x_M = x_M + step_fraction_M.min() * (best_M - x_M)
            blocking_index = np.flatnonzero(below_M)[step_fraction_M.argmin()]
            x_M[blocking_index] = 0.0
            free_M[blocking_index] = False
    return x_M


def min_norm_shares(gram_MM: Array) -> Array:
    """Return the convex weights that give the shortest sum of rows, from their Gram matrix.

    This is the problem of MGDA. A penalty on 1 − Σx in place of the constraint gives the same
    proportions, since the square grows as (Σx)²; so `solve_nonnegative_qp` solves it.

    >>> min_norm_shares(np.array([[1.0, 0.0], [0.0, 3.0]]))
    array([0.75, 0.25])
    """
    scale = float(gram_MM.diagonal().max())
    if scale == 0:
        return np.full(len(gram_MM), 1 / len(gram_MM))
    quadratic_MM = gram_MM / scale + 1.0
    one_M = np.ones(len(gram_MM))
    share_M = solve_linear(quadratic_MM, one_M)
    if share_M.min() < 0:  # otherwise no share has to be zero
        share_M = solve_nonnegative_qp(quadratic_MM, -one_M[None])[0]
    shares: Array = share_M / share_M.sum()
    return shares


def nash_bargaining(gram_MM: Array, fraction_M: Array) -> Array:
    """Solve (Gα)ᵢ = pᵢ/αᵢ for α > 0 by damped Newton steps on ½·αᵀGα − Σ pᵢ·log αᵢ.

    The function is self-concordant, so steps damped by the Newton decrement always converge
    (Nesterov and Nemirovskii 1994). G must be positive definite.

    >>> nash_bargaining(np.diag([1.0, 4.0]), np.ones(2))
    array([1. , 0.5])
    """
    alpha_M = np.sqrt(fraction_M / gram_MM.diagonal())
    for _ in range(200):
        slope_M = gram_MM @ alpha_M - fraction_M / alpha_M
        step_M = np.linalg.solve(gram_MM + np.diag(fraction_M / alpha_M**2), slope_M)
        newton_decrement = float(np.sqrt(max(0.0, slope_M @ step_M) / fraction_M.min()))
        alpha_M = alpha_M - step_M / (1 + newton_decrement if newton_decrement > 0.25 else 1)
        if newton_decrement < 1e-9:  # convergence is quadratic
            break
    return alpha_M


def find_root(function: Callable[[float], float], lower: float, upper: float) -> float:
    """Find a root of a function between two points at which its signs differ.

    >>> round(find_root(lambda x: x * x - 2, 0.0, 2.0), 12)
    1.414213562373
    """
    from scipy.optimize import brentq  # here, because it is slow to import

    return float(brentq(function, lower, upper, xtol=1e-15 * upper, rtol=1e-14))
