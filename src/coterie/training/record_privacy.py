"""Differentially private gradients with DP-SGD (Abadi et al. 2016).

Shape suffixes: B records, N trained values.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import reduce
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.linalg import vector_norm

from coterie.config.privacy import Privacy
from coterie.config.support import unsupported
from coterie.errors import JobError, UserCodeError, quoted
from coterie.machine.dependencies.torch_internals import BatchNorm
from coterie.machine.dependencies.torch_modules import eval_mode
from coterie.sync.privacy.accountant import Releases, budget_of, noise_of
from coterie.sync.privacy.ledger import LedgerFile
from coterie.sync.privacy.mechanism import GRID, noisy_sum, poisson_sample
from coterie.tasks.base import IndexedTask
from coterie.training.record_gradients import Chunk, RecordGradients, trained_parameters

_NUM_COMPARED, _MAX_COMPARED_BATCH = 256, 32  # records
_BLOCK = 2**18  # values that are converted to float64 at once
_TOLERANCE = 0.05  # well above the rounding of bfloat16
_BATCH_DEPENDENCE = (
    "Record-level privacy evaluates each record alone, but in this task a record's gradient "
    "depends on the rest of its batch. Terms that compare records will have no effect. If the "
    "loss divides by class weights, they will cancel: divide by the number of records instead, or "
    "set `task.weight` to a function that returns the divisor."
)


class RecordPrivacy:
    """A guest's private gradients and its privacy ledger. Its number of records is public.

    If it is private how many of them are held out, `sizes` has public numbers of training and
    held-out records. These then decide the sampling rate and the noise.
    """

    def __init__(
        self,
        privacy: Privacy,
        task: IndexedTask,
        batch: int,
        planned_steps: int,
        ledger_path: Path | None = None,
        sizes: tuple[int, int] | None = None,
    ) -> None:
        num_train, num_test = sizes or (task.num_train, 0)
        self._task = task
        self._clip = privacy.clip
        self._record_gradients = RecordGradients(task)
        self._batch = min(batch, num_train)
        self._rate = self._batch / num_train
        self._max_batch = self._batch + math.ceil(self._rate * num_test)  # if none is held out
        self.noise = noise_of(privacy, self._rate, planned_steps)
        self.ledger_file = LedgerFile(ledger_path, budget_of(privacy))
        if privacy.noise is None:  # query the accountant once instead of in every round
            self.ledger_file.allows(self.releases(planned_steps))

    def releases(self, num_steps: int) -> Releases:
        """Return the privacy cost of `num_steps` steps."""
        return Releases(self.noise, self._rate, num_steps)

    def gradients(self, model: nn.Module, num_steps: int) -> Iterator[None]:
        """Charge all steps to the ledger, and then set the model's gradients once per step.

        Raises:
            BudgetSpent: If the steps would exceed the privacy budget.
        """
        check_private_model(model)
        self.ledger_file.charge(self.releases(num_steps))
        for _ in range(num_steps):
            self._set_gradients(model)
            yield

    def _set_gradients(self, model: nn.Module) -> None:
        parameters = trained_parameters(model)
        sizes = [parameter.numel() for parameter in parameters]
        sum_N = torch.zeros(sum(sizes), dtype=torch.float64, device="cpu")
        bound = GRID / (1 + _rounding_margin(self._max_batch, len(sum_N)))
        indices = poisson_sample(self._task.num_train, self._rate)
        for chunk in _in_float64(self._record_gradients.compute(model, indices), len(sum_N)):
            norms = [reduce(torch.mul, (vector_norm(x, dim=1) for x in part)) for part in chunk]
            norms_B = vector_norm(torch.stack(norms, dim=1), dim=1)
            # The factors of a gradient can be finite although their product overflows.
            if not (is_finite_B := norms_B < torch.finfo(torch.float32).max).all():
                chunk = [[factor[is_finite_B] for factor in part] for part in chunk]
            _accumulate(sum_N, chunk, bound / norms_B[is_finite_B].clamp(min=self._clip))
        mean_N = torch.from_numpy(noisy_sum(sum_N.numpy(), self._clip / self._batch, self.noise))
        for parameter, part in zip(parameters, torch.split(mean_N, sizes), strict=True):
            parameter.grad = part.view_as(parameter).to(parameter)


def _rounding_margin(batch: int, num_values: int) -> float:
    """Bound what rounding in float64 adds to the sensitivity, as a fraction of the clip norm.

    A sum of n clipped gradients errs by about n² · 2⁻⁵³ at most, in any order, and a norm by
    N · 2⁻⁵³. A Poisson sample exceeds the n that is used here with a probability below 2⁻³⁰⁰.
    """
    return ((2 * batch + 256) ** 2 + num_values) * 2.0**-51


def _in_float64(chunks: Iterator[Chunk], num_values: int) -> Iterator[Chunk]:
    """Convert gradients in blocks of records that fit the cache or are as large as the sum."""
    for chunk in chunks:
        size = max(1, max(_BLOCK, num_values) // sum(x.shape[1] for part in chunk for x in part))
        for start in range(0, len(chunk[0][0]), size):
            yield [[factor[start : start + size].double() for factor in part] for part in chunk]


def _accumulate(sum_N: Tensor, chunk: Chunk, scales_B: Tensor) -> None:
    """Add the scaled gradients of a chunk to a sum. This overwrites the chunk."""
    sizes = [math.prod(factor.shape[1] for factor in part) for part in chunk]
    for total, (*left, right) in zip(torch.split(sum_N, sizes), chunk, strict=True):
        scaled = left[0].T.mul_(scales_B) if left else scales_B[None]
        total.view(len(scaled), right.shape[1]).addmm_(scaled, right)


def batch_dependence_warning(task: IndexedTask, model: nn.Module, batch: int) -> str:
    """Return a warning if a batch's gradient is not the sum of its records' gradients, or "".

    The guarantee does not depend on this check. It tells the user that another loss is minimised.
    """
    indices = range(0, task.num_train, math.ceil(task.num_train / _NUM_COMPARED))
    gradients = RecordGradients(task)
    size = max(2, min(batch, _MAX_COMPARED_BATCH))
    # cuDNN cannot differentiate a recurrent layer in evaluation mode.
    with eval_mode(model), torch.enable_grad(), torch.backends.cudnn.flags(enabled=False):
        for start in range(0, len(indices), size):
            part = indices[start : start + size]
            together_N = gradients.of_batch(model, part)
            apart_N = torch.zeros_like(together_N, dtype=torch.float64)
            try:
                for chunk in _in_float64(gradients.compute(model, part), len(apart_N)):
                    _accumulate(apart_N, chunk, apart_N.new_ones(len(chunk[0][0])))
            except Exception as error:  # of the user's code, which has just passed a whole batch
                raise UserCodeError(
                    "Record-level privacy evaluates each record as a batch of one, and the model "
                    f"or the loss failed on such a batch: {quoted(error).rstrip('.')}. Keep the "
                    "batch dimension, for example with `squeeze(-1)` instead of `squeeze()`."
                ) from error
            if (difference := (together_N - apart_N).norm()) > _TOLERANCE * together_N.norm():
                # A model may also be random in evaluation mode, like a variational autoencoder.
                is_random = (together_N - gradients.of_batch(model, part)).norm() > difference / 100
                return "" if is_random else _BATCH_DEPENDENCE
    return ""


def check_private_model(model: nn.Module) -> None:
    """Raise JobError for a layer that records data by other means than gradients."""
    for name, module in model.named_modules():
        is_batch_norm = isinstance(module, BatchNorm)
        if module.training and (is_batch_norm or getattr(module, "track_running_stats", False)):
            raise JobError(unsupported("epsilon/batch-norm", f"{type(module).__name__} {name!r}"))
        if isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.max_norm is not None:
            raise JobError(unsupported("epsilon/max_norm", repr(name)))
