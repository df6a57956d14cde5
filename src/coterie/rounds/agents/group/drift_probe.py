"""Measures how much higher an agent's loss is than that of the group's mean weights.

The first gradient after a round's end is taken at the weights that the agent has sent, on samples
that did not shape them. Half its product with their distance from the mean estimates that loss,
once the coordinator has averaged it over the agents.

Shape suffixes: N trainable parameters.
"""

from __future__ import annotations

import math

from torch import Tensor

from coterie.training.parameter_vector import ParameterVector
from coterie.training.round_vectors import RoundVectors

ROLE = "gradient"


class DriftProbe:
    """Stores the first gradient of an exchange, to compare it with the averaged weights later."""

    def __init__(self, vectors: RoundVectors, trained: ParameterVector) -> None:
        self._vectors = vectors
        self._trained = trained
        self._gradient_N: Tensor | None = None

    def observe_gradient(self) -> None:
        """Copy the gradient unless one is kept. Call it before that is scaled or clipped."""
        if self._gradient_N is not None:
            return
        trained = self._trained
        gradient_N = self._gradient_N = self._vectors.take(ROLE, trained.layout.size, trained.dtype)

        def copy() -> None:
            if not trained.has_all_gradients:
                gradient_N.zero_()
            for where, values in trained.gradient_runs():
                gradient_N[where] = values

        self._vectors.run(copy)

    def drift(self, correction_N: Tensor) -> float | None:
        """Return the drift, or None without a gradient. The correction leads to the mean."""
        gradient_N, self._gradient_N = self._gradient_N, None
        if gradient_N is None:
            return None
        product = self._vectors.run(lambda: float(gradient_N.dot(correction_N)))
        self._vectors.give_back({ROLE: gradient_N})
        return -product / 2 if math.isfinite(product) else None  # The step has overflowed.
