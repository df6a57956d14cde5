"""Weights an agent's losses, so that the agents' mean is the gradient of one machine.

A step with a single batch needs no scaling: the agent states how many targets its loss is a mean
of. With several batches, each one is a mean of its own. The loss of a part is then multiplied by
the fraction of the batch's targets that the part holds.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn

from coterie.agents.adapters.script_batches import Items
from coterie.agents.adapters.step_shares import Share
from coterie.agents.user_loop.summed_loss import (
    SUM_NOTICE,
    LoaderSizes,
    SummedLosses,
    depends_on_samples,
)
from coterie.machine.torch_internals import saved_by
from coterie.tasks.loss_weights import script_weight

MEAN_REDUCTION = 1  # of torch's loss functions
DIVISOR_PROBLEM = (
    "The loss is divided by a number that Coterie cannot compute for the whole batch, so agents "
    "weight it by their samples or labels, and the result may differ from that of one machine. Use "
    "the model's own loss, or a mean over samples."
)
COUPLED_PROBLEM = (
    "The loss relates the samples of a batch to each other, as a contrastive loss or the balancing "
    "loss of a mixture of experts does. Each agent sees only its own samples, so the result "
    "differs from that of one machine. Use one agent, or a loop of your own with me.gather."
)
UNEVEN_PROBLEM = (
    "The script accumulates gradients of a cross-entropy with class weights or ignored labels, so "
    "the result differs slightly from that of one machine. Use a larger batch without accumulation."
)


@dataclass(frozen=True)
class Part:
    """This agent's samples of one of the script's batches. It may have none."""

    batch: Items
    own: Items
    data: Any = None  # the collated samples, which are repeated if BatchNorm needs two
    num_copies: int = 1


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
        report_inexact: Callable[[str], None],
    ) -> None:
        self._model, self._fetch, self._report_inexact = model, fetch, report_inexact
        self._sums = SummedLosses("auto", sizes, self._note_sum)
        self._is_checked = False
        self.begin(Share())

    def begin(self, share: Share) -> None:
        """Begin a step, of which this agent trains `share`."""
        self._share, self._num_batches = share, 0
        self._single: _Divisor | None = None
        self._is_normalized = False
        self.weight: float | None = 0.0  # in the agents' mean; None stands for the share's size
        self.loss: Tensor | float = 0.0  # this agent's estimate of the whole step's loss

    def add_batches(self, num: int, get_gradients: Callable[[], list[Tensor]]) -> None:
        """Extend the step. A script that accumulates by itself does so after backward passes."""
        self._num_batches += num
        if self._num_batches > 1:
            self.weight = None
        if self._single is not None:
            factor, self._single = self._factor(self._single), None
            self.loss = self.loss * factor
            for gradient in get_gradients():
                gradient.mul_(factor)

    def set_num_targets(self, num: float) -> None:
        """State that each loss is a sum, divided by this agent's targets in the whole step."""
        self._is_normalized, self.weight = True, num

    def backward(self, part: Part, loss: Tensor, run: Callable[[Tensor], None]) -> None:
        """Call `run` with the weighted loss, unless the part has no targets."""
        if not self._is_checked and len(part.batch) > 1:
            self._check(part, loss)
        if self._is_normalized or self._share.fraction == 1:
            self.weight = self.weight if self._is_normalized else None
            self._run(loss, 1.0, run)
            return
        num_samples = len(part.own) * part.num_copies
        with self._sums.scaled(loss, num_samples, len(part.batch) / num_samples) as is_sum:
            divisor = _Divisor(part, len(part.own)) if is_sum else self._divisor(part, loss)
            if divisor.value and self._num_batches == 1:
                self._single, self.weight = divisor, divisor.value
                self._run(loss, 1.0, run)
            elif divisor.value:
                self._run(loss, self._factor(divisor), run)

    def _check(self, part: Part, loss: Tensor) -> None:
        """Report an inexact loss at the first step, even if only a later plan divides a batch."""
        self._is_checked, config = True, getattr(self._model, "config", None)
        balances_experts = getattr(config, "output_router_logits", False)
        if balances_experts or compares_samples(loss, len(part.own) * part.num_copies):
            self._report_inexact(COUPLED_PROBLEM)
        if self._num_batches > 1 and not self._is_normalized:
            has_class_weights = saved_by(_cross_entropy_node(loss), "weight", None) is not None
            if has_class_weights or not self._divisor(part, loss).is_known:
                self._report_inexact(UNEVEN_PROBLEM)

    def _run(self, loss: Tensor, factor: float, run: Callable[[Tensor], None]) -> None:
        weighted = loss if factor == 1.0 else loss * factor
        self.loss = self.loss + weighted.detach().sum()
        run(weighted)

    def _divisor(self, part: Part, loss: Tensor) -> _Divisor:
        num_labels = script_weight(self._model, part.data)
        value, is_even = num_labels, True
        if (node := _cross_entropy_node(loss)) is not None:
            value = float(saved_by(node, "total_weight"))
            is_even = value == (num_labels or saved_by(node, "target").numel())
        if value is None:
            return _Divisor(part, len(part.own))
        return _Divisor(part, value / part.num_copies, num_labels is not None, is_even)

    def _factor(self, divisor: _Divisor) -> float:
        part = divisor.part
        fraction = len(part.own) / len(part.batch)
        if fraction < 1 and not divisor.is_known:
            self._report_inexact(UNEVEN_PROBLEM)
        elif fraction < 1 and divisor.counts_labels:
            # A collator that masks tokens at random may give the whole batch fewer labels.
            num_labels = script_weight(self._model, self._fetch(part.batch)) or 0.0
            fraction = divisor.value / max(divisor.value, num_labels)
        return fraction / self._share.fraction

    def _note_sum(self, text: str) -> None:
        if text != SUM_NOTICE:
            self._report_inexact(DIVISOR_PROBLEM)


def _cross_entropy_node(loss: Tensor) -> Any:
    """Return the autograd node of a loss that is a multiple of torch's mean cross-entropy."""
    node: Any = loss.grad_fn
    while type(node).__name__.startswith(("MulBackward", "DivBackward", "ToCopyBackward")):
        inputs = [child for child, _ in node.next_functions if child is not None]
        node = inputs[0] if len(inputs) == 1 else None
    is_found = type(node).__name__.startswith("NllLoss")
    return node if is_found and saved_by(node, "reduction", None) == MEAN_REDUCTION else None


def compares_samples(loss: Tensor, num_samples: int) -> bool:
    """Return whether a loss depends on a matrix of similarities between the samples of its batch.

    >>> import torch
    >>> embedded = nn.Linear(2, 3)(torch.ones(3, 2))
    >>> compares_samples((embedded @ embedded.T).mean(), 3)
    True
    >>> compares_samples(nn.Linear(3, 3, bias=False)(embedded).mean(), 3)
    False
    """
    sizes = {num_samples * num_views for num_views in (1, 2, 3)}
    waiting: list[Any] = [loss.grad_fn] if loss.grad_fn else []
    seen = set(waiting)
    while waiting:
        node = waiting.pop()
        inputs = [child for child, _ in node.next_functions if child is not None]
        if type(node).__name__.startswith("MmBackward") and len(inputs) == 2:
            left, right = (saved_by(node, f"{side}_sym_sizes", (0, 0)) for side in ("self", "mat2"))
            if {left[0], right[1]} <= sizes and all(map(depends_on_samples, inputs)):
                return True
        waiting += set(inputs) - seen
        seen.update(inputs)
    return False
