"""Scores with record-level privacy, which a guest sends once to an owner without data.

Only means over records have a known sensitivity, so the task's own metrics are never sent.
"""

from __future__ import annotations

import math
from contextlib import suppress

import numpy as np
from torch import nn

from coterie.machine.torch_modules import device_of, eval_mode
from coterie.sync.privacy.accountant import Budget, Releases, calibrate
from coterie.sync.privacy.ledger import BudgetSpent, LedgerFile
from coterie.sync.privacy.mechanism import Floats, clip_to_grid, noisy_sum
from coterie.tasks.base import IndexedTask
from coterie.tasks.datasets.samples import to_device
from coterie.tasks.supervised import Supervised
from coterie.training.state_guard import StateGuard, task_functions

# Training leaves a tenth of epsilon. More usually fits, because epsilons do not simply add up.
SCORE_SHARES = (0.4, 0.3, 0.2, 0.1)
MAX_LOSS = 10.0


def private_scores(
    task: IndexedTask, model: nn.Module, names: tuple[str, ...], ledger: LedgerFile
) -> dict[str, float]:
    """Charge the ledger, and return noisy means over the task's samples if the budget allows."""
    if (noise := _charge(ledger)) is None:
        return {}
    clip = math.sqrt(len(names)) / 2  # Each value lies between -0.5 and 0.5.
    total = np.zeros(len(names), np.int64)
    with eval_mode(model):
        guard = StateGuard(model, *task_functions(task))
        for index in range(task.num_train):
            with guard:
                total += clip_to_grid(_scaled_scores(task, model, index, len(names)) - 0.5, clip)
    means = (noisy_sum(total, clip, noise) / task.num_train + 0.5).clip(0, 1)
    means[0] *= MAX_LOSS
    return dict(zip(names, means.tolist(), strict=True))


def _charge(ledger: LedgerFile) -> float | None:
    budget = ledger.ledger.budget
    for share in SCORE_SHARES:
        noise = calibrate(Budget(share * budget.epsilon, budget.delta), 1.0, 1)
        with suppress(BudgetSpent):
            ledger.charge(Releases(noise, 1.0))
            return noise
    return None


def _scaled_scores(task: IndexedTask, model: nn.Module, index: int, num: int) -> Floats:
    """Return a record's loss, and optionally its accuracy, scaled to the range from 0 to 1."""
    batch = task.fetch([index])
    values = [task.loss(model, batch).item() / MAX_LOSS]
    if num > 1:
        assert isinstance(task, Supervised)
        outputs, targets = task.predict(model, to_device(batch.data, device_of(model)))
        values.append(float(outputs.argmax(1) == targets))
    return np.nan_to_num(values, nan=1.0).clip(0, 1)
