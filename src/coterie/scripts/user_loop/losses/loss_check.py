"""Finds out whether agents may cut a script's micro-batches without changing its gradient.

A run begins with whole micro-batches. An agent that has seen only known losses for a few steps
tells the coordinator, whose blocks then allow cuts for all agents at once. Every later loss is
checked too, because a script may change it. A loop that sees whole batches may have any loss, and
`DividedCalls` checks its model instead.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from functools import partial
from typing import Any, NoReturn

import torch
from torch import Tensor, nn

from coterie.cluster.transport.control.messages import BatchDivision
from coterie.errors import JobError
from coterie.machine.dependencies.torch_internals import (
    BatchNorm,
    saved_by,
    uncompiled,
)
from coterie.machine.dependencies.torch_modules import base_model
from coterie.scripts.user_loop.calls.divided_calls import HOOKS, DividedCalls
from coterie.scripts.user_loop.losses import autograd_graph as graph
from coterie.scripts.user_loop.losses.autograd_graph import Node, StandardLoss
from coterie.scripts.user_loop.losses.cut_trial import (
    Combine,
    CutTrial,
    outputs_and_targets,
    own_losses,
)
from coterie.scripts.user_loop.losses.model_calls import ModelCalls, SavedWeights, limits_embeddings
from coterie.scripts.user_loop.losses.summed_loss import LoaderSizes, Reduction
from coterie.scripts.user_loop.steps.gradient_edits import GradientWatch
from coterie.scripts.user_loop.steps.gradient_reads import ReadWatch
from coterie.scripts.user_loop.steps.step_collectives import Peers
from coterie.tasks.loss_weights import script_weight

NUM_TRIAL_STEPS = 5
NOT_STANDARD = "the loss is not exactly one standard PyTorch loss"
NOT_ON_BATCH = "the loss does not take the model's output on the batch and the batch's own targets"
SCALED = "the loss has a factor or weights that may depend on the batch"
UNEVEN = "each accumulated cross-entropy has its own divisor, due to class weights or padding"
BATCH_NORM = "BatchNorm relates the samples of a batch to each other"
REFUTED = "the parts of a batch gave another result than the whole batch in a test"
DECLARED = 'the reduction is declared as "other"'
LINKED = "the loop fetches batches early or carries state between them"
DETERMINISTIC = "a deterministic run cannot change how it divides them"
EDITED = "the script changes gradients before the optimizer step"
_DECLARE = "declare a mean or a sum over independent samples with `--set loss_reduction=mean|sum`"
READ = "the script reads its gradients or their norm before the optimizer step"
BUFFERS = "the forward pass changes buffers or parameters of the model"
TURNS = "several optimizers step in turns"
_NEED_MAIN = (
    EDITED,
    READ,
    HOOKS,
)  # The script observes its backward pass, which mirrors leave out.
_DECLARE_SHARES = (
    "give the loop only each agent's samples with `--set loss_reduction=mean|sum` if its loss is a "
    "mean or a sum over independent samples and it prints no totals of training batches"
)
WHOLE_ADVICE = (
    "Agents train on whole micro-batches, because {problem}. {limit} For more parallelism, "
    "{remedies}."
)
EDITED_ADVICE = (
    f"One agent computes each step, because {EDITED}. For more parallelism, remove backward "
    "hooks, add penalties to the loss, and clip once in each step, by passing all of "
    "`model.parameters()` to `clip_grad_norm_` or `clip_grad_value_`."
)
READ_ADVICE = (
    f"One agent computes each step, because {READ}. For more parallelism, read them only after "
    "`optimizer.step()`."
)
APPROXIMATE_WARNING = (
    "The strategy that you have named cuts micro-batches although {problem}, so the result only "
    "approximates that of one machine. Remove --strategy to keep them whole{remedy}."
)
HOOK_WARNING = (
    "A gradient hook of the script sees only each agent's part of the gradient, because the "
    "loss's reduction is declared. Unless the hook is linear, as a mask is, the result differs "
    "from that of one machine. Remove the declaration to let one agent compute each step."
)
CHANGED_ERROR = (
    "Agents have already divided this step, but now {problem}, so the step would not be exact. "
    "To avoid this, run with {remedy}."
)
_KEEPING_ROWS = {
    *("View", "UnsafeView", "ReshapeAlias", "Squeeze", "Unsqueeze", "Clone", "ToCopy", "Alias"),
    *("Sigmoid", "Tanh"),
}


class UnknownLoss(Exception):
    """Says why a loss may not be cut."""


@dataclass(frozen=True)
class CheckSettings:
    """What the job and the script have stated, and how the check reaches the run."""

    reduction: Reduction
    is_exact: bool  # whether micro-batches are cut only where that gives the same gradient
    is_deterministic: bool
    tell: Callable[[BatchDivision], None]
    warn: Callable[[str], None]
    get_peers: Callable[[], Peers | None] | None = None  # if the loop sees whole batches
    seed: int = 0
    must_match: bool = False  # whether the user has asked for the very result of one machine
    has_own_steps: bool = False  # whether the user has asked that each agent takes its own steps


class LossCheck:
    """Checks each loss of one script, from `watch` over `read` to `end_step`."""

    def __init__(
        self,
        model: nn.Module,
        sizes: LoaderSizes,
        fetch: Callable[[Sequence[Any]], Any],
        settings: CheckSettings,
        is_framework: bool,
    ) -> None:
        self._model = uncompiled(model)
        self._calls = ModelCalls(model)
        self._sizes = sizes
        self._fetch = fetch
        self.settings = settings
        self._is_framework = is_framework
        self._is_declared = settings.reduction in ("mean", "sum")
        shared = () if is_framework else nn.SyncBatchNorm
        norms = (each for each in model.modules() if isinstance(each, BatchNorm))
        self._norms = [each for each in norms if not isinstance(each, shared)]
        self.problem = DECLARED if settings.reduction == "other" else ""
        self._is_confirmed = self._is_declared and not self._norms
        self.calls: DividedCalls | None = None
        if settings.get_peers is not None:
            self.calls = DividedCalls(model, settings.seed, settings.get_peers, self._restart_whole)
            self.calls.refuse(self.problem)
            self._norms = []
            self._is_confirmed = settings.is_deterministic
        elif settings.is_exact and settings.is_deterministic and not self._is_confirmed:
            self.refuse(DETERMINISTIC)
        self._batch: Any = None
        self._items: Sequence[Any] = ()
        self._buffers: list[tuple[Tensor, Tensor]] = []  # and their values before the batch
        self._weights: SavedWeights | None = None
        self._first_weights: list[Tensor] | None = None
        self._first_terms: set[str] | None = None
        self._trial: CutTrial | None = None
        self._num_steps = 0
        self.is_testing = False  # whether this agent runs the model without the others
        self._is_unread = self._has_read = self._needs_trial = False

    @property
    def first_division(self) -> BatchDivision:
        """The division of the first step, which shows linked batches and edited gradients."""
        division = self._division(self._sizes.accumulate if self._is_framework else 1)
        return self._division(1) if division.cuts == "untested" else division

    def _division(self, num_parts: int) -> BatchDivision:
        """Return what is known so far, for steps that have so many independent micro-batches."""
        calls = self.calls
        division = partial(BatchDivision, num_parts=num_parts, divides_calls=calls is not None)
        if self.problem == DECLARED:
            return division(cuts="never")
        if self.problem and self.settings.is_exact:
            advice = self._advice(num_parts)
            return division(cuts="never", advice=advice, needs_main=self.problem in _NEED_MAIN)
        if self.problem:
            return division(cuts="inexact")
        if self.settings.is_exact and not self._is_confirmed:
            return division(cuts="untested", needs_main=calls is not None)
        if calls is None:
            return division(cuts="exact")
        return division(
            cuts="exact", num_exchanges=calls.num_exchanges, exchanged_bytes=calls.num_bytes
        )

    def refuse(self, problem: str) -> None:
        """Note a reason against cuts. The first one holds for the rest of the run."""
        self.problem = self.problem or problem
        if self.calls is not None:
            self.calls.refuse(problem)

    def watching(self, edits: GradientWatch, is_filler: bool) -> AbstractContextManager[None]:
        """Return the context of a backward pass, after which an exact run looks for edits."""
        if self.settings.is_exact and self._is_declared and not is_filler:
            edits.note_hooks()
        if self.calls is not None and edits.reads is None:
            edits.reads = ReadWatch()
        counts_hooks = not (is_filler or self._is_declared)
        return edits.backward(counts_hooks) if self.settings.is_exact else nullcontext()

    def read_edits(self, edits: GradientWatch, is_shared: bool) -> None:
        """Check a step's gradient. Raise JobError if it was edited and is only a part."""
        edits.compare()
        edits.forget()
        if self.settings.has_own_steps:  # The agent's gradient is then the whole one of its step.
            return
        if is_shared and self._is_declared and edits.has_hooks:
            self.settings.warn(HOOK_WARNING)
        is_part = is_shared or bool(self.calls and self.calls.has_divided)
        edits.has_edits |= edits.has_own_selection and is_part
        edits.has_own_selection = False
        if (edits.has_edits and self.settings.is_exact) or (edits.reads and edits.reads.has_read):
            self.refuse(EDITED)
            self.problem = EDITED if edits.has_edits else READ
            if is_part:
                self._request_restart(self._division(1), "`--agents 1`")

    def _restart_whole(self) -> NoReturn:
        assert self.calls is not None
        self.refuse(self.calls.problem)
        division = self._division(self._sizes.accumulate)
        self._request_restart(division, "`--set loss_reduction=other`")

    def _request_restart(self, division: BatchDivision, remedy: str) -> NoReturn:
        """End the script before its step. The error counts only if the run does not restart."""
        reason = CHANGED_ERROR.format(problem=self.problem, remedy=remedy)
        self.settings.tell(division.model_copy(update={"restart_reason": reason}))
        raise JobError(reason)

    def note_linked_batches(self, has_weights: bool) -> None:
        """Note that losses cannot be matched with batches, so that cuts need a declaration."""
        if not (self._is_declared or has_weights or self.calls):
            self.refuse(LINKED)
        self.accept()

    def watch(self, batch: Any, items: Sequence[Any]) -> None:
        """Note the batch that the script trains on next, and the samples that it was made of."""
        if not (self.problem or self._is_declared or self.calls):
            self._batch = batch
            self._items = items
            self._is_unread = True
            self._calls.watch(batch)
            if self.settings.is_exact and not self._is_confirmed:
                self._buffers = [(each, each.clone()) for each in self._model.buffers()]
                self._weights = SavedWeights(self._model)

    def read(self, loss: Tensor, num_batches: int, is_linked: bool = False) -> Reduction:
        """Check a loss before its backward pass. Return its reduction, or "auto" if it is unknown.

        `num_batches` counts the step's micro-batches, and `is_linked` says that the loss may depend
        on others than the watched one.
        """
        try:
            if self._is_declared:
                return self.settings.reduction
            if self.calls is not None:
                return "auto"
            if is_linked or self.problem:
                raise UnknownLoss(LINKED)
            if not self._is_framework and graph.is_gathered(loss.grad_fn):
                return "mean"  # every agent has computed the whole loss
            return self._read_standard(loss, num_batches)
        except UnknownLoss as unknown:
            self.refuse(str(unknown))
            return "auto"
        finally:
            self.accept()

    def read_defined(self, loss: Tensor, combine: Combine) -> None:
        """Check a loss that the framework defines as a sum, divided by the targets of a step."""
        if not (self.problem or self._is_declared):
            nodes = graph.walk(loss.grad_fn, _is_arithmetic)
            terms = {graph.kind(node) for node in nodes if not _is_arithmetic(node)}
            self._first_terms = self._first_terms or terms
            # A balancing loss is too small for the numerical test to find in half precision.
            config = getattr(self._model, "config", None)
            if terms != self._first_terms or getattr(config, "output_router_logits", False):
                self.refuse(NOT_STANDARD)
            self._plan_trial(loss, combine, is_defined=True)
        self.accept()

    def accept(self) -> None:
        """Finish the watched batch. Call only this if the script has stated its loss's weight."""
        self._calls.stop()
        self._batch = None
        self._is_unread = False
        self._has_read = True
        if any(norm.training or norm.running_mean is None for norm in self._norms):
            self.refuse(BATCH_NORM)
        buffers, self._buffers = self._buffers, []
        weights, self._weights = self._weights, None
        has_changed = weights and (weights.have_changed or limits_embeddings(self._model))
        if has_changed or not all(torch.equal(*pair) for pair in buffers):
            self.refuse(BUFFERS)

    def end_step(self, num_parts: int, has_cut: bool, can_repeat: bool = False) -> bool:
        """Tell the run what is known, and return whether this agent's gradient may be used.

        If it may not, all scripts restart, unless the step can be repeated without the script.
        """
        if self._is_unread:  # its gradient did not come from `loss.backward()`
            self.refuse(NOT_STANDARD)
            self.accept()
        self._num_steps = self._num_steps + self._has_read
        if self.calls is not None:
            self.calls.end_step()
            self.problem = self.problem or self.calls.problem
            self._is_confirmed |= self.calls.num_exchanges > 0
            has_cut = self.calls.has_cut
        self._has_read = False
        if self._num_steps >= NUM_TRIAL_STEPS:
            self._confirm()
        division = self._division(1 if self.problem in (*_NEED_MAIN, BUFFERS) else num_parts)
        self.settings.tell(division)
        is_wrong = bool(self.problem) and has_cut and self.settings.is_exact
        if is_wrong and not can_repeat:
            self._request_restart(division, "`--set loss_reduction=other`")
        if self.problem and has_cut and not is_wrong:
            remedy = "" if self.problem in (BATCH_NORM, DECLARED) else f", or {_DECLARE}"
            self.settings.warn(APPROXIMATE_WARNING.format(problem=self.problem, remedy=remedy))
        return not is_wrong

    def _advice(self, num_parts: int) -> str:
        if self.problem == EDITED:
            return EDITED_ADVICE
        if self.problem == READ:
            return READ_ADVICE
        can_accumulate = self.problem not in (LINKED, TURNS, BUFFERS, HOOKS)
        remedies = ["accumulate more micro-batches in each step"] if can_accumulate else []
        if self.calls is not None:
            remedies.append(_DECLARE_SHARES)
        elif self.problem not in (BATCH_NORM, BUFFERS):
            remedies.append(_DECLARE)
        if self._is_framework:
            remedies.append("use `--script-mode real-ranks`")
        elif self.problem == BATCH_NORM:
            remedies.append("convert the model to SyncBatchNorm")
        agents = f"At most {num_parts} agents" if num_parts > 1 else "Only one agent"
        limit = f"{agents} can work on a step."
        remedy = ", or ".join(remedies)
        return WHOLE_ADVICE.format(problem=self.problem, limit=limit, remedies=remedy)

    def _confirm(self) -> None:
        trial, self._trial = self._trial, None
        self.is_testing = True
        if trial and not self.problem and not trial.passes(self._model, self._fetch):
            self.refuse(REFUTED)
        self.is_testing = False
        self._is_confirmed |= trial is not None or not self._needs_trial

    def _plan_trial(self, loss: Tensor, combine: Combine, is_defined: bool) -> None:
        if self.settings.is_exact and not self._is_confirmed:
            self._needs_trial = self._sizes.batch_size > 1
            if len(self._items) > 1:
                self._trial = CutTrial(
                    combine, self._items, graph.rounding_tolerance(loss), is_defined
                )

    def _read_standard(self, loss: Tensor, num_batches: int) -> Reduction:
        if (standard := StandardLoss.of(loss)) is None:
            raise UnknownLoss(NOT_STANDARD)
        target = self._calls.locate(standard.target)
        own_loss = self._calls.find([*standard.above, standard.node])
        # A Hugging Face model derives the targets from its labels, for example by shifting them.
        is_defined = own_loss is not None and hasattr(
            base_model(uncompiled(own_loss.module)), "loss_type"
        )
        outputs = [*graph.walk(graph.operands(standard.node)[0], _keeps_rows)]
        num_labels = script_weight(self._model, self._batch) if num_batches > 1 else None
        if target and (call := self._calls.find(outputs)):
            combine = outputs_and_targets(call, target)
        elif own_loss and (target or is_defined):
            combine = own_losses(own_loss, num_batches == 1 or num_labels is not None)
        else:
            raise UnknownLoss(NOT_ON_BATCH)
        self._check_scale(standard, num_batches)
        num_targets = standard.target.numel()
        if num_labels is not None and num_targets > len(self._items):
            num_targets = round(num_labels)
        if num_batches > 1 and standard.total_weight not in (None, num_targets):
            raise UnknownLoss(UNEVEN)
        self._plan_trial(loss, combine, is_defined)
        return "sum" if standard.is_sum else "mean"

    def _check_scale(self, standard: StandardLoss, num_batches: int) -> None:
        """Allow only a division by the accumulated batches, and class weights that stay fixed."""
        divisors = {self._sizes.accumulate, num_batches}
        factor = standard.factor
        if standard.is_sum:  # the script may have divided by `len(batch)`
            divisors.discard(self._sizes.batch_size)
        if not any(math.isclose(factor * each, 1, rel_tol=1e-6) for each in {1, *divisors}):
            raise UnknownLoss(SCALED)
        saved = (saved_by(standard.node, name, None) for name in ("weight", "pos_weight"))
        weights = [each for each in saved if each is not None]
        if (first := self._first_weights) is None:
            self._first_weights = [each.clone() for each in weights]
        elif len(weights) != len(first) or not all(map(torch.equal, weights, first)):
            raise UnknownLoss(SCALED)


def _keeps_rows(node: Node) -> bool:
    if graph.kind(node) == "LogSoftmax":
        result = saved_by(node, "result")
        has_rows = result is not None and result.dim() > 1
        return has_rows and saved_by(node, "dim") in (1, -1, 2**64 - 1)
    return graph.kind(node) in _KEEPING_ROWS


def _is_arithmetic(node: Node) -> bool:
    return graph.kind(node) in ("Add", "Sub", "ToCopy") or graph.is_scaling(node)
