"""Turns logits into predicted classes and their probabilities. No torch is imported."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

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
    chosen: dict[str, list[Any]] = {}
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
    values = {name: output.tolist() for name, output in outputs.items()}
    for sample in range(len(next(iter(outputs.values())))):
        yield {name: column[sample] for name, column in (chosen | values).items()}


def add_probabilities(
    predictions: list[Prediction], class_names: tuple[str, ...], logits: frozenset[str]
) -> None:
    """Add the probability of every class to predictions from `describe_outputs`."""
    for name in sorted(logits) if predictions else ():
        probabilities_BC = softmax(np.array([each[name] for each in predictions]))
        num_classes = probabilities_BC.shape[1]
        names = class_names if len(class_names) == num_classes else [*map(str, range(num_classes))]
        prefix = f"{name}_" if f"{name}_{PREDICTION}" in predictions[0] else ""
        for each, row in zip(predictions, probabilities_BC.tolist(), strict=True):
            each[prefix + PROBABILITIES] = dict(zip(names, row, strict=True))


def softmax(logits_BC: NDArray[Any]) -> NDArray[np.float64]:
    with np.errstate(invalid="ignore"):
        shifted_BC = logits_BC.astype(np.float64) - logits_BC.max(axis=1, keepdims=True)
    exponentials_BC = np.exp(shifted_BC)
    probabilities_BC: NDArray[np.float64] = exponentials_BC / exponentials_BC.sum(1, keepdims=True)
    return probabilities_BC
