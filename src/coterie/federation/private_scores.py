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
    task: IndexedTask, model: nn.Module, num_classes: int, ledger: LedgerFile
) -> Receipt:
    """Charge the ledger, and return noisy means over the task's samples if the budget allows."""
    if (noise := _charge(ledger)) is None:
        return Receipt()
    clip = math.hypot(0.5, 0.5, 1) if num_classes else 0.5
    total = np.zeros(2 + num_classes, np.int64)
    with eval_mode(model):
        guard = StateGuard(model, *task_functions(task))
        for index in range(task.num_train):
            with guard:
                total += clip_to_grid(_of_record(task, model, index, num_classes), clip)
    means = noisy_sum(total, clip, noise) / task.num_train
    means[:2] += 0.5
    loss, accuracy, *frequencies = means.clip(0, 1).tolist()
    scores = {CAPPED_LOSS: MAX_LOSS * loss} | ({"accuracy": accuracy} if num_classes else {})
    trivial = {"accuracy": max(frequencies)} if num_classes else {}
    return Receipt(scores=scores, weight=task.num_train, baseline=(trivial, trivial))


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
