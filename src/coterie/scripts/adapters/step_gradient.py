"""Weights an agent's losses, so that the agents' mean is the gradient of one machine.

A step with a single batch needs no scaling: the agent states how many targets its loss is a mean
of. With several batches, each one is a mean of its own. The loss of a part is then multiplied by
the fraction of the batch's targets that the part holds.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn

from coterie.scripts.adapters.script_batches import Items
from coterie.scripts.user_loop.losses.autograd_graph import StandardLoss
from coterie.scripts.user_loop.losses.cut_trial import Combine
from coterie.scripts.user_loop.losses.loss_check import UNEVEN, LossCheck
from coterie.scripts.user_loop.losses.summed_loss import (
    OFFLOADED,
    LoaderSizes,
    Reduction,
    SummedLosses,
    UnreadableFactor,
)
from coterie.scripts.user_loop.steps.gradient_edits import rescaling
from coterie.scripts.user_loop.steps.step_share import Share
from coterie.tasks.loss_weights import script_weight


@dataclass(frozen=True)
class Part:
    """This agent's samples of one of the script's batches. It may have none."""

    batch: Items
    own: Items
    data: Any = None  # the collated samples, which are repeated if BatchNorm needs two
    num_copies: int = 1
    is_mirrored: bool = False  # whether `data` is the whole batch on which another agent trains


@dataclass(frozen=True)
class _Divisor:
    """What the loss of a part is a mean of."""

    part: Part
    value: float
    counts_labels: bool = False
    is_known: bool = True  # whether it can be computed for the whole batch


class StepGradient:
    """The backward passes of this agent's current step."""

    def __init__(
        self,
        model: nn.Module,
        sizes: LoaderSizes,
        fetch: Callable[[Items], Any],
        check: LossCheck,
    ) -> None:
        self._model = model
        self._sizes = sizes
        self._fetch = fetch
        self._check = check
        self.defined_losses: Combine | None = None  # if the framework divides by all targets
        self.begin(Share())

    def begin(self, share: Share) -> None:
        """Begin a step, of which this agent trains `share`."""
        self._share = share
        self._num_batches = 0
        self._single: _Divisor | None = None
        self._is_normalized = False
        self.has_cut = False  # whether the gradient is right only for a loss that may be cut
        self.weight: float | None = 0.0  # in the agents' mean; None stands for the share's size
        self.loss: Tensor | float = 0.0  # this agent's estimate of the whole step's loss

    def add_batches(self, num: int, get_gradients: Callable[[], list[Tensor]]) -> None:
        """Extend the step. A script that accumulates by itself does so after backward passes."""
        self._num_batches += num
        if self._num_batches > 1 or self._share.keeps_whole:
            self.weight = None
        if self._single is not None:
            factor = self._factor(self._single)
            self._single = None
            self.loss = self.loss * factor
            with rescaling():
                for gradient in get_gradients():
                    gradient.mul_(factor)

    def set_num_targets(self, num: float) -> None:
        """State that each loss is a sum, divided by this agent's targets in the whole step."""
        self._is_normalized = True
        self.weight = num

    def backward(self, part: Part, loss: Tensor, run: Callable[[Tensor], None]) -> None:
        """Call `run` with the weighted loss, unless the part has no targets."""
        reduction = self._read(loss)
        is_whole = len(part.own) == len(part.batch)
        self.has_cut |= self._share.fraction < 1 and (self._is_normalized or not is_whole)
        if self._is_normalized:
            self._run(loss, 1.0, run)
            return
        if is_whole and (self.weight is None or self._share.fraction == 1):
            self.weight = None
            self._run(loss, 1 / self._share.fraction, run)
            return
        num_samples = len(part.own) * part.num_copies
        with ExitStack() as stack:
            sums = SummedLosses(reduction, self._sizes)
            factor = len(part.batch) / num_samples
            try:
                is_sum = stack.enter_context(sums.scaled(loss, num_samples, factor))
            except UnreadableFactor:
                if not self._check.settings.is_exact:
                    raise
                # The check discards this step, which is repeated with whole micro-batches.
                self._check.refuse(OFFLOADED)
                is_sum = False
            divisor = _Divisor(part, len(part.own)) if is_sum else self._divisor(part, loss)
            before = self.loss
            if divisor.value and self._num_batches == 1:
                self._single, self.weight = divisor, divisor.value
                self._run(loss, 1.0, run)
            elif divisor.value:
                self._run(loss, self._factor(divisor), run)
        if is_sum:
            self.loss = before + (self.loss - before) * len(part.batch) / num_samples

    def _read(self, loss: Tensor) -> Reduction:
        if self.defined_losses is None:
            return self._check.read(loss, self._num_batches)
        self._check.read_defined(loss, self.defined_losses)
        return "auto"

    def _run(self, loss: Tensor, factor: float, run: Callable[[Tensor], None]) -> None:
        weighted = loss if factor == 1.0 else loss * factor
        self.loss = self.loss + weighted.detach().sum()
        run(weighted)

    def _divisor(self, part: Part, loss: Tensor) -> _Divisor:
        num_labels = script_weight(self._model, part.data)
        value = num_labels
        is_even = True
        if (standard := StandardLoss.of(loss)) and (total := standard.total_weight) is not None:
            value, is_even = (
                total,
                total == (standard.target.numel() if num_labels is None else num_labels),
            )
        if value is None:
            return _Divisor(part, len(part.own))
        return _Divisor(part, value / part.num_copies, num_labels is not None, is_even)

    def _factor(self, divisor: _Divisor) -> float:
        part = divisor.part
        fraction = len(part.own) / len(part.batch)
        if fraction < 1 and not divisor.is_known:
            self._check.refuse(UNEVEN)
        elif fraction < 1 and divisor.counts_labels:
            # A collator that masks tokens at random may give the whole batch fewer labels.
            num_labels = script_weight(self._model, self._fetch(part.batch)) or 0.0
            fraction = divisor.value / max(divisor.value, num_labels)
        return fraction / self._share.fraction
