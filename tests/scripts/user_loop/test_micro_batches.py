"""The gradient of a step is the mean over all its batches."""

from __future__ import annotations

import pytest
import torch

from coterie.scripts.user_loop.steps.micro_batches import MicroBatchWeights


@pytest.mark.parametrize("stated", [False, True])
def test_batches_count_by_samples_or_by_what_is_stated(stated: bool) -> None:
    parameter = torch.zeros(1, requires_grad=True)
    weights = MicroBatchWeights(lambda: [] if parameter.grad is None else [parameter.grad], 3)
    for size, gradient in ((2, 6.0), (1, 3.0), (3, 1.0)):
        weights.begin(1 if stated else size)
        if stated:
            weights.state(size)
        (gradient / 3 * parameter).sum().backward()
    weights.finish()
    weights.finish()  # as each of several optimizers does
    assert parameter.grad is not None
    assert parameter.grad.item() == pytest.approx((2 * 6 + 3 + 3) / 6)
    assert weights.stated == (6 if stated else None)
