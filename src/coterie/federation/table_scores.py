"""Computes a table's metrics over the held-out rows of all guests.

R², RMSE and balanced accuracy are not means over rows, so the guests' values cannot be averaged.
Guests send the means from which they follow. Shape suffixes: S samples, C classes, M means.
"""

from __future__ import annotations

import math
from collections.abc import Collection

import numpy as np
import torch
from torch import nn

from coterie.config.table_spec import TableSpec
from coterie.config.task_specs import TEST_LOSS
from coterie.data.metrics import UNEQUAL_RATIO
from coterie.federation.messages import Receipt, Refusal
from coterie.machine.dependencies.torch_modules import eval_mode
from coterie.runs.log.shown_metrics import WEAKEST
from coterie.tasks.supervised import Supervised


def table_means(spec: TableSpec, task: Supervised, model: nn.Module) -> bytes:
    """Encode the share of rows and of correct rows in each class, or the label's two moments."""
    with eval_mode(model):
        batches = [arguments for _, (_, _, arguments) in task.score_batches(model)]
    outputs, labels_S = map(torch.cat, zip(*batches, strict=True))
    if spec.classes:
        parts = labels_S, labels_S[outputs.argmax(1) == labels_S]
        sums_M = torch.cat([each.bincount(minlength=len(spec.classes)) for each in parts])
    else:
        scaled_S = (labels_S.double() - spec.label_mean) / spec.label_std
        sums_M = torch.stack([scaled_S.sum(), scaled_S.square().sum()])
    return bytes((sums_M.numpy() / len(labels_S)).astype("<f8"))


def pooled_scores(
    spec: TableSpec, receipts: Collection[Receipt], loss: float
) -> tuple[dict[str, float], dict[str, float]]:
    """Return the metrics that are not means, and all metrics of the best constant prediction."""
    rows = [np.frombuffer(each.payload, "<f8") for each in receipts]
    means_M = np.average(rows, axis=0, weights=[each.weight for each in receipts])
    if spec.classes:
        shares_C, correct_C = means_M.reshape(2, -1)[:, means_M[: len(spec.classes)] > 0]
        constant = {
            "accuracy": float(shares_C.max()),
            "balanced_accuracy": 1 / len(shares_C),
            TEST_LOSS: float(-shares_C @ np.log(shares_C)),
        }
        recalls_C = correct_C / shares_C
        pooled = {"balanced_accuracy": float(recalls_C.mean())}
        if shares_C.max() >= UNEQUAL_RATIO * shares_C.min():
            weakest = np.flatnonzero(means_M[: len(spec.classes)])[recalls_C.argmin()]
            pooled |= zip(WEAKEST, (float(weakest), float(recalls_C.min())), strict=True)
        return pooled, constant
    variance = float(means_M[1] - means_M[0] ** 2)

    def scores(error: float) -> dict[str, float]:
        r2 = 1 - error / variance if variance > 0 else math.nan
        return {"r2": r2, "negative_rmse": -spec.label_std * abs(error) ** 0.5, TEST_LOSS: error}

    return scores(loss), scores(variance)


def check_table_means(spec: TableSpec, payload: bytes) -> None:
    """Raise Refusal unless `table_means` could have returned this payload."""
    num = len(spec.classes or [0])
    means_M = np.frombuffer(payload, "<f8", len(payload) // 8)
    is_valid = len(payload) == 16 * num and (abs(means_M) < 1e100).all()
    if not is_valid or (spec.classes and (means_M.min() < 0 or means_M[:num].sum() < 0.5)):
        raise Refusal("payload", "the means of a table's held-out rows", "other values")
