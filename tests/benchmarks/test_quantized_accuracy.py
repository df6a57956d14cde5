"""The figures that compare a quantised model with float32."""

from math import log

import pytest
import torch

from benchmarks.serving.quantized import compare_predictions


def test_figures_equal_their_definitions() -> None:
    exact_TV = torch.tensor([[0.9, 0.1], [0.8, 0.2]]).log()
    logits_TV = torch.tensor([[0.4, 0.6], [0.8, 0.2]]).log() + 3
    divergence = (0.9 * log(0.9 / 0.4) + 0.1 * log(0.1 / 0.6)) / 2
    expected = [divergence, 0.5, -log(0.4 * 0.2) / 2, -log(0.9 * 0.2) / 2]
    assert compare_predictions(logits_TV, exact_TV, [0, 1]) == pytest.approx(expected, abs=1e-6)
