"""Compares a result of the self-test with the CPU's."""

from __future__ import annotations

from collections.abc import Callable

from torch import Tensor

Outcome = tuple[bool, str]  # whether a check has passed, and what it has found
Check = Callable[[], Outcome]

# These are relative errors. GPUs may round convolutions to 10 bits (TF32), and bfloat16 has 7.
TOLERANCE = 0.01
HALF_TOLERANCE = 0.1
TRAINED_TOLERANCE = 0.03  # A trained model's log-probabilities are far from uniform ones.


def compare(found_N: Tensor, expected_N: Tensor, tolerance: float = TOLERANCE) -> Outcome:
    """Pass if the norm of the difference is a small fraction of the expected norm."""
    error = float((found_N - expected_N).norm() / expected_N.norm())
    return error <= tolerance, f"relative error {error:.1e}"
