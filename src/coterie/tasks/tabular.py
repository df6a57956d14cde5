"""The default network for tables, and the metrics of classification and regression."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from numpy.typing import NDArray
from torch import Tensor, nn

from coterie.data import metrics
from coterie.runs.log.shown_metrics import WEAKEST


def network(
    num_inputs: int, num_outputs: int, width: int = 128, depth: int = 2, dropout: float = 0.2
) -> nn.Module:
    """Return a multilayer perceptron with `depth` hidden layers.

    >>> len(network(8, 2, depth=1))
    4
    """
    layers: list[nn.Module] = []
    for _ in range(depth):
        layers += [nn.Linear(num_inputs, width), nn.ReLU(), nn.Dropout(dropout)]
        num_inputs = width
    return nn.Sequential(*layers, nn.Linear(num_inputs, num_outputs))


def accuracy(predictions: Tensor, targets: Tensor) -> float:
    """Return the fraction of samples whose largest logit is that of their class."""
    return metrics.accuracy(predictions.double().numpy(), targets.numpy())


def balanced_accuracy(predictions: Tensor, targets: Tensor) -> float:
    """Return the mean recall of the classes that occur in the targets."""
    return metrics.balanced_accuracy(predictions.double().numpy(), targets.numpy())


def weakest_class(predictions: Tensor, targets: Tensor) -> float:
    """Return the index of the class with the lowest recall."""
    return metrics.weakest_class(predictions.double().numpy(), targets.numpy())[0]


def weakest_recall(predictions: Tensor, targets: Tensor) -> float:
    """Return the lowest recall of any class that occurs in the targets."""
    return metrics.weakest_class(predictions.double().numpy(), targets.numpy())[1]


def class_metrics(labels_S: Sequence[int] | NDArray[Any]) -> tuple[str, ...]:
    """Return the further metrics that a classifier with these training labels reports."""
    return WEAKEST if metrics.are_unequal(labels_S) else ()


def auroc(predictions: Tensor, targets: Tensor) -> float:
    """Return the area under the ROC curve of two classes, or NaN if only one occurs."""
    return metrics.auroc(predictions.double().numpy(), targets.numpy())


def r2(predictions: Tensor, targets: Tensor) -> float:
    """Return the coefficient of determination, or NaN where it is undefined."""
    return metrics.r2(predictions.double().numpy(), targets.numpy())


def negative_rmse(predictions: Tensor, targets: Tensor) -> float:
    """Return minus the root mean squared error, so that higher is better."""
    return -metrics.rmse(predictions.double().numpy(), targets.numpy())


def trivial_accuracy(predictions: Tensor, targets: Tensor) -> float:
    """Return the accuracy of always predicting the most frequent target."""
    return metrics.trivial_accuracy(targets.numpy())


def trivial_rmse(predictions: Tensor, targets: Tensor) -> float:
    """Return the RMSE of always predicting the mean target."""
    return metrics.trivial_rmse(targets.numpy())


METRICS = {
    metric.__name__: metric
    for metric in (
        accuracy,
        balanced_accuracy,
        weakest_class,
        weakest_recall,
        auroc,
        r2,
        negative_rmse,
        trivial_accuracy,
        trivial_rmse,
    )
}
