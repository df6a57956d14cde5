"""The default network for tables, and the metrics of classification and regression."""

from __future__ import annotations

from torch import Tensor, nn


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
    from sklearn.metrics import accuracy_score

    return float(accuracy_score(targets.numpy(), predictions.argmax(dim=1).numpy()))


def balanced_accuracy(predictions: Tensor, targets: Tensor) -> float:
    """Return the mean recall of the classes that occur in the targets."""
    from sklearn.metrics import recall_score

    true, predicted = targets.numpy(), predictions.argmax(dim=1).numpy()
    return float(recall_score(true, predicted, labels=sorted(set(true)), average="macro"))


def r2(predictions: Tensor, targets: Tensor) -> float:
    """Return the coefficient of determination, or NaN where it is undefined."""
    from sklearn.metrics import r2_score

    if len(targets) < 2 or not predictions.isfinite().all():
        return float("nan")
    return float(r2_score(targets.double().numpy(), predictions.double().numpy()))


def negative_rmse(predictions: Tensor, targets: Tensor) -> float:
    """Return minus the root mean squared error, so that higher is better."""
    from sklearn.metrics import root_mean_squared_error

    if not predictions.isfinite().all():
        return float("nan")
    return -float(root_mean_squared_error(targets.double().numpy(), predictions.double().numpy()))
