"""The model, the loss and the metrics of a forecast.

Samples of the test period have no weight, so they influence neither the loss that selects the best
weights nor the model's share of the forecast. Only a simple method that wins clearly in that period
replaces the whole forecast.
"""

from __future__ import annotations

import math
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from coterie.config.forecast_spec import METHODS, ForecastSpec
from coterie.data.series.history import History
from coterie.data.series.lags import INITIAL_WEIGHTS, IS_SIGNED, LEVEL, NAIVE, SCALE
from coterie.data.series.samples import (
    ANCHOR,
    COMBINED,
    ERROR_WEIGHT,
    FIRST_METHOD,
    FLOOR,
    LABEL,
    SIMPLE,
)
from coterie.data.series.simple_forecasts import inverse_error_weights
from coterie.machine.compute.torch_device import has_float64
from coterie.runs.log.shown_metrics import FORECAST_MARGIN, MODEL_WEIGHT
from coterie.tasks.supervised import SupervisedOptions
from coterie.tasks.tabular import negative_rmse

MODEL_POWER = 2
# The best of many epochs looks too good on few dates. A validation period of this many horizons
# halves the model's weight relative to that of the simple forecast, and a shorter one cuts it more.
DOUBT_HORIZONS = 8
# By chance, the logarithm of a ratio of two rmse varies by about 1 / √n on n samples.
NUM_STANDARD_ERRORS = 2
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
        values = self._values(inputs, NAIVE)
        if not self.training:
            values = torch.where(inputs[:, IS_SIGNED] > 0, values, values.clamp(min=0))
        return values[:, None]

    def _values(self, inputs: Tensor, end_of_lags: int) -> Tensor:
        lags = inputs[:, end_of_lags - self.linear.in_features : end_of_lags]
        hidden = torch.cat([self.features(inputs), lags], dim=1)
        change = self.linear(lags).flatten() + NETWORK_GAIN * self.network(hidden).flatten()
        values: Tensor = inputs[:, LEVEL] + inputs[:, SCALE] * change
        return values


class CombinedForecaster(Forecaster):
    """Combines the model's forecast with the simple one among its inputs, and returns float64."""

    model_weight: Tensor

    def __init__(self, features: nn.Module, network: nn.Module, num_lags: int) -> None:
        super().__init__(features, network, num_lags)
        self.register_buffer(MODEL_WEIGHT, torch.tensor(0.5))

    def forward(self, inputs: Tensor) -> Tensor:
        simple = inputs[:, SIMPLE]
        values = simple + self.model_weight * (self.alone(inputs)[:, 0] - simple)
        parts = torch.stack([inputs[:, ANCHOR], torch.maximum(values, inputs[:, FLOOR])], dim=1)
        return (parts if has_float64(parts.device) else parts.cpu()).double().sum(1, keepdim=True)

    def alone(self, inputs: Tensor) -> Tensor:
        """Return the model's own forecast, relative to the anchor."""
        values = self._values(inputs, ANCHOR)
        return (values if self.training else torch.maximum(values, inputs[:, FLOOR]))[:, None]


def forecast_datasets(history: History) -> tuple[TensorDataset, TensorDataset]:
    """Return the training set, and one set with the validation and test periods."""
    validation = history.samples("validation")
    test = history.samples("test")
    validation[1][:, ERROR_WEIGHT] *= (1 + len(test[1]) / len(validation[1])) ** 0.5
    test[1][:, ERROR_WEIGHT] = 0
    held_out = (torch.from_numpy(np.vstack(pair)) for pair in zip(validation, test, strict=True))
    train = map(torch.from_numpy, history.samples("training"))
    return TensorDataset(*train), TensorDataset(*held_out)


def scaled_mse(predictions: Tensor, targets: Tensor) -> Tensor:
    """Return the mean squared error relative to the scale of each series."""
    return ((predictions[:, 0] - targets[:, LABEL]) * targets[:, ERROR_WEIGHT]).square().mean()


def forecast_options(spec: ForecastSpec) -> SupervisedOptions:
    """Return the metrics of a forecast, and what its loss is computed on."""
    baselines = {
        f"{name}_rmse": partial(_simple_rmse, column)
        for column, name in enumerate(METHODS, FIRST_METHOD)
    }
    if spec.weights is None:
        return {"metrics": {"negative_rmse": _negative_rmse, **baselines}}
    trust = spec.validation / (spec.validation + DOUBT_HORIZONS * spec.horizon)
    metrics = {
        "negative_rmse": partial(_combined_negative_rmse, trust),
        MODEL_WEIGHT: partial(_delivered_weight, trust),
    }
    return {"metrics": {**metrics, **baselines}, "predict": _predict_alone}


def _predict_alone(model: Any, data: Any) -> tuple[Tensor, Tensor]:
    inputs, targets = data
    return model.alone(inputs), targets


def _model_weight(trust: float, predictions: Tensor, targets: Tensor) -> float:
    """Return the model's share of the forecast, by the errors in the validation period."""
    both = predictions, targets[:, COMBINED, None]
    errors = np.array([scaled_mse(each.double(), targets.double()).item() for each in both])
    own, other = inverse_error_weights(errors, MODEL_POWER)
    return round(float(trust * own / (trust * own + other)), 2)


def _delivered(trust: float, predictions: Tensor, targets: Tensor) -> tuple[float, float]:
    """Return the model's share of the forecast that a run delivers, and that forecast's rmse."""
    simple = targets[:, COMBINED, None]
    weight = _model_weight(trust, predictions, targets)
    rmse = -_negative_rmse(simple + weight * (predictions - simple), targets)
    others = [_simple_rmse(FIRST_METHOD + n, predictions, targets) for n in range(len(METHODS))]
    num_test = int((targets[:, ERROR_WEIGHT] == 0).sum())
    margin = max(FORECAST_MARGIN, math.exp(NUM_STANDARD_ERRORS / math.sqrt(num_test)))
    rounding = 1e-5 * max(others)
    return (0.0, min(others)) if rmse > margin * min(others) + rounding else (weight, rmse)


def _delivered_weight(trust: float, predictions: Tensor, targets: Tensor) -> float:
    return _delivered(trust, predictions, targets)[0]


def _combined_negative_rmse(trust: float, predictions: Tensor, targets: Tensor) -> float:
    return -_delivered(trust, predictions, targets)[1]


def _negative_rmse(predictions: Tensor, targets: Tensor) -> float:
    is_test = targets[:, ERROR_WEIGHT] == 0
    return negative_rmse(predictions[is_test], targets[is_test, LABEL])


def _simple_rmse(column: int, predictions: Tensor, targets: Tensor) -> float:
    return -_negative_rmse(targets[:, column], targets)
