"""Gradients that hide each record: DP-SGD (Abadi et al. 2016).

Legend of shape suffixes: B records, N trained values.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import numpy as np
import torch
from torch import nn

from coterie.config.privacy import Privacy
from coterie.errors import JobError
from coterie.sync.privacy.accountant import Releases, budget_of, noise_of
from coterie.sync.privacy.ledger import LedgerFile
from coterie.sync.privacy.mechanism import clip_to_grid, noisy_sum
from coterie.sync.privacy.randomness import poisson_sample
from coterie.tasks.base import IndexedTask
from coterie.tasks.samples import eval_mode
from coterie.training.record_gradients import RecordGradients, trained_parameters
from coterie.training.state_guard import StateGuard, task_functions

_NUM_COMPARED = 32  # records


class RecordPrivacy:
    """One guest's private gradients, and their ledger. The number of its records is public."""

    def __init__(
        self,
        privacy: Privacy,
        task: IndexedTask,
        batch: int,
        planned_steps: int,
        ledger_path: Path | None = None,
    ) -> None:
        self._task, self._clip = task, privacy.clip
        self._record_gradients = RecordGradients(task)
        self._batch = min(batch, task.num_train)
        self._rate = self._batch / task.num_train
        self.noise = noise_of(privacy, self._rate, planned_steps)
        self.ledger_file = LedgerFile(ledger_path, budget_of(privacy))
        if privacy.noise is None:  # one question to the accountant instead of one a round
            self.ledger_file.allows(self.releases(planned_steps))

    def releases(self, num_steps: int) -> Releases:
        """What so many steps are charged."""
        return Releases(self.noise, self._rate, num_steps)

    def gradients(self, model: nn.Module, num_steps: int) -> Iterator[None]:
        """Charge all steps, then set the model's gradients for each; raises BudgetSpent."""
        check_private_model(model)
        self.ledger_file.charge(self.releases(num_steps))
        for _ in range(num_steps):
            self._set_gradients(model)
            yield

    def _set_gradients(self, model: nn.Module) -> None:
        parameters = trained_parameters(model)
        sizes = [parameter.numel() for parameter in parameters]
        sum_N = np.zeros(sum(sizes), np.int64)
        indices = poisson_sample(self._task.num_train, self._rate)
        for gradients_BN in self._record_gradients.compute(model, indices):
            for gradient_N in gradients_BN.numpy():
                sum_N += clip_to_grid(gradient_N, self._clip)
        mean_N = torch.from_numpy(noisy_sum(sum_N, self._clip, self.noise) / self._batch)
        for parameter, part in zip(parameters, torch.split(mean_N, sizes), strict=True):
            parameter.grad = part.view_as(parameter).to(parameter)


def batch_dependence_warning(task: IndexedTask, model: nn.Module) -> str:
    """A warning if the loss of a batch is not the sum of its records' losses; otherwise empty.

    The guarantee does not depend on this check. It tells the user that another loss is minimised.
    """
    indices = np.unique(np.linspace(0, task.num_train - 1, _NUM_COMPARED).astype(int)).tolist()
    gradients, guard = RecordGradients(task), StateGuard(model, *task_functions(task))

    def loss_of(indices: list[int]) -> float:
        with guard, eval_mode(model):
            return float(gradients.summed_loss(model, indices).nan_to_num())

    together, apart = loss_of(indices), sum(loss_of([index]) for index in indices)
    if abs(together - apart) <= 1e-3 * max(abs(together), abs(apart)):
        return ""
    return (
        "Record-level privacy computes the loss of each record alone, but this task depends on the "
        f"rest of the batch: {len(indices)} records have a loss of {together:.4g} together, and of "
        f"{apart:.4g} one by one. Terms that compare records have no effect. If the loss divides "
        "by class weights, they cancel: divide by the number of records instead, or set "
        "`task.weight` to a function that returns the divisor."
    )


def check_private_model(model: nn.Module) -> None:
    """Raise JobError for a layer that learns from records otherwise than by gradients."""
    for name, module in model.named_modules():
        is_batch_norm = isinstance(module, nn.modules.batchnorm._BatchNorm)
        if module.training and (is_batch_norm or getattr(module, "track_running_stats", False)):
            raise JobError(
                f"expected no statistics of batches with privacy.epsilon, found the "
                f"{type(module).__name__} '{name}'; replace it by GroupNorm or LayerNorm"
            )
        if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.max_norm is not None:
            raise JobError(
                f"expected no max_norm with privacy.epsilon, found it in '{name}'; it shortens "
                "the rows that are looked up, which shows them: remove it"
            )
