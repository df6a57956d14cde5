"""Estimates the memory of a step for a given batch size, without allocating it.

A copy of the model steps on fake tensors, which have shapes but no values, while torch's MemTracker
records the peak of parameters, gradients, optimizer state and activations. The peak is the maximum
of several functions that are affine in the batch size, so it is measured at two batch sizes near
the largest that fits.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from coterie.machine.dependencies.torch_internals import fake_copy, memory_tracker
from coterie.rounds.agents.profiling.tensors import tensors_in
from coterie.training.learner import ModelLearner
from coterie.types import Batch

NUM_EXAMPLES = 2  # samples, to read their shapes
NUM_STEPS = 2  # the first creates the optimizer's state, the second runs beside it


def step_bytes(learner: ModelLearner, sizes: tuple[int, int]) -> tuple[float, float]:
    """Return the fixed and the per-sample peak memory of a step, between two batch sizes above 1.

    The learner is not changed. If the model's control flow depends on values, torch raises an
    error, which `failure_text` turns into a warning.

    >>> from torch import nn
    >>> from torch.utils.data import TensorDataset
    >>> from coterie.training.learner import LearnerSetup
    >>> from coterie.tasks.supervised import Supervised
    >>> pairs = TensorDataset(torch.randn(4, 8), torch.zeros(4, dtype=torch.long))
    >>> task = Supervised("t", lambda: nn.Linear(8, 2), pairs, pairs)
    >>> learner = ModelLearner(LearnerSetup(task, torch.optim.SGD))
    >>> _, per_sample = step_bytes(learner, (1_000, 4_000))
    >>> inputs_bytes, outputs_bytes = 4 * 8, 4 * 2
    >>> per_sample >= inputs_bytes + outputs_bytes
    True
    """
    small, large = sizes
    examples = learner.task.fetch(list(range(NUM_EXAMPLES))).data
    small_bytes, large_bytes = (_peak_bytes(learner, examples, size) for size in sizes)
    per_sample = max(0.0, (large_bytes - small_bytes) / (large - small))
    # A large batch peaks before there are gradients, a small one with all of them.
    least_bytes = _peak_bytes(learner, examples, NUM_EXAMPLES) - per_sample * NUM_EXAMPLES
    return max(small_bytes - per_sample * small, least_bytes), per_sample


def failure_text(error: Exception) -> str:
    """Return the warning for a model that cannot run on fake tensors."""
    first, _, _ = str(error).partition("\n")
    return (
        f"The model cannot run on tensors without values ({type(error).__name__}: {first[:120]}). "
        "Its memory is estimated from the activations that it saves instead."
    )


def _peak_bytes(learner: ModelLearner, examples: Any, size: int) -> int:
    model, fake_mode = fake_copy(learner.model)
    parameters = [p for p in model.parameters() if p.requires_grad]
    with fake_mode, torch.random.fork_rng(devices=[]):
        batch = Batch(_resized(examples, size), size)
        optimizer = learner.setup.optimizer(parameters)
        tracker = memory_tracker()
        tracker.track_external(model, optimizer, *tensors_in(batch.data))
        with tracker:
            for _ in range(NUM_STEPS):
                optimizer.zero_grad()
                learner.task.loss(model, batch).backward()  # type: ignore[no-untyped-call]
                optimizer.step()
                tracker.reset_mod_stats()
    peaks = tracker.get_tracker_snapshot("peak")
    return int(peaks[parameters[0].device]["Total"])


def _resized(data: Any, size: int) -> Any:
    """Return empty data with the same structure for `size` samples."""
    match data:
        case Tensor() if data.dim() and len(data) == NUM_EXAMPLES:
            return torch.empty((size, *data.shape[1:]), dtype=data.dtype)
        case Tensor():
            return torch.empty(data.shape, dtype=data.dtype)
        case Mapping():
            return {key: _resized(value, size) for key, value in data.items()}
        case str():
            return data
        case Sequence():
            return [_resized(each, size) for each in data]
    return data
