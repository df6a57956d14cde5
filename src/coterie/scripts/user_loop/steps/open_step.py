"""Tracks the micro-batches of one step, from the first fetch until the optimizer step.

A script may fetch batches before it has trained on the earlier ones. They then wait in line, and
each backward pass belongs to the oldest one.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import ExitStack

import torch
from torch import Tensor, nn

from coterie.scripts.user_loop.losses.autograd_graph import walk
from coterie.scripts.user_loop.proxies import GradientVersions, gradient_versions
from coterie.scripts.user_loop.steps.gradient_reads import reading_unseen
from coterie.scripts.user_loop.steps.micro_batches import (
    MIN_WEIGHT,
    MicroBatch,
    MicroBatchWeights,
    StepBatches,
)
from coterie.scripts.user_loop.weight_watch import ignoring_reads


class OpenStep:
    """A step whose first batch the script has received."""

    def __init__(
        self, data_epoch: int, batches: StepBatches, model: nn.Module, parameters: Sequence[Tensor]
    ) -> None:
        self.data_epoch = data_epoch
        self.batches = batches
        self.parts = batches.parts
        self._model = model
        self._parameters = parameters
        self.num_given = self.num_begun = self.num_backward = 0
        self.num_early_calls = 0  # of `optimizer.step`, before all batches were trained
        self.num_turns = 0  # optimizers that have already stepped
        self.has_queued = False  # whether a batch has waited in line
        self.is_fetched_first = False  # whether all batches came before any backward pass
        self.is_dropped = False  # whether the script has discarded the gradient
        self.is_weight_stated = False  # by the script, for the current batch
        self.is_weight_declared = False  # with `me.weigh`, for any batch
        self.is_summed = False  # whether the losses of the batches add up to that of the step
        self.current_weight = 0.0
        self._inferred: dict[int, float] = {}  # weights of batches that wait
        self._stated: list[float] = []  # the weights that were passed to `weigh`
        self._weights = MicroBatchWeights(self.gradients, len(self.parts))
        self._versions: GradientVersions = []  # when the current batch began
        self._muted = ExitStack()
        self._final: list[tuple[Tensor, Tensor]] = []  # parameters and their saved gradients

    def with_batches(self, batches: StepBatches) -> OpenStep:
        """Return this step, which has not begun, with other shares of the same batches."""
        step = OpenStep(self.data_epoch, batches, self._model, self._parameters)
        step.num_given = self.num_given
        step._inferred = self._inferred
        return step

    @property
    def current(self) -> MicroBatch:
        """The batch to which the next backward pass belongs."""
        return self.parts[self.num_begun - 1]

    @property
    def is_all_given(self) -> bool:
        """Whether the script has fetched all batches of this step."""
        return self.num_given == len(self.parts)

    @property
    def is_untouched(self) -> bool:
        """Whether no backward pass has run on the current batch."""
        return gradient_versions(self._parameters) == self._versions

    @property
    def num_trained(self) -> int:
        """The number of batches that the script has trained on or passed over."""
        return self.num_begun - self.is_untouched

    @property
    def has_finite_gradient(self) -> bool:
        """Whether there is a gradient on which the script could step."""
        gradients = [] if self.is_dropped else self.gradients()
        # `isfinite` would copy each gradient, whereas its largest magnitude takes no memory.
        with reading_unseen(gradients):
            values = [g.coalesce().values() if g.is_sparse else g for g in gradients]
            largest = nn.utils.get_total_norm([each for each in values if each.numel()], math.inf)
        return bool(gradients) and math.isfinite(largest)

    def gradients(self) -> list[Tensor]:
        """Return the gradients that exist."""
        return [p.grad for p in self._parameters if p.grad is not None]

    def give(self) -> Sequence[int]:
        """Put the next batch in line, and return its samples."""
        self.num_given += 1
        return self.parts[self.num_given - 1].indices

    def advance(self, may_wait: bool = False) -> None:
        """Begin the next batch in line. With `may_wait`, only if the current one is trained."""
        if self.num_begun == self.num_given:
            return
        if may_wait and self.num_begun and self.is_untouched:
            self.has_queued = True
            self.is_fetched_first = self.is_all_given and not self.num_backward
            return
        self.close()
        self.num_begun = self.num_begun + 1
        self.is_weight_stated = False
        self.current_weight = self.current.weight
        if not self.current.scale:
            self._mute()
        else:
            self._weights.begin(self.current.weight)
        if self.num_begun in self._inferred:
            self._set_weight(self._inferred[self.num_begun])
        self._versions = gradient_versions(self._parameters)

    def drop_padding(self) -> None:
        """Do without the filler at the end if the script has received all other batches."""
        if not self.has_queued and self.num_given >= len(self.parts) - self.batches.num_padded:
            self.num_given = len(self.parts)

    @ignoring_reads()
    def replace_backward(self, loss: Tensor) -> bool:
        """Add zero gradients for a mirrored batch. Return False if its backward pass has to run.

        It has to unless it reaches exactly the parameters, since a script may read any gradient.
        """
        if not self.current.is_mirrored:
            return False
        trained = [p for p in self._parameters if p.requires_grad]
        leaves = {id(node.variable) for node in walk(loss.grad_fn) if hasattr(node, "variable")}
        is_sparse = any(getattr(each, "sparse", None) is True for each in self._model.modules())
        if is_sparse or leaves != set(map(id, trained)):
            return False
        torch.autograd.backward(trained, [p.new_zeros(()).expand_as(p) for p in trained])
        return True

    def merge(self) -> bool:
        """Attribute the gradient to all batches alike, and return whether that is exact."""
        weights = [each / self.current.copies for each in self._stated] or [
            self._inferred[at] / part.copies if at in self._inferred else part.weight
            for at, part in enumerate(self.parts, 1)
        ]
        self._weights.level(max(MIN_WEIGHT, math.fsum(weights) / len(weights)))
        self.num_begun = self.num_given
        self.has_queued = False
        self._versions = []
        return math.isclose(min(weights), max(weights))

    def weigh(self, weight: float) -> None:
        """Set the weight of the current batch."""
        self._stated.append(weight)
        self._set_weight(weight)

    def _set_weight(self, weight: float) -> None:
        if self.current.scale:
            self.current_weight = weight / self.current.copies
            self._weights.state(self.current_weight)
            self._versions = gradient_versions(self._parameters)

    def infer_weight(self, weight: float) -> None:
        """Set the weight of the batch that was given last."""
        self._inferred[self.num_given] = weight
        if self.num_begun == self.num_given:
            self._set_weight(weight)

    @property
    def has_stated_weight(self) -> bool:
        """Whether the batches count by something other than their samples."""
        return self._weights.stated is not None

    @property
    def weight(self) -> float:
        """The total weight of this agent's batches."""
        return self._weights.stated or math.fsum(part.weight for part in self.parts)

    def protect_gradients(self) -> None:
        """Save the gradients if only filler follows, after which a script would edit them again."""
        if self.current.scale and not any(part.scale for part in self.parts[self.num_begun :]):
            self._final = [(p, p.grad.clone()) for p in self._parameters if p.grad is not None]

    def finish(self, num_leased: int) -> float | None:
        """Leave the mean gradient, and return its weight unless that is the leased samples."""
        for parameter, gradient in self._final:
            parameter.grad = gradient
        self._weights.finish()
        if not self.has_stated_weight and math.isclose(self.weight, num_leased):
            return None
        return max(MIN_WEIGHT, self.weight)

    def close(self) -> None:
        """Undo the effects of a batch that does not count."""
        self._muted.close()

    def _mute(self) -> None:
        for parameter in self._parameters:
            if parameter.requires_grad:
                hook = parameter.register_hook(_zeros)  # type: ignore[no-untyped-call]
                self._muted.callback(hook.remove)
        if not self.current.is_mirrored:
            saved_buffers = [buffer.clone() for buffer in self._model.buffers()]
            self._muted.callback(restore_buffers, self._model, saved_buffers)


@torch.utils.hooks.unserializable_hook  # type: ignore[untyped-decorator]
def _zeros(gradient: Tensor) -> Tensor:
    return torch.zeros_like(gradient)


def restore_buffers(model: nn.Module, saved_buffers: Sequence[Tensor]) -> None:
    """Copy saved values into a model's buffers, except into caches that have been resized."""
    for buffer, saved in zip(model.buffers(), saved_buffers, strict=False):
        if buffer.shape == saved.shape:
            buffer.data.copy_(saved)
