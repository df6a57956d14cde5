"""Losses and metrics of others than Keras stay as they are; Keras's own are in tests/libraries."""

from __future__ import annotations

import torch
from torch.nn import functional as F

from coterie.tasks.keras import (
    find_lower_is_better,
    mean_weight,
    wrap_keras_loss,
    wrap_keras_metric,
)


def test_what_is_not_of_keras_is_left_as_it_is() -> None:
    assert wrap_keras_loss(F.mse_loss) is F.mse_loss
    assert wrap_keras_metric(F.mse_loss) is F.mse_loss
    assert find_lower_is_better({"error": F.mse_loss}) == set()
    assert mean_weight(torch.ones(()), None) is None
