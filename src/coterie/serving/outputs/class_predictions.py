"""Turns logits into predicted classes and their probabilities. No torch is imported."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from coterie.serving.models.model import NOTICE

PREDICTION = "prediction"
PROBABILITY = "probability"
PROBABILITIES = "probabilities"

Prediction = dict[str, Any]


def describe_outputs(
    outputs: Mapping[str, NDArray[Any]], class_names: tuple[str, ...], logits: frozenset[str]
) -> Iterator[Prediction]:
    """Yield each sample's outputs, preceded by the class and probability for logits.

    >>> scores = np.log([[0.1, 0.9]])
    >>> [row] = describe_outputs({"output": scores}, ("cat", "dog"), frozenset({"output"}))
    >>> row["prediction"], round(row["probability"], 6)
    ('dog', 0.9)
    """
    return as_rows(class_columns(outputs, class_names, logits))


def as_rows(columns: Mapping[str, Any]) -> Iterator[Prediction]:
    """Turn columns, which are lists or arrays, into rows of Python values."""
    lists = (each if isinstance(each, list) else each.tolist() for each in columns.values())
    return (dict(zip(columns, row, strict=True)) for row in zip(*lists, strict=True))


def class_columns(
    outputs: Mapping[str, NDArray[Any]],
    class_names: tuple[str, ...],
    logits: frozenset[str],
    has_probabilities: bool = False,
) -> dict[str, Any]:
    """Return the predicted classes, the outputs, and optionally the probability of every class."""
    outputs = {name: each for name, each in outputs.items() if name != NOTICE}
    chosen: dict[str, list[Any]] = {}
    others = {}
    for name in (name for name in outputs if name in logits):
        probabilities_BC = softmax(outputs[name])
        classes_B = probabilities_BC.argmax(axis=1)
        prefix = "" if len(outputs) == 1 else f"{name}_"
        are_named = len(class_names) == probabilities_BC.shape[1]
        labels = [class_names[c] if are_named else int(c) for c in classes_B]
        chosen[prefix + PREDICTION] = labels
        chosen[prefix + PROBABILITY] = probabilities_BC.max(axis=1).tolist()
        for row in np.flatnonzero(np.isnan(probabilities_BC).any(axis=1)):
            chosen[prefix + PREDICTION][row] = chosen[prefix + PROBABILITY][row] = None
        if has_probabilities:
            names = class_names if are_named else [*map(str, range(probabilities_BC.shape[1]))]
            rows = [dict(zip(names, row, strict=True)) for row in probabilities_BC.tolist()]
            others[name] = prefix + PROBABILITIES, rows
    return {**chosen, **outputs, **dict(others[name] for name in sorted(others))}


def softmax(logits_BC: NDArray[Any]) -> NDArray[np.float64]:
    with np.errstate(invalid="ignore"):
        shifted_BC = logits_BC.astype(np.float64) - logits_BC.max(axis=1, keepdims=True)
    exponentials_BC = np.exp(shifted_BC)
    probabilities_BC: NDArray[np.float64] = exponentials_BC / exponentials_BC.sum(1, keepdims=True)
    return probabilities_BC
