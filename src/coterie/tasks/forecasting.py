"""The model, the loss and the metrics of a forecast.

A target holds the label, the seasonal naive forecast, and the weight of the error. Samples of the
test period have no weight, so they cannot influence the loss that selects the best weights.
"""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from coterie.data.series.history import History
from coterie.data.series.lags import INITIAL_WEIGHTS, IS_SIGNED, LEVEL, NAIVE, SCALE
from coterie.runs.log.shown_metrics import NAIVE_RMSE
from coterie.tasks.tabular import negative_rmse

NETWORK_GAIN = 0.1  # The linear model learns first, because it extrapolates better.


class Forecaster(nn.Module):
    """Sums a linear autoregression and a neural network, and undoes the scaling of the series."""

    def __init__(self, features: nn.Module, network: nn.Module, num_lags: int) -> None:
        super().__init__()
        self.features = features
        self.network = network
        self.linear = nn.Linear(num_lags, 1, bias=False)
        weights = [INITIAL_WEIGHTS.get(place, 0.0) for place in range(num_lags)]
        self.linear.weight = nn.Parameter(torch.tensor([weights]))

    def forward(self, inputs: Tensor) -> Tensor:
        lags = inputs[:, NAIVE - self.linear.in_features : NAIVE]
        hidden = torch.cat([self.features(inputs), lags], dim=1)
        change = self.linear(lags).flatten() + NETWORK_GAIN * self.network(hidden).flatten()
        values: Tensor = inputs[:, LEVEL] + inputs[:, SCALE] * change
        if not self.training:
            values = torch.where(inputs[:, IS_SIGNED] > 0, values, values.clamp(min=0))
        return values[:, None]


def forecast_datasets(history: History) -> tuple[TensorDataset, TensorDataset]:
    """Return the training set, and one set with the validation and test periods."""
    validation = history.samples("validation")
    test = history.samples("test")
    validation[1][:, 2] *= (1 + len(test[1]) / len(validation[1])) ** 0.5
    test[1][:, 2] = 0
    held_out = (torch.from_numpy(np.vstack(pair)) for pair in zip(validation, test, strict=True))
    train = map(torch.from_numpy, history.samples("training"))
    return TensorDataset(*train), TensorDataset(*held_out)


def scaled_mse(predictions: Tensor, targets: Tensor) -> Tensor:
    """Return the mean squared error relative to the scale of each series."""
    return ((predictions[:, 0] - targets[:, 0]) * targets[:, 2]).square().mean()


def _negative_rmse(predictions: Tensor, targets: Tensor) -> float:
    is_test = targets[:, 2] == 0
    return negative_rmse(predictions[is_test], targets[is_test, :1])


def _naive_rmse(predictions: Tensor, targets: Tensor) -> float:
    return -_negative_rmse(targets[:, 1:2], targets)


FORECAST_METRICS = {"negative_rmse": _negative_rmse, NAIVE_RMSE: _naive_rmse}
