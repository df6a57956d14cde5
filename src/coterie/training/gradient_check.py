"""Tests an agent's gradient against its own loss, which reveals a wrong sign without any noise.

Updates that oppose each other do not show which agent is wrong, or that any is. The agent therefore
moves its weights a little along the gradient, and computes the loss of the same batch again. The
*slope* is the rise of the loss divided by the rise that the gradient predicts, and is about 1.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from coterie.machine.compute.torch_device import fork_random_state, is_out_of_memory
from coterie.sync.gradient_slopes import MAX_REVERSED_SLOPE, NUM_DECISIVE_SLOPES
from coterie.training.outliers import total_norm
from coterie.training.serialization import is_plain
from coterie.training.started_step import Loss

# A check costs a forward pass, which is about a third of a step.
USUAL_INTERVAL_STEPS, OPPOSED_INTERVAL_STEPS = 64, 8
RISE = 0.02  # of the loss: more than rounding, and too little for the curvature to matter
MAX_COPIED_VALUES = 1 << 24  # of the weights, and of all other tensors


class GradientCheck:
    """Decides which steps are checked, and collects their slopes."""

    def __init__(self) -> None:
        self.is_opposed = False  # whether the last reported update opposed the others'
        self.slopes: list[float] = []  # that have not been reported
        self._num_checks = 0
        self._num_reversed = 0  # in a row
        self._num_unchecked_steps = 0

    def count_step(self) -> bool:
        """Count a step, and return whether to test the sign of its gradient."""
        self._num_unchecked_steps += 1
        interval = OPPOSED_INTERVAL_STEPS if self.is_opposed else USUAL_INTERVAL_STEPS
        if self._num_checks < NUM_DECISIVE_SLOPES or 0 < self._num_reversed < NUM_DECISIVE_SLOPES:
            interval = 1
        if self._num_unchecked_steps < interval:
            return False
        self._num_unchecked_steps = 0  # A GPU delivers the slope only after the next step began.
        return True

    def add(self, slope: float) -> None:
        """Record a check. A slope that is not finite says nothing."""
        self._num_checks += 1
        self._num_reversed = self._num_reversed + 1 if slope < MAX_REVERSED_SLOPE else 0
        if math.isfinite(slope):
            self.slopes.append(slope)


def measure_slope(model: nn.Module, loss: float, compute_loss: Callable[[], Loss]) -> float:
    """Return the slope of the gradient in a model's parameters, or NaN if it cannot be measured.

    The step goes uphill, so that a convex loss cannot make a right gradient look reversed.

    >>> model = nn.Linear(1, 1, bias=False)
    >>> (loss := model.weight.square().sum()).backward()
    >>> round(measure_slope(model, loss.item(), lambda: model.weight.square().item()), 1)
    1.0
    """
    pairs = _with_gradients(model)
    square = float(total_norm(gradient for _, gradient in pairs)) ** 2
    if not (loss and 0 < square < math.inf):
        return math.nan
    rise = RISE * abs(loss)
    moved_loss = _moved_loss(model, pairs, lambda each: each * (rise / square), compute_loss)
    return float(moved_loss - loss) / rise


def slope_on_device(model: nn.Module, loss: Tensor, compute_loss: Callable[[], Loss]) -> Tensor:
    """Act like `measure_slope`, but without waiting for the device.

    >>> model = nn.Linear(1, 1, bias=False)
    >>> (loss := model.weight.square().sum()).backward()
    >>> slope_on_device(model, loss.detach(), lambda: model.weight.detach().square().sum()).round()
    tensor(1.)
    """
    pairs = _with_gradients(model)
    rise = RISE * loss.abs()
    factor = rise / total_norm(gradient for _, gradient in pairs).float().square()
    is_measurable = factor.isfinite() & (factor > 0)

    def change(gradient: Tensor) -> Tensor:
        # Weights that are not finite could fail an assertion of a kernel, which disables the GPU.
        return torch.where(is_measurable, gradient * factor, 0)

    slope = (_moved_loss(model, pairs, change, compute_loss) - loss) / rise
    return torch.where(is_measurable, slope, math.nan)


def _with_gradients(model: nn.Module) -> list[tuple[Tensor, Tensor]]:
    with_gradient = (p for p in model.parameters() if p.grad is not None and not p.grad.is_sparse)
    return [(p, p.grad) for p in _copyable(with_gradient) if p.grad is not None]


def _moved_loss(
    model: nn.Module,
    pairs: list[tuple[Tensor, Tensor]],
    change: Callable[[Tensor], Tensor],
    compute_loss: Callable[[], Loss],
) -> Loss:
    """Return the loss with changed parameters, or NaN if that runs out of memory."""
    try:
        with _restoring(model, [parameter for parameter, _ in pairs]), fork_random_state():
            for parameter, gradient in pairs:
                parameter.detach().add_(change(gradient))
            return compute_loss()
    except Exception as error:
        if not is_out_of_memory(error):
            raise
        return math.nan


def _copyable(tensors: Iterable[Tensor]) -> Iterator[Tensor]:
    num_values = 0
    for tensor in tensors:
        if is_plain(tensor) and num_values + tensor.numel() <= MAX_COPIED_VALUES:
            num_values += tensor.numel()
            yield tensor


@contextmanager
def _restoring(model: nn.Module, parameters: list[Tensor]) -> Iterator[None]:
    """Undo the changes to these parameters, and those that a forward pass makes to the model."""
    modules = [(m, dict(vars(m)), dict(m.named_buffers(recurse=False))) for m in model.modules()]
    frozen = [each for each in model.parameters() if not each.requires_grad]
    plain = [v for _, values, _ in modules for v in values.values() if type(v) is Tensor]
    others = [*model.buffers(), *frozen, *(each for each in plain if not each.requires_grad)]
    tensors = [*parameters, *_copyable(sorted(others, key=Tensor.numel))]
    copies = [each.detach().clone() for each in tensors]
    try:
        yield
    finally:
        for module, attributes, buffers in modules:
            vars(module).update(attributes)
            for name, buffer in buffers.items():
                if getattr(module, name) is not buffer:
                    setattr(module, name, buffer)
        for tensor, copy in zip(tensors, copies, strict=True):
            # Constants in main memory may be read-only. A comparison would wait for a GPU.
            if tensor.shape == copy.shape and not (tensor.is_cpu and tensor.equal(copy)):
                tensor.detach().copy_(copy)
