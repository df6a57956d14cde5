"""Divides the batches of a supervised task into micro-batches after one has run out of memory."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import default_collate

from coterie.debug_log import log_fallback
from coterie.machine.compute.less_memory import SampleTooLarge
from coterie.machine.compute.torch_device import fork_random_state
from coterie.machine.dependencies.torch_internals import BatchNorm, write_count
from coterie.machine.dependencies.torch_modules import device_of, eval_mode
from coterie.tasks.base import IndexedTask
from coterie.tasks.outputs import extract_predictions
from coterie.tasks.supervised import Supervised
from coterie.types import Batch

TOLERANCE = 1e-2  # of the largest output, since a GPU may multiply in TensorFloat-32
SMALLER_PARTS = (
    "Memory ran out, so the step was repeated. From now on, each batch is computed in "
    "micro-batches of at most {:,} samples, whose gradients add up to that of the batch."
)


class BatchParts:
    """Uses micro-batches only where they are known to give the gradient of the whole batch."""

    def __init__(self, task: IndexedTask, model: nn.Module) -> None:
        self._task: Any = task
        self._model = model
        self.max_samples: int | None = None
        self.warnings: list[str] = []

    def reduce(self, batch: Batch) -> bool:
        """Halve the micro-batches, or return False if this batch cannot be divided.

        Raises:
            SampleTooLarge: If they have only one sample.
        """
        if self.max_samples == 1:
            raise SampleTooLarge(
                "Not even one sample fits. Use smaller samples or a smaller model."
            )
        if batch.size < 2 or not (self.max_samples or self._is_divisible(batch)):
            return False
        self.max_samples = (min(self.max_samples or batch.size, batch.size) + 1) // 2
        self.warnings = [SMALLER_PARTS.format(self.max_samples)]
        return True

    def partial_losses(self, batch: Batch) -> Iterator[Tensor]:
        """Yield each micro-batch's part of the mean loss."""
        assert self.max_samples is not None
        task = self._task
        model = self._model
        total = task.weight(model, batch)
        for data in zip(*(each.split(self.max_samples) for each in batch.data), strict=True):
            if weight := task.weight(model, part := Batch(data, len(data[0]))):
                yield task.loss(model, part) * (weight / total)

    def _is_divisible(self, batch: Batch) -> bool:
        task = self._task
        model = self._model
        if not (isinstance(task, Supervised) and task.is_pipeline_safe):
            return False
        is_standard = getattr(task.criterion, "__module__", "").startswith("torch.nn.")
        has_rows = task.collate is default_collate and isinstance(batch.data, tuple | list)
        # The failed pass would have changed such statistics once more than a step does.
        has_statistics = any(
            isinstance(each, BatchNorm) or getattr(each, "track_running_stats", False)
            for each in model.modules()
        ) or any(write_count(each) > 1 for each in model.buffers())
        return (
            is_standard
            and has_rows
            and not has_statistics
            and task.get_weight is None
            and all(isinstance(each, Tensor) for each in batch.data)
            and self._keeps_samples_apart(batch.data[0][:2].to(device_of(model)))
        )

    def _keeps_samples_apart(self, inputs: Tensor) -> bool:
        try:
            with eval_mode(self._model), fork_random_state():
                both, first = (extract_predictions(self._model(x)) for x in (inputs, inputs[:1]))
                return torch.allclose(both[:1], first, 0, TOLERANCE * float(first.abs().max()))
        except Exception:  # The model does not work on so few samples, or they do not fit.
            log_fallback("The model failed on a part of a batch.")
            return False
