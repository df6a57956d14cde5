"""Computes the metrics that `coterie evaluate` reports for classes and for numbers.

Legend of shape suffixes: S samples, K classes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray
from rich.cells import cell_len
from scipy.special import log_softmax

from coterie.config.task_specs import TEST_LOSS
from coterie.data.metrics import (
    accuracy,
    auroc,
    balanced_accuracy,
    r2,
    rmse,
    trivial_accuracy,
    trivial_rmse,
)
from coterie.runs.log.event_text import aligned, padded
from coterie.runs.log.shown_metrics import (
    BASELINES,
    TRIVIAL_ACCURACY,
    TRIVIAL_RMSE,
    shown_baselines,
    shown_metrics,
)

MAX_SHOWN_CLASSES = 30


@dataclass(frozen=True)
class ClassScores:
    """How well one class is predicted. A ratio without any cases is None."""

    precision: float | None
    recall: float | None
    samples: int


@dataclass(frozen=True)
class Scores:
    """A model's metrics on a labelled file."""

    metrics: Mapping[str, float]
    counts: Mapping[str, int]  # of samples, and for a language model also of tokens
    classes: Mapping[str, ClassScores] = field(default_factory=dict)
    by_sample: Mapping[str, Sequence[float]] = field(default_factory=dict)  # decides comparisons
    labels: Sequence[str] | Sequence[float] = ()  # of the samples, or else their column's name

    def has_labels_of(self, other: Scores) -> bool:
        """Return whether both models were scored on the same labels of the same samples."""
        if self.counts != other.counts or len(self.labels) != len(other.labels):
            return False
        if any(isinstance(each.labels[0], str) for each in (self, other) if each.labels):
            return self.labels == other.labels
        return bool(np.allclose(self.labels, other.labels, rtol=1e-4))  # Some read float32.

    def describe(self) -> list[str]:
        """Return the lines of a report. Of many classes, it lists those with the lowest recall."""
        values = {name: f"{value:.5g}" for name, value in shown_metrics(self.metrics).items()}
        for name, value in shown_baselines(self.metrics).items():
            values["baseline"] = f"{BASELINES[name]} {value:.5g}"
        values |= {name: f"{count:,}" for name, count in self.counts.items()}
        lines = ["  ".join(row) for row in zip(aligned([*values]), values.values(), strict=True)]
        shown = [*self.classes.items()]
        if len(shown) > MAX_SHOWN_CLASSES:
            shown.sort(key=lambda pair: 2 if pair[1].recall is None else pair[1].recall)
        rows = [("class", "precision", "recall", "samples")] + [
            (name, _ratio(each.precision), _ratio(each.recall), f"{each.samples:,}")
            for name, each in shown[:MAX_SHOWN_CLASSES]
        ]
        width = max(cell_len(row[0]) for row in rows)
        if shown:
            lines += ["", *(f"{padded(a, width)}  {b:>9}  {c:>6}  {d:>7}" for a, b, c, d in rows)]
        if len(shown) > MAX_SHOWN_CLASSES:
            lines.append(f"These have the lowest recall. --json lists all {len(shown):,} classes.")
        return lines


def _ratio(value: float | None) -> str:
    return "-" if value is None else f"{value:.3f}"


def classification_scores(
    outputs_SK: NDArray[Any], labels_S: NDArray[Any], classes: Sequence[str], are_logits: bool
) -> Scores:
    """Score the class with the largest output. Only logits have a loss.

    >>> found = classification_scores(np.eye(2)[[0, 0, 1]], np.array([0, 1, 1]), "ab", False)
    >>> found.metrics["balanced_accuracy"], found.classes["a"]
    (0.75, ClassScores(precision=0.5, recall=1.0, samples=1))
    """
    from sklearn.metrics import precision_recall_fscore_support

    predicted_S = outputs_SK.argmax(axis=1)
    occurring = np.union1d(labels_S, predicted_S)
    precisions, recalls, _, counts = precision_recall_fscore_support(
        labels_S, predicted_S, labels=occurring, average=None, zero_division=np.nan
    )
    metrics = {
        "accuracy": accuracy(outputs_SK, labels_S),
        "balanced_accuracy": balanced_accuracy(outputs_SK, labels_S),
        TRIVIAL_ACCURACY: trivial_accuracy(labels_S),
    }
    if len(classes) == 2 and np.ptp(labels_S):
        metrics["auroc"] = auroc(outputs_SK, labels_S)
    if are_logits:
        log_probabilities_SK = log_softmax(outputs_SK.astype(np.float64), axis=1)
        metrics[TEST_LOSS] = -float(log_probabilities_SK[range(len(labels_S)), labels_S].mean())
    by_class = {
        classes[number]: ClassScores(_or_none(precision), _or_none(recall), int(count))
        for number, precision, recall, count in zip(
            occurring, precisions, recalls, counts, strict=True
        )
    }
    by_sample = {"accuracy": (predicted_S == labels_S).astype(float).tolist()}
    labels = [classes[number] for number in labels_S]
    return Scores(metrics, {"samples": len(labels_S)}, by_class, by_sample, labels)


def _or_none(value: float) -> float | None:
    return None if np.isnan(value) else float(value)


def regression_scores(outputs_S: NDArray[Any], labels_S: NDArray[Any]) -> Scores:
    """Score predicted numbers. R² is left out if all labels are equal, because it is undefined.

    >>> regression_scores(np.array([0.0, 3.0]), np.array([1.0, 2.0])).metrics
    {'r2': -3.0, 'rmse': 1.0, 'mae': 1.0, 'trivial_rmse': 0.5}
    """
    metrics = {"r2": r2(outputs_S, labels_S)} if np.ptp(labels_S) else {}
    metrics["rmse"] = rmse(outputs_S, labels_S)
    errors_S = np.abs(outputs_S.astype(np.float64) - labels_S)
    metrics["mae"] = float(errors_S.mean())
    metrics[TRIVIAL_RMSE] = trivial_rmse(labels_S)
    by_sample = {"mse": np.square(errors_S).tolist()}
    return Scores(
        metrics, {"samples": len(labels_S)}, by_sample=by_sample, labels=labels_S.tolist()
    )
