"""Splits a step into micro-batches, and weights them by their samples or by `me.weigh`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise

from torch import Tensor

from coterie.machine.dependencies.torch_internals import foreach_mul_
from coterie.scripts.user_loop.steps.gradient_edits import rescaling

MIN_WEIGHT = 1e-9  # of a batch that its loss has nothing of
NUM_FILLER = 2  # samples of a batch that does not count: one has no variance to normalize by


@dataclass(frozen=True)
class MicroBatch:
    """An agent's part of one of the loader's batches."""

    indices: Sequence[int]
    copies: int = 1  # how often each of these samples occurs in the step
    scale: float = 1.0  # the weight of a sample, which is 0 for filler
    is_mirrored: bool = False  # whether it is the whole batch on which another agent trains

    @property
    def weight(self) -> float:
        """The weight of the mean loss over these samples."""
        return len(self.indices) * self.scale / self.copies


@dataclass(frozen=True)
class StepBatches:
    """An agent's micro-batches of one step."""

    parts: tuple[MicroBatch, ...]
    number: int | None = None  # of the step within its epoch, if known
    samples_per_position: float = 1.0
    is_whole: bool = False  # whether no agent has cut a micro-batch
    num_padded: int = 0  # filler at the end, which a loop receives only if it has not yet stepped


def whole_batches(start: int, stop: int, total: int, num_batches: int) -> list[int]:
    """Return the micro-batches whose middles lie in a share, from `start` to `stop` of `total`.

    >>> whole_batches(0, 6, 8, 4), whole_batches(6, 8, 8, 4), whole_batches(6, 8, 8, 1)
    ([0, 1, 2], [3], [])
    """
    middles = ((2 * at + 1) * total // (2 * num_batches) for at in range(num_batches))
    return [at for at, middle in enumerate(middles) if start <= middle < stop]


def split_step(indices: Sequence[int], num: int, min_samples: int = 1) -> StepBatches:
    """Make a step of `num` micro-batches, regardless of the batches that the loader would form."""
    parts = split_batch(indices, num, min_samples)
    copies = sum(map(len, parts)) // len(indices)
    return StepBatches(tuple(MicroBatch(part, copies) for part in parts))


def split_batch(
    indices: Sequence[int], num: int, min_samples: int = 1
) -> tuple[Sequence[int], ...]:
    """Split the samples of a step into `num` micro-batches of about equal size.

    If one would have fewer than `min_samples`, each gets all samples, which gives the same mean
    gradient.

    >>> split_batch([7, 8, 9], 2), split_batch([7], 2), split_batch([7, 8, 9], 2, min_samples=2)
    (([7, 8], [9]), ([7], [7]), ([7, 8, 9], [7, 8, 9]))
    """
    if len(indices) < min_samples * num:
        return (indices,) * num
    size, num_larger = divmod(len(indices), num)
    stops = [size * at + min(at, num_larger) for at in range(num + 1)]
    return tuple(indices[a:b] for a, b in pairwise(stops))


class MicroBatchWeights:
    """Weights accumulated gradients by rescaling their sum between backward passes.

    The script divides its loss by `num_per_step`. The result is the mean over the whole step.

    >>> import torch
    >>> parameter = torch.zeros(1, requires_grad=True)
    >>> weights = MicroBatchWeights(lambda: [parameter.grad], num_per_step=2)
    >>> for size, gradient in ((3, 4.0), (1, 8.0)):
    ...     weights.begin(size)
    ...     (gradient / 2 * parameter).sum().backward()
    >>> weights.finish()
    >>> parameter.grad
    tensor([5.])
    """

    def __init__(self, get_gradients: Callable[[], list[Tensor]], num_per_step: int) -> None:
        self._get_gradients = get_gradients
        self._num_per_step = num_per_step
        self._weights: list[float] = []  # of the step's batches by now
        self.is_summed = False  # whether the losses are sums, which torch adds up correctly
        self.stated: float | None = None  # their sum, if the script has stated one

    def reset(self) -> None:
        """Begin a new step."""
        self._weights = []
        self.stated = None

    def begin(self, num_samples: float) -> None:
        """Begin the next micro-batch."""
        if self._weights:
            self._scale(self._weights[-1] / num_samples)
        self._weights.append(num_samples)

    def state(self, weight: float) -> None:
        """Set the weight of the current micro-batch, before its backward pass."""
        weight = max(MIN_WEIGHT, weight)
        if len(self._weights) > 1:
            self._scale(self._weights[-1] / weight)
        if self._weights:
            self._weights[-1] = weight
            self.stated = sum(self._weights)

    def level(self, weight: float) -> None:
        """Give all batches of the step one weight, and undo the scaling of the first gradient."""
        if self._weights:
            self._scale(self._weights[-1] / self._weights[0])
            self._weights = [weight] * self._num_per_step
            self.stated = self.stated and sum(self._weights)

    def finish(self) -> None:
        """Turn the sum of all batches into their mean."""
        if self._weights:
            self._scale(self._weights[-1] * self._num_per_step / sum(self._weights))
        self._weights = []  # several optimizers may call this for one step

    def _scale(self, factor: float) -> None:
        if factor != 1.0 and not self.is_summed and (gradients := self._get_gradients()):
            with rescaling():
                foreach_mul_(gradients, factor)
