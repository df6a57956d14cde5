"""Evaluation metrics for unsupervised learning.

Legend of shape suffixes: S samples, D features, K clusters, C classes, V pairs of views.
"""

from __future__ import annotations

import math

import torch
import torch.nn.functional as F
from torch import Tensor

from coterie.errors import JobError

RIDGE = 1e-2  # relative to the features' variance


def adjusted_mutual_information(found_S: Tensor, true_S: Tensor) -> float:
    """Compute the agreement of two clusterings, which is 1 if they are equal and about 0 by chance.

    The formula is (I − E[I]) / (mean entropy − E[I]) with the arithmetic mean (Vinh, Epps and
    Bailey 2010). Labels may be any integers.

    >>> adjusted_mutual_information(torch.tensor([5, 5, 2, 2]), torch.tensor([0, 0, 1, 1]))
    1.0
    """
    _, found_S = torch.unique(found_S, return_inverse=True)
    _, true_S = torch.unique(true_S, return_inverse=True)
    num_found = int(found_S.max()) + 1
    num_true = int(true_S.max()) + 1
    table_KC = (found_S * num_true + true_S).bincount(minlength=num_found * num_true)
    table_KC = table_KC.view(num_found, num_true).double()
    sizes_K = table_KC.sum(1)
    sizes_C = table_KC.sum(0)
    num = float(len(found_S))
    entropy = (_entropy(sizes_K / num) + _entropy(sizes_C / num)) / 2
    mutual_information = 2 * entropy - _entropy(table_KC / num)
    if num_found == num_true == 1 or num_found == num_true == num:
        return 1.0  # one group, or one per sample: the groupings are equal
    expected = _expected_mutual_info(sizes_K, sizes_C, num)
    min_difference = torch.finfo(torch.float64).eps
    return (mutual_information - expected) / math.copysign(
        max(abs(entropy - expected), min_difference), entropy - expected
    )


def _entropy(parts: Tensor) -> float:
    return -float(torch.special.xlogy(parts, parts).sum())


def _expected_mutual_info(sizes_K: Tensor, sizes_C: Tensor, num: float) -> float:
    """Compute the mean mutual information of all clusterings with these cluster sizes."""

    def ln_factorial(of: Tensor | float) -> Tensor:
        return torch.lgamma(torch.as_tensor(of, dtype=torch.float64) + 1)

    total = 0.0
    for a in sizes_K.tolist():
        for b in sizes_C.tolist():
            overlap = torch.arange(max(1.0, a + b - num), min(a, b) + 1, dtype=torch.float64)
            ln_chance = sum(map(ln_factorial, (a, b, num - a, num - b)), -ln_factorial(num))
            for cell in (overlap, a - overlap, b - overlap, num - a - b + overlap):
                ln_chance = ln_chance - ln_factorial(cell)
            information = overlap / num * (num * overlap / (a * b)).log()
            total += (information * ln_chance.exp()).sum().item()
    return total


def linear_probe(
    train: tuple[Tensor, Tensor], test: tuple[Tensor, Tensor], ridge: float = RIDGE
) -> float:
    """Fit a linear classifier to features, and return its test accuracy.

    `train` and `test` are pairs of features (S, D) and labels (S,). The fit is closed-form ridge
    regression, so it is deterministic.

    >>> features = torch.tensor([[0.0, 1.0], [0.0, 2.0], [1.0, 0.0], [2.0, 0.0]])
    >>> linear_probe((features, torch.tensor([3, 3, 7, 7])), (features, torch.tensor([3, 3, 7, 3])))
    0.75
    """
    (x_SD, y_S) = train
    (test_SD, true_S) = test
    if len(x_SD) == 0 or len(test_SD) == 0:
        raise JobError(
            "The linear probe has no labelled samples. Add some to `labelled` and `test`."
        )
    classes_C, y_S = torch.unique(y_S, return_inverse=True)
    mean_D = x_SD.double().mean(0)
    x_SD, test_SD = x_SD.double() - mean_D, test_SD.double() - mean_D
    one_hot_SC = F.one_hot(y_S, len(classes_C)).double()
    mean_C = one_hot_SC.mean(0)
    gram_DD = x_SD.T @ x_SD
    gram_DD.diagonal().add_(ridge * gram_DD.diagonal().mean() + torch.finfo(torch.float64).tiny)
    map_DC = torch.linalg.lstsq(gram_DD, x_SD.T @ (one_hot_SC - mean_C)).solution
    predicted_S = classes_C[(test_SD @ map_DC + mean_C).argmax(1)]
    return float((predicted_S == true_S).double().mean())


def alignment(a_VD: Tensor, b_VD: Tensor) -> float:
    """Compute minus the mean squared distance between two views on the unit sphere.

    This is the metric of Wang and Isola 2020, negated so that higher is better. The maximum is 0.

    >>> alignment(torch.eye(2), torch.eye(2))
    -0.0
    """
    return -(_normalize(a_VD) - _normalize(b_VD)).square().sum(1).mean().item()


def uniformity(features_SD: Tensor) -> float:
    """Measure how evenly features cover the unit sphere, as −log of the mean of exp(−2d²).

    This is the metric of Wang and Isola 2020, negated so that higher is better. It is 0 if all
    features are equal.

    >>> uniformity(torch.ones(3, 2))
    -0.0
    """
    distances = torch.pdist(_normalize(features_SD)).square()
    return -(distances.mul(-2).exp().mean().log().item()) if len(distances) else 0.0


def _normalize(features_SD: Tensor) -> Tensor:
    return F.normalize(features_SD.double(), dim=1)
