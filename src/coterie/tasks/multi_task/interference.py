"""Measures how tasks on a shared trunk help or hurt each other.

Legend of shape suffixes: N parameters of the trunk.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from coterie.errors import JobError
from coterie.machine.dependencies.torch_modules import device_of, eval_mode
from coterie.tasks.datasets.samples import to_device
from coterie.tasks.multi_task.network import MultiTaskNet
from coterie.tasks.multi_task.task import MultiTask
from coterie.types import Batch

TaskMatrix = tuple[tuple[float, ...], ...]
SHORTER = 1 / 4  # shrinks a step that overshoots
MAX_SHORTENINGS = 6


@dataclass(frozen=True)
class Interference:
    """The effect of each task on every other. A value is NaN if no batch contained both tasks.

    Attributes:
        names: The names of the tasks.
        cosine: `cosine[i][j]` is the cosine similarity of two tasks' gradients on the trunk.
        gain: `gain[i][j]` is the fraction by which a step on task i lowers the loss of task j. It
            is negative if the loss rises.
        error: The standard error of `gain` over the batches.

    >>> cosine, gain = ((1.0, -0.5), (-0.5, 1.0)), ((0.1, -0.02), (0.03, 0.2))
    >>> found = Interference(("a", "b"), cosine, gain, error=((0.001, 0.001), (0.002, 0.001)))
    >>> print(*found.table(), *found.lines(), sep="\\n")
    What a step for a row's task does to the loss of a column's:
    in %        a        b
    a       -10.0     +2.0
    b        -3.0    -20.0
    a hurts b: a step for a raises b's loss by 2.0 ± 0.1 % (cosine -0.50)
    b helps a: a step for b lowers a's loss by 3.0 ± 0.2 % (cosine -0.50)
    """

    names: tuple[str, ...]
    cosine: TaskMatrix
    gain: TaskMatrix
    error: TaskMatrix

    def table(self) -> Iterator[str]:
        """Yield the lines of a table of how a step on each task changes each task's loss."""
        corner = "in %"
        label_width = max(map(len, (corner, *self.names)))
        widths = [max(7, len(name)) for name in self.names]
        yield "What a step for a row's task does to the loss of a column's:"
        yield _format_row(corner.ljust(label_width), self.names, widths)
        for name, gains in zip(self.names, self.gain, strict=True):
            cells = ["?" if math.isnan(gain) else f"{-100 * gain:+.1f}" for gain in gains]
            yield _format_row(name.ljust(label_width), cells, widths)

    def lines(self) -> Iterator[str]:
        """Yield one sentence for each pair of tasks, the most harmful first."""
        indices = range(len(self.names))
        pairs = [(i, j) for i in indices for j in indices if i != j]
        known = [(i, j) for i, j in pairs if not math.isnan(self.gain[i][j])]
        for i, j in sorted(known, key=lambda pair: self.gain[pair[0]][pair[1]]):
            one, other = self.names[i], self.names[j]
            gain = self.gain[i][j]
            verb, moves = ("hurts", "raises") if gain < 0 else ("helps", "lowers")
            yield (
                f"{one} {verb} {other}: a step for {one} {moves} {other}'s loss by "
                f"{100 * abs(gain):.1f} ± {100 * self.error[i][j]:.1f} % "
                f"(cosine {self.cosine[i][j]:.2f})"
            )


def interference(
    task: MultiTask,
    model: nn.Module,
    rng: torch.Generator,
    size: int = 256,
    num_batches: int = 8,
    reach: float = 0.01,
) -> Interference:
    """Measure how a step on each task affects the others, without changing the model.

    Gradients are compared as in Yu et al. 2020, and trial steps are taken as in Fifty et al. 2021
    (TAG). All steps have the same length, because otherwise the task with the largest loss would
    seem the most harmful. The length is reduced if a step overshoots the minimum of its own task.

    Args:
        task: The multi-task problem.
        model: A model that `task` has built.
        rng: The generator that draws the batches.
        size: The batch size.
        num_batches: The number of batches to average over.
        reach: The length of a trial step, relative to the norm of the trunk's parameters.

    Returns:
        The measured effects.
    """
    assert isinstance(model, MultiTaskNet)
    if not any(p.requires_grad for p in model.trunk.parameters()):
        raise JobError(
            "The trunk is frozen, so its tasks cannot interfere. Train it to compare them."
        )
    with eval_mode(model), torch.enable_grad():
        batches = [task.sample(model, rng, size) for _ in range(num_batches)]
        for length in (reach * SHORTER**number for number in range(MAX_SHORTENINGS + 1)):
            effects = [_effects(task, model, batch, length) for batch in batches]
            cosines, gains = map(torch.stack, zip(*effects, strict=True))
            if not (gains.nanmean(0).diagonal() < 0).any():
                break
    matrices = cosines.nanmean(0), gains.nanmean(0), _standard_error(gains)
    return Interference(tuple(task.tasks), *(tuple(map(tuple, m.tolist())) for m in matrices))


def _effects(
    task: MultiTask, model: MultiTaskNet, batch: Batch, reach: float
) -> tuple[Tensor, Tensor]:
    """Compute the cosine and gain matrices on one batch."""
    trunk = [p for p in model.trunk.parameters() if p.requires_grad]
    groups = to_device(batch.data, device_of(model))
    task_losses = task.parts(model, groups, batch.size)
    losses = {name: part.loss for name, part in task_losses.items()}
    gradients = {name: _flat_gradient(loss, trunk) for name, loss in losses.items()}
    gain = {}
    for name, gradient_N in gradients.items():
        losses_after = task_losses
        if gradient_N.norm():
            with torch.no_grad(), _trial_step(trunk, gradient_N, reach):
                losses_after = task.parts(model, groups, batch.size)
        gain[name] = {
            other: 1 - float(losses_after[other].loss / losses[other].detach()) for other in losses
        }
    cosine = {other: _cosines(gradients, gradient_N) for other, gradient_N in gradients.items()}
    return _to_tensor(task, cosine), _to_tensor(task, gain)


@contextmanager
def _trial_step(trunk: list[nn.Parameter], direction_N: Tensor, reach: float) -> Iterator[None]:
    """Move the trunk along a gradient, and restore it exactly afterwards."""
    saved = [parameter.detach().clone() for parameter in trunk]
    trunk_norm = float(torch.cat([p.reshape(-1) for p in saved]).norm())
    length = reach * trunk_norm / float(direction_N.norm())
    parts = direction_N.split_with_sizes([p.numel() for p in trunk])
    try:
        for parameter, part in zip(trunk, parts, strict=True):
            parameter.sub_(part.view_as(parameter), alpha=length)
        yield
    finally:
        for parameter, value in zip(trunk, saved, strict=True):
            parameter.copy_(value)


def _flat_gradient(loss: Tensor, trunk: list[nn.Parameter]) -> Tensor:
    gradients = torch.autograd.grad(loss, trunk, retain_graph=True, materialize_grads=True)
    return torch.cat([gradient.reshape(-1) for gradient in gradients])


def _cosines(gradients: Mapping[str, Tensor], gradient_N: Tensor) -> dict[str, float]:
    return {
        name: float(torch.cosine_similarity(gradient_N, other, dim=0))
        for name, other in gradients.items()
    }


def _to_tensor(task: MultiTask, found: Mapping[str, Mapping[str, float]]) -> Tensor:
    rows = [[found.get(i, {}).get(j, math.nan) for j in task.tasks] for i in task.tasks]
    return torch.tensor(rows, dtype=torch.float64)


def _standard_error(stacked: Tensor) -> Tensor:
    """Compute the standard error of the mean, which is NaN for a single batch."""
    num_batches = stacked.isfinite().sum(0)
    squared_deviation = (stacked - stacked.nanmean(0)).square().nansum(0)
    return (squared_deviation / (num_batches * (num_batches - 1))).sqrt()


def _format_row(label: str, cells: Sequence[str], widths: Sequence[int]) -> str:
    return "  ".join([label, *(c.rjust(w) for c, w in zip(cells, widths, strict=True))]).rstrip()
