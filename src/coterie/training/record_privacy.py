"""Gradients that hide each record: DP-SGD (Abadi et al. 2016).

Legend of shape suffixes: B records, N trained values.
"""

from __future__ import annotations

import copy
import warnings
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path

import numpy as np
import torch
from torch import Tensor, nn

from coterie.config.installed import require_package
from coterie.config.privacy import Privacy
from coterie.errors import JobError
from coterie.sync.privacy.accountant import Releases, budget_of, noise_of
from coterie.sync.privacy.ledger import LedgerFile
from coterie.sync.privacy.mechanism import clip_to_grid, noisy_sum
from coterie.sync.privacy.randomness import poisson_sample
from coterie.tasks.base import IndexedTask, as_weighted

_MAX_VALUES = 2**25  # of the records' gradients that are held at once
_NUM_PROBED = 8


class RecordPrivacy:
    """One guest's private gradients, and their ledger. The number of its records is public.

    Opacus computes the records' gradients in one pass, if on a few records they equal those
    computed one by one. If not, as with a loss that compares records, all are computed one by one.
    """

    def __init__(
        self,
        privacy: Privacy,
        task: IndexedTask,
        batch: int,
        planned_steps: int,
        ledger_path: Path | None = None,
    ) -> None:
        require_package("opacus", "record-level privacy")
        self._task, self._weighted, self._clip = task, as_weighted(task), privacy.clip
        self._batch = min(batch, task.num_train)
        self._rate = self._batch / task.num_train
        self.noise = noise_of(privacy, self._rate, planned_steps)
        self.ledger_file = LedgerFile(ledger_path, budget_of(privacy))
        self.uses_opacus: bool | None = None  # known after the first step
        if privacy.noise is None:  # one question to the accountant instead of one a round
            self.ledger_file.allows(self.releases(planned_steps))

    def releases(self, num_steps: int) -> Releases:
        """What so many steps are charged."""
        return Releases(self.noise, self._rate, num_steps)

    def gradients(self, model: nn.Module, num_steps: int) -> Iterator[None]:
        """Charge all steps, then set the model's gradients for each; raises BudgetSpent."""
        if self.uses_opacus is None:
            check_private_model(model)
            self.uses_opacus = self._agrees_with_opacus(model)
        self.ledger_file.charge(self.releases(num_steps))
        with _opacus_hooks(model) if self.uses_opacus else nullcontext():
            for _ in range(num_steps):
                self._set_gradients(model)
                yield

    def _set_gradients(self, model: nn.Module) -> None:
        parameters = _trained(model)
        sizes = [parameter.numel() for parameter in parameters]
        sum_N = np.zeros(sum(sizes), np.int64)
        indices = poisson_sample(self._task.num_train, self._rate)
        compute = self._in_one_pass if self.uses_opacus else self._one_by_one
        at_once = max(1, _MAX_VALUES // len(sum_N))
        for start in range(0, len(indices), at_once):
            for gradient_N in compute(model, indices[start : start + at_once]).numpy():
                sum_N += clip_to_grid(gradient_N, self._clip)
        mean_N = torch.from_numpy(noisy_sum(sum_N, self._clip, self.noise) / self._batch)
        for parameter, part in zip(parameters, torch.split(mean_N, sizes), strict=True):
            parameter.grad = part.view_as(parameter).to(parameter)

    def _backward(self, model: nn.Module, indices: Sequence[int]) -> None:
        """Of the summed loss: a mean's divisor would make records depend on one another."""
        batch = self._task.fetch(indices)
        weight = self._weighted.weight(model, batch) if self._weighted else batch.size
        model.zero_grad()
        with _unchanged_buffers(model), warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Full backward hook is|There is a performance drop")
            torch.autograd.backward(self._task.loss(model, batch) * weight)

    def _one_by_one(self, model: nn.Module, indices: Sequence[int]) -> Tensor:
        rows = []
        for index in indices:
            self._backward(model, [index])
            parts = [torch.zeros_like(p) if p.grad is None else p.grad for p in _trained(model)]
            rows.append(torch.cat([part.to_dense().flatten() for part in parts]))
        return torch.stack(rows).float().cpu()

    def _in_one_pass(self, model: nn.Module, indices: Sequence[int]) -> Tensor:
        self._backward(model, indices)
        parts = []
        for parameter in _trained(model):
            parts.append(vars(parameter)["grad_sample"].reshape(len(indices), parameter.numel()))
            vars(parameter)["grad_sample"] = None
        return torch.cat(parts, dim=1).detach().float().cpu()

    def _agrees_with_opacus(self, model: nn.Module) -> bool:
        last = self._task.num_train - 1
        indices = [last * i // (_NUM_PROBED - 1) for i in range(_NUM_PROBED)]
        try:
            model = copy.deepcopy(model)
            with _opacus_hooks(model):
                self._in_one_pass(model, indices)  # it has to work with dropout, too
                for module in model.modules():
                    if isinstance(module, nn.modules.dropout._DropoutNd):
                        module.eval()
                found_BN = self._in_one_pass(model, indices)
            expected_BN = self._one_by_one(model, indices)
        except Exception:  # Opacus fails in many ways; an error of the task itself comes again
            return False
        return bool(((found_BN - expected_BN).norm(dim=1) <= 1e-3 * expected_BN.norm(dim=1)).all())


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


def _trained(model: nn.Module) -> list[nn.Parameter]:
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


@contextmanager
def _opacus_hooks(model: nn.Module) -> Iterator[None]:
    from opacus import GradSampleModule

    wrapped = GradSampleModule(model, loss_reduction="sum", strict=False)
    try:
        yield
    finally:
        wrapped.to_standard_module()


@contextmanager
def _unchanged_buffers(model: nn.Module) -> Iterator[None]:
    """What a layer notes of its inputs has no noise, so it is undone."""
    before = {name: buffer.clone() for name, buffer in model.named_buffers()}
    try:
        yield
    finally:
        for name, buffer in model.named_buffers():
            buffer.data = before.get(name, buffer)
