"""Decides how metrics appear on screens. Logs, JSON output and job files keep their own names."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

# The scores of the best constant prediction, which built-in tasks report among their metrics.
TRIVIAL_ACCURACY = "trivial_accuracy"
TRIVIAL_RMSE = "trivial_rmse"
# A forecast reports the scores of these methods instead.
SIMPLE_FORECASTS = {
    "last_value_rmse": "the last value",
    "drift_rmse": "the drift method",
    "seasonal_naive_rmse": "the seasonal naive forecast",
    "smoothing_rmse": "exponential smoothing",
}
# The index and the recall of the class with the lowest recall, if the classes are unequal.
WEAKEST = "weakest_class", "weakest_recall"
MODEL_WEIGHT = "model_weight"  # Loading a forecast copies this metric into its model.
FORECAST_MARGIN = 1.1  # The best of four methods in hindsight often wins by a little.
BASELINES = {
    **{key: f"{name} has an rmse of" for key, name in SIMPLE_FORECASTS.items()},
    TRIVIAL_ACCURACY: "always predicting the most frequent class has an accuracy of",
    TRIVIAL_RMSE: "always predicting the mean has an rmse of",
}


def shown_baselines(metrics: Mapping[str, float]) -> dict[str, float]:
    """Return the baselines among some metrics, with only the best of the simple forecasts.

    >>> shown_baselines({"negative_rmse": -1.0, "drift_rmse": 3.0, "smoothing_rmse": 2.0})
    {'smoothing_rmse': 2.0}
    """
    found = [name for name in BASELINES if name in metrics]
    simple = sorted((name for name in found if name in SIMPLE_FORECASTS), key=metrics.__getitem__)
    return {name: metrics[name] for name in found if name not in simple[1:]}


def describe_weakest(metrics: Mapping[str, float], classes: Sequence[str]) -> list[str]:
    """Name the class with the lowest recall, if the metrics have one.

    >>> describe_weakest({"weakest_class": 1.0, "weakest_recall": 0.25}, ["whole", "cracked"])
    ['The weakest class is cracked, with a recall of 0.25.']
    """
    number, recall = map(metrics.get, WEAKEST)
    if number is None or not classes:
        return []
    return [f"The weakest class is {classes[int(number)]}, with a recall of {recall:.3g}."]


def delivered_method(metrics: Mapping[str, float]) -> str:
    """Return the key of the simple forecast that has replaced a model, or else "".

    >>> delivered_method({"negative_rmse": -2.0, "model_weight": 0.0, "drift_rmse": 2.0})
    'drift_rmse'
    """
    if metrics.get(MODEL_WEIGHT) != 0:
        return ""
    rmse = -metrics.get("negative_rmse", math.nan)
    return next((key for key in SIMPLE_FORECASTS if metrics.get(key) == rmse), "")


def shown_name(name: str) -> str:
    """Return the name of a metric or curve on screens.

    >>> shown_name("eval/negative_rmse"), shown_name("negative_recall")
    ('eval/rmse', 'negative_recall')
    """
    group, slash, metric = name.rpartition("/")
    return f"{group}{slash}rmse" if metric == "negative_rmse" else name


def shown_value(name: str, value: float) -> float:
    """Return the value that belongs to `shown_name`."""
    return value if shown_name(name) == name else 0.0 - value


def shown_metrics(metrics: Mapping[str, float]) -> dict[str, float]:
    """Return a model's own metrics, with errors as positive numbers.

    >>> shown_metrics({"r2": -0.5, "negative_rmse": -3.0, "trivial_rmse": 2.0})
    {'r2': -0.5, 'rmse': 3.0}
    """
    own = {k: v for k, v in metrics.items() if k not in BASELINES and k not in WEAKEST}
    return {shown_name(k): shown_value(k, v) for k, v in own.items()}
