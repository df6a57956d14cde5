"""The metrics that training and `coterie evaluate` share. They need all samples at once.

Shape suffixes: S is the number of samples, and K the number of classes.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

UNEQUAL_RATIO = 3  # of the largest class to the smallest, from which accuracy hides the smallest


def are_unequal(labels_S: Sequence[Any] | NDArray[Any]) -> bool:
    """Check whether one class is so much rarer than another that accuracy would hide it."""
    counts_K = np.unique(labels_S, return_counts=True)[1]
    return bool(counts_K.max() >= UNEQUAL_RATIO * counts_K.min())


def weakest_class(outputs_SK: NDArray[Any], labels_S: NDArray[Any]) -> tuple[int, float]:
    """Return the class with the lowest recall among those in the labels, and that recall."""
    counts_K = np.bincount(labels_S)
    correct_K = np.bincount(labels_S, outputs_SK.argmax(axis=1) == labels_S)
    recalls_K = np.where(counts_K > 0, correct_K / counts_K.clip(1), np.inf)
    return int(recalls_K.argmin()), float(recalls_K.min())


def accuracy(outputs_SK: NDArray[Any], labels_S: NDArray[Any]) -> float:
    """Return the fraction of samples whose largest output is that of their class."""
    return float((outputs_SK.argmax(axis=1) == labels_S).mean())


def balanced_accuracy(outputs_SK: NDArray[Any], labels_S: NDArray[Any]) -> float:
    """Return the mean recall of the classes that occur in the labels."""
    counts_K = np.bincount(labels_S)
    correct_K = np.bincount(labels_S, outputs_SK.argmax(axis=1) == labels_S)
    return float((correct_K[counts_K > 0] / counts_K[counts_K > 0]).mean())


def auroc(outputs_SK: NDArray[Any], labels_S: NDArray[Any]) -> float:
    """Return the area under the ROC curve of two classes, or NaN if only one occurs."""
    # Probabilities would round to 1 for confident predictions, and lose their order.
    margins_S = outputs_SK[:, 1].astype(np.float64) - outputs_SK[:, 0]
    return auroc_of_scores(margins_S[labels_S == 0], margins_S[labels_S == 1])


def auroc_of_scores(negatives_N: NDArray[Any], positives_P: NDArray[Any]) -> float:
    """Return the probability that a positive scores higher than a negative. Ties count half.

    >>> auroc_of_scores(np.array([0.1, 0.2]), np.array([0.2, 0.3]))
    0.875
    """
    num_pairs = len(negatives_N) * len(positives_P)
    if not num_pairs or np.isnan(negatives_N).any() or np.isnan(positives_P).any():
        return math.nan
    negatives_N = np.sort(negatives_N)
    positives_P = np.sort(positives_P)  # Sorted keys make the search faster.
    below = negatives_N.searchsorted(positives_P)
    not_above = negatives_N.searchsorted(positives_P, "right")
    return float((below + not_above).sum() / (2 * num_pairs))


def rmse(outputs_S: NDArray[Any], labels_S: NDArray[Any]) -> float:
    """Return the root mean squared error, or NaN if an output is not finite."""
    errors_S = outputs_S.astype(np.float64).ravel() - labels_S.ravel()
    return math.sqrt(np.square(errors_S).mean()) if np.isfinite(errors_S).all() else math.nan


def r2(outputs_S: NDArray[Any], labels_S: NDArray[Any]) -> float:
    """Return the coefficient of determination. Constant labels give 1 or 0, as in scikit-learn."""
    error = rmse(outputs_S, labels_S)
    spread = trivial_rmse(labels_S)
    if len(labels_S) < 2 or math.isnan(error):
        return math.nan
    return 1 - (error / spread) ** 2 if spread else float(error == 0)


def trivial_accuracy(labels_S: NDArray[Any]) -> float:
    """Return the accuracy of always predicting the most frequent of these labels."""
    return float(np.bincount(labels_S).max() / len(labels_S))


def trivial_rmse(labels_S: NDArray[Any]) -> float:
    """Return the RMSE of always predicting the mean of these labels."""
    return float(labels_S.astype(np.float64).std())
