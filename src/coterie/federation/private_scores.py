"""Scores with record-level privacy, which a guest sends once to an owner without data.

Only means over records have a known sensitivity, so the task's own metrics are never sent.
"""

from __future__ import annotations

import math
from contextlib import suppress

import numpy as np
from torch import nn

from coterie.federation.messages import Receipt
from coterie.federation.terms import CAPPED_LOSS
from coterie.machine.dependencies.torch_modules import device_of, eval_mode
from coterie.sync.privacy.accountant import Budget, Releases, calibrate
from coterie.sync.privacy.ledger import BudgetSpent, LedgerFile
from coterie.sync.privacy.mechanism import Floats, clip_to_grid, noisy_sum
from coterie.tasks.base import IndexedTask
from coterie.tasks.datasets.samples import to_device
from coterie.training.state_guard import StateGuard, task_functions

# Training leaves a tenth of epsilon. More usually fits, because epsilons do not simply add up.
SCORE_SHARES = (0.4, 0.3, 0.2, 0.1)
MAX_LOSS = 10.0


def private_scores(
    task: IndexedTask | None,
    model: nn.Module,
    num_classes: int,
    ledger: LedgerFile,
    public_size: int | None = None,
) -> Receipt:
    """Charge the ledger, and return noisy means over the task's samples if the budget allows.

    With `public_size`, the number of samples is private too, even if there is no task.
    """
    if (noise := _charge(ledger)) is None:
        return Receipt()
    counter = 0.5 if public_size else 0.0  # Each record adds it to a last value.
    clip = math.hypot(0.5, 0.5, 1, counter) if num_classes else math.hypot(0.5, counter)
    total = np.zeros(3 + num_classes, np.int64)
    if task is not None:
        with eval_mode(model):
            guard = StateGuard(model, *task_functions(task))
            for index in range(task.num_train):
                with guard:
                    values = _of_record(task, model, index, num_classes)
                total += clip_to_grid(np.append(values, counter), clip)
    sums = noisy_sum(total, clip, noise)
    weight = public_size or (task.num_train if task else 1)
    means = sums[:-1] / (max(1.0, sums[-1] / counter) if counter else weight)
    means[:2] += 0.5
    loss, accuracy, *frequencies = means.clip(0, 1).tolist()
    scores = {CAPPED_LOSS: MAX_LOSS * loss} | ({"accuracy": accuracy} if num_classes else {})
    trivial = {"accuracy": max(frequencies)} if num_classes else {}
    return Receipt(scores=scores, weight=weight, baseline=(trivial, trivial))


def _charge(ledger: LedgerFile) -> float | None:
    budget = ledger.ledger.budget
    for share in SCORE_SHARES:
        noise = calibrate(Budget(share * budget.epsilon, budget.delta), 1.0, 1)
        with suppress(BudgetSpent):
            ledger.charge(Releases(noise, 1.0))
            return noise
    return None


def _of_record(task: IndexedTask, model: nn.Module, index: int, num_classes: int) -> Floats:
    """Return a record's loss and accuracy, both from -0.5 to 0.5, and then its one-hot class."""
    batch = task.fetch([index])
    values = np.zeros(2 + num_classes)
    values[0] = task.loss(model, batch).float().div(MAX_LOSS).nan_to_num(1).clip(0, 1).item() - 0.5
    if num_classes:
        inputs, label = to_device(batch.data, device_of(model))
        values[1] = float(model(inputs).argmax() == label) - 0.5
        values[2 + int(label)] = 1
    return values
