"""Connects a script's training loop to the worker thread.

The worker requests gradients (see `UserLoop`), and the prepared loader and optimizer respond from
the script. This module decides what the script's fetches, backward passes and steps mean.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from coterie.cluster.transport.control.messages import BatchDivision
from coterie.errors import JobError, NonFiniteError, TrainingError
from coterie.scripts.user_loop.batches.batch_order import BatchOrder
from coterie.scripts.user_loop.batches.read_ahead import (
    EARLY_STEP_ERROR,
    STRATEGY_ERROR,
    TOO_FAR_ERROR,
    UNEQUAL_PARTS_PROBLEM,
    UNMATCHED_ERROR,
    Pace,
)
from coterie.scripts.user_loop.batches.step_supply import Prefetch, StepSupply
from coterie.scripts.user_loop.calls.divided_calls import DividedCalls
from coterie.scripts.user_loop.losses.autograd_graph import StandardLoss
from coterie.scripts.user_loop.losses.loss_check import LossCheck
from coterie.scripts.user_loop.losses.summed_loss import Reduction, SummedLosses
from coterie.scripts.user_loop.proxies import OptimizerProxy, SteppedByScript
from coterie.scripts.user_loop.steps.open_step import OpenStep, restore_buffers
from coterie.scripts.user_loop.steps.script_calls import Clip, SeenLoss, clip_norm
from coterie.scripts.user_loop.steps.whole_round import WholeRound
from coterie.scripts.user_loop.thread_handoff import (
    EpochRequest,
    StartWorker,
    StepRequest,
)
from coterie.training.optimizer_state import needs_closure
from coterie.training.parameter_vector import named_parameters
from coterie.training.user_loop import (
    LoopEnded,
    ScriptRaised,
    StepSkipped,
    Successor,
)

MAX_DROPPED_BATCHES = 20  # in a row: a gradient scaler has found its scale by then
MAX_LATE_EPOCHS = 10_000  # that a script may begin after the run has ended
SIZE_MISMATCH = re.compile(r"hidden.*size|batch[ _]size|sizes? of tensor", re.IGNORECASE)
CARRIED_STATE_WARNING = (
    "Each agent receives only its part of a batch, whose size can change. If the script carries "
    "state from batch to batch, pass stable_shares=True to me.prepare, and reset that state when "
    "its size differs from the batch's, as it does after an agent joins or leaves."
)
MOVED_ROWS_WARNING = (
    "An agent has joined or left within an epoch, so rows of the batch have moved between agents. "
    "If the script carries a hidden state from batch to batch, that state did not move with them. "
    "Reset it when the size of the batch changes, or run with --agents 1 for an exact result."
)
SKIPPED_SHARE_WARNING = (
    "An agent has skipped its share of a step, as GradScaler does after an overflow. Each agent "
    "decides this for itself, so the weights may differ from those of one machine. To avoid "
    "overflows, lower the scaler's init_scale and raise its growth_interval, or use bfloat16."
)
UNUSED_PARAMETER_ERROR = (
    "A step has left a parameter unused, and the script does not call `zero_grad`, so Coterie "
    "cannot tell whether momentum and weight decay should still move it. Call "
    "`optimizer.zero_grad(set_to_none=False)` to keep it moving, or else `optimizer.zero_grad()`."
)
NO_STEP_ERROR = (
    "The script takes batches from the prepared loader without calling optimizer.step(). If it "
    "skips batches that are smaller than batch_size, remove that check, because each agent "
    "receives only its part of a batch."
)
NO_BATCH_ERROR = (
    "The script calls optimizer.step() without a new batch from the prepared loader. Call it once "
    "for each batch. Replace `itertools.cycle(loader)`, which repeats stored batches, with a "
    "generator that runs `while True: yield from loader`."
)
LATE_TURN_ERROR = (
    "The script calls optimizer.step() without a new batch, although all its optimizers have "
    "stepped on the last one. Take a new batch for each further step, and do not use "
    "`itertools.cycle(loader)`, which repeats stored batches."
)
LEFT_EPOCH_ERROR = (
    "The script has left its loader within an epoch, and trains on it again. Coterie cannot skip "
    "the rest of an epoch, so the batches would differ from those of plain Python. Keep one "
    "iterator over the loader, or give the loader a `Subset` with the samples of one epoch."
)


class EarlySteps(Protocol):
    """Optimizers that may step before the round's exchange."""

    def end_step(self) -> None: ...

    def undo(self) -> None: ...


class ScriptLoop(StepSupply):
    """The state of a script's training loop on one agent."""

    may_stream = True  # whether a gradient is final when its backward pass has computed it

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer,
        batch_size: int,
        accumulate: int = 1,
        order: BatchOrder | None = None,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        super().__init__(model, optimizer, batch_size, accumulate, order, warn)
        self.is_in_epoch = False
        self.max_norm = math.inf  # to clip the gradient to before a step
        self._clips: list[Clip] = []  # that the script asked for since the last batch
        self.loss = math.nan  # of the current batch, if the loop reports it
        self.seen_loss = SeenLoss()  # of the current step, where it does not
        self.weight: float | None = None  # of the last step, if it is not the leased samples
        self.has_stepped = False  # in this epoch
        self.turns: EarlySteps | None = None
        self._kept_ids: set[int] = set()  # of the parameters whose `zero_grad` leaves zeros
        self._calls_zero_grad = False
        self._applied: list[tuple[Tensor, Tensor]] = []  # parameters with their gradients
        self._shown: list[Tensor] = []  # parameters that have the last step's gradient
        self._is_step_unclear = False  # whether it matters how the script clears its gradients
        self._used_ids: set[int] = set()  # of the parameters that had a gradient in any step
        self._row_holders: tuple[int, set[str]] = -1, set()  # the latest step's epoch and agents
        self._num_dropped = 0  # batches in a row whose gradient the loop discarded
        self._num_late_epochs = 0  # begun after the run has ended
        self._last_step: tuple[int, int | None] = -1, None  # its epoch and number
        self._has_left_epoch = False
        self._init_reading()
        self.summed_losses = SummedLosses()
        self.loss_check: LossCheck | None = None
        self.report_inexact = warn
        self.before_first_batch: Callable[[], None] = lambda: None  # of each step
        self.on_step_in_late_epoch: Callable[[], None] = lambda: None
        self.on_late_epoch: Callable[[], None] = lambda: None
        self.on_cut_step: Callable[[], None] = lambda: None
        self.batch_ratio = 1.0
        self._loss_factor = 1.0  # turns this agent's summed loss into that of the whole batch

    def _init_reading(self) -> None:
        self.num_step_calls = 0
        self.is_reading = False  # whether the script holds a batch that is not for training
        self.num_ignored_steps = 0  # on such batches
        self.has_missed_step = False  # whether it last began to read after a backward pass
        self.is_peeking = False  # whether the script has begun an iteration and not yet stepped
        self._is_merge_assumed = False  # that a loss covers all batches that were fetched for it
        self._is_discarding, self._discarded = False, ExitStack()
        self.is_idle = False  # whether the script's latest step was outside of the run's steps

    # -- called by the worker ---------------------------------------------------------------------

    @property
    def has_single_backward(self) -> bool:
        """Whether a step takes one batch, and its gradient is exchanged only once."""
        is_single = self.may_stream and self.accumulate == 1 and self.turns is None
        return is_single and self.calls is None

    @property
    def calls(self) -> DividedCalls | None:
        """The model's calls, if the loop sees whole batches on every agent."""
        return self.loss_check.calls if self.loss_check else None

    @property
    def _must_match(self) -> bool:
        return self.loss_check is not None and self.loss_check.settings.must_match

    @property
    def first_division(self) -> BatchDivision | None:
        """How agents may divide a step before any loss was seen."""
        return self.loss_check.first_division if self.loss_check else None

    @property
    def mirrors(self) -> bool:
        if self.calls is not None:
            return True
        if not (self.keeps_whole and self.loss_check):
            return False
        return self.loss_check.settings.is_exact or self.loss_check.settings.reduction == "other"

    @property
    def needs_whole_filler(self) -> bool:
        division = self.first_division  # A returning script has not yet been told about cuts.
        return self.mirrors or (division is not None and division.cuts in ("untested", "never"))

    @property
    def has_clips(self) -> bool:
        """Whether the next gradient will be clipped."""
        return bool(self._clips) or math.isfinite(self.max_norm)

    def begin_round(self) -> None:
        """Let a loop that sees whole batches take all steps of the round, as if it were alone."""
        self.whole_round = None
        if self.calls and self.round_plan and self.num_positions and not self.keeps_whole:
            self.whole_round = whole = WholeRound(self.round_plan, self.num_positions)
            self.round_plan = whole.solo_plan
            self.batch_ratio = 1.0
            self.upcoming_batches = self._upcoming_whole_steps

    def _upcoming_whole_steps(self) -> list[range]:
        assert self.whole_round is not None
        number = (self.open_step and self.open_step.batches.number) or 0
        return [each for each in map(self.whole_round.positions, (number, number + 1)) if each]

    @property
    def num_unseen_steps(self) -> int | None:
        """The remaining steps of the round, if the loop sees all of them."""
        return None if self.whole_round is None else len(self.whole_round.unseen)

    def compute_gradient(self, indices: Sequence[int], data_epoch: int) -> float:
        if (whole := self.whole_round) is None:
            return super().compute_gradient(indices, data_epoch)
        number = indices[0] // whole.grid
        while whole.unseen and whole.unseen[0] < number:
            with suppress(StepSkipped):
                self.idle_step(data_epoch)
        if whole.unseen:
            whole.unseen.popleft()
        try:
            return super().compute_gradient(whole.positions(number), data_epoch)
        except LoopEnded:
            whole.unseen.clear()
            raise

    def idle_step(self, data_epoch: int, followed_by: Successor = "next step") -> None:
        """Let the script take a step whose gradient does not count, and leave no gradient."""
        positions: Sequence[int] = ()
        if (whole := self.whole_round) and whole.unseen and followed_by == "next step":
            positions = whole.positions(whole.unseen.popleft())
        self.optimizer.zero_grad()
        try:
            self.handoff.ask(StepRequest(data_epoch, positions, followed_by))
        finally:
            self.optimizer.zero_grad()

    def undo_turns(self) -> None:
        """Undo the script's optimizer steps and mirrored batches in a round that is cancelled."""
        restore_buffers(self.model, self._first_buffers[1])  # before a new agent receives them
        if self.turns is not None:
            self.turns.undo()

    def finish_gradient(self) -> None:
        """Apply the clipping that the script requested to the combined gradient."""
        self.edits.forget()
        self._is_step_unclear = not self._calls_zero_grad and self._skips_moving_parameter()
        for clip in self._clips:
            clip()
        if self.open_step is not None:  # a turn, after which the script clips anew
            self._clips = []
        if math.isfinite(self.max_norm):
            clip_norm(self.model.parameters(), self.max_norm)
        self._keep_applied()

    def _keep_applied(self) -> None:
        """Keep the optimizer's gradient, which the script may read after its step."""
        if self.turns is None and self._prefetch is None:
            self._applied = [(p, p.grad) for p in self._parameters if p.grad is not None]

    def _show_applied(self) -> None:
        for parameter, gradient in self._applied:
            parameter.grad = gradient
        self._shown, self._applied = [parameter for parameter, _ in self._applied], []

    def hide_applied(self) -> None:
        """Clear the last step's gradient, unless the script has done that."""
        while self._shown:
            self._shown.pop().grad = None

    def _skips_moving_parameter(self) -> bool:
        """Return whether the combined gradient lacks a parameter that zeros would move."""
        if self.turns is not None or isinstance(self.optimizer, SteppedByScript):
            return False
        return any(
            self.optimizer.state.get(p) or (group.get("weight_decay") and id(p) in self._used_ids)
            for group in self.optimizer.param_groups
            for p in group["params"]
            if p.grad is None and p.requires_grad
        )

    # -- called by the user's script --------------------------------------------------------------

    def enter_epoch(self, start_worker: StartWorker) -> None:
        """Begin an epoch, or continue one in which the script has only peeked at a batch."""
        self.end_peek()
        self._has_left_epoch = self._has_steps_left()
        if self.order is not None:
            self.order.begin_epoch(self.num_epochs)
        self.num_epochs += 1
        if self._prefetch is not None and self._prefetch.step is None:
            self._prefetch = None  # the script prefetches from the next epoch
        elif (self.reads_ahead or not self.has_stepped) and self._is_untouched():
            self._close_step()  # the batch is given again
        self._num_late_epochs += self.is_over
        if self.is_over and not self.stop_signal:
            self.on_late_epoch()
        if self._num_late_epochs > MAX_LATE_EPOCHS:
            print(
                "coterie: the run has ended. Stopping this script, which does not check "
                "me.should_stop."
            )
            raise SystemExit
        self.is_in_epoch = True
        self.has_stepped = False
        self._is_epoch_undone = False
        self._parameters = [p for _, p in named_parameters(self.model, self.optimizer)]
        self.start_worker(start_worker)

    def _has_steps_left(self) -> bool:
        """Return whether the worker waits for a later step of the epoch that was trained last."""
        request = self._request
        epoch, number = self._last_step
        if not isinstance(request, StepRequest) or self.reads_ahead or self._prefetch:
            return False
        following = self._step_number(request)
        if number is None or following is None:
            return False
        return request.data_epoch == epoch and following > number

    @property
    def has_run_backward(self) -> bool:
        """Whether the script has run a backward pass in the current step."""
        is_dropped = self.open_step is not None and self.open_step.is_dropped
        return is_dropped or bool(self.seen_loss) or not self._is_untouched()

    @property
    def is_discarding(self) -> bool:
        """Whether the current batch does not count."""
        return self._is_discarding or bool(self.open_step and not self.open_step.current.scale)

    @property
    def batch_weight(self) -> float:
        """The weight of the current batch in the global gradient, comparable between agents."""
        step = self.open_step
        return 0.0 if step is None or self._is_discarding else step.current_weight

    @property
    def is_only_reading(self) -> bool:
        """Whether the script requests further batches without training on them.

        A script that discards a gradient, or whose gradient is not finite, only skips this step.
        """
        step = self.open_step
        if self.has_stepped or step is None or not step.is_all_given or self._may_prefetch():
            return False
        if step.num_turns or (step.has_queued and step.num_early_calls):
            return False
        if self.reads_ahead and step.data_epoch + 1 < self.num_epochs:
            return False
        return not self.has_run_backward or step.has_finite_gradient

    def undo_epoch(self) -> None:
        """Undo the start of an epoch, so that the next iteration yields its first batch again."""
        is_trained = self._prefetch.num_backward is not None if self._prefetch else True
        self.has_missed_step = self.is_in_step and self.has_run_backward and is_trained
        self.end_peek()
        self._close_step()

    def end_peek(self) -> None:
        """Do not count an iteration that the script has left before its first step.

        The script keeps the batch, and the epoch counts again if it steps on that batch.
        """
        if self.is_peeking:
            self.is_peeking, self._is_epoch_undone = False, self.is_in_step
            self.num_epochs -= 1
        self._discarded.close()

    def pass_over_batch(self) -> None:
        """Drop the current batch without counting it toward the limit of skipped batches."""
        self._num_dropped -= 1
        self.pace = Pace.ONE_BY_ONE

    def raise_if_step_was_missed(self) -> None:
        """Raise TrainingError if the script computed a gradient on a batch without stepping."""
        if self.has_missed_step:
            raise self._missed_step_error()

    def next_batch(self) -> Sequence[int] | None:
        """Return the sample indices of the next batch, or None at the end of the epoch.

        Raises TrainingError where a step is due and the loop has not taken it.
        """
        while self.open_step is not None and self.open_step.is_all_given:
            if self._may_prefetch():
                return self._give_ahead()
            self._require_step(self.open_step)
        self.hide_applied()
        while True:
            match self._request:
                case EpochRequest(data_epoch) if data_epoch < self.num_epochs:
                    self._request = self.handoff.answer(True)
                case StepRequest(data_epoch) if data_epoch < self.num_epochs:
                    return self._give_batch(self._request)
                case _:
                    self._end_script_if_stopped()
                    return None

    def weigh(self, weight: float, is_inferred: bool = False) -> None:
        """Set the weight of the current batch, or raise TrainingError after its backward pass."""
        if self._is_discarding or (step := self.open_step) is None:
            return
        if step.is_untouched or step.num_turns:
            step.weigh(weight)
            step.is_weight_stated = step.is_weight_declared = not is_inferred
        elif self._prefetch is None or self.reads_ahead:  # otherwise the script may only read
            raise TrainingError(
                "The script calls me.weigh after loss.backward(). Call it before the backward pass."
            )

    @contextmanager
    def backward(self, loss: Tensor) -> Iterator[bool]:
        """Attribute a backward pass to the current batch, and yield whether it was replaced."""
        step = self.open_step
        is_unclear = self._prefetch or self.is_reading or (step and step.has_queued)
        if self.pace is Pace.UNKNOWN and is_unclear:
            self.tracer.trace(loss)
        if step is None:
            yield False
            return
        reduction = self._check_loss(step, loss) if step.current.scale else "auto"
        if not step.current.scale and step.weight:
            self.seen_loss.drop_last()
        if step.current.scale and not step.is_weight_stated and self.pace is not Pace.ONE_BY_ONE:
            self._infer_step_divisor(step, loss)
        with ExitStack() as stack:
            if self.loss_check is not None and step.weight:
                stack.enter_context(self.loss_check.watching(self.edits, not step.current.scale))
            if self.calls is not None:
                stack.enter_context(self.calls.backward(loss, is_common=True))
            if step.current.scale and not step.is_weight_stated:
                stack.enter_context(self._scaling_sums(step, loss, reduction))
            if step.batches.is_whole and not step.is_summed and len(step.parts) < self.accumulate:
                factor = self.accumulate / len(step.parts)  # which the script has divided by
                stack.enter_context(SummedLosses("sum").scaled(loss, 1, factor))
            has_exchange = self.order is not None and self.order.has_coupled_samples
            yield not has_exchange and step.replace_backward(loss)
        step.num_backward += 1
        if step.num_backward < len(step.parts):
            self._begin_calls(step)
        if step.has_queued:
            self._clips = []
        uses_newest = self.pace is Pace.UNKNOWN and self.tracer.lag == 0
        is_waiting = step.is_all_given and step.num_begun < step.num_given
        if is_waiting and not self._prefetch and (uses_newest or self.pace is Pace.MERGED):
            self._merge(step)
        step.advance()

    def _begin_calls(self, step: OpenStep) -> None:
        """Follow the model's calls on the next micro-batch, and divide them if agents may."""
        if (calls := self.calls) is None:
            return
        assert isinstance(self._request, StepRequest)
        number = self._step_number(self._request)
        if not step.num_backward:
            calls.begin_step(step.data_epoch, number or 0)
        whole = self.whole_round if self._request.positions else None
        calls.begin(whole.share(number or 0) if whole else None)

    def _close_step(self) -> None:
        super()._close_step()
        if self.calls is not None:
            self.calls.suspend()

    def _answer_request(self, answer: float | Exception) -> None:
        if self.calls is not None:
            self.calls.end()
        super()._answer_request(answer)

    def _has_linked_batches(self, step: OpenStep) -> bool:
        """Return whether the loss of one micro-batch may depend on another one."""
        is_early = self.pace not in (Pace.UNKNOWN, Pace.ONE_BY_ONE) or self._prefetch is not None
        return is_early or step.has_queued or bool(self.order and self.order.keeps_rows)

    def _check_loss(self, step: OpenStep, loss: Tensor) -> Reduction:
        """Return a loss's reduction if it is known, and weigh a cross-entropy by its labels."""
        if self.loss_check is None or self.order is None:
            return "auto"
        if step.is_weight_stated:
            self.loss_check.accept()
            return "mean"
        standard = StandardLoss.of(loss) if self.has_single_backward and self._cuts(step) else None
        if standard and step.is_untouched and (weight := standard.total_weight) is not None:
            num_samples = len(step.current.indices)
            if self.order.has_equal_shapes:  # a weight in samples lets gradients be streamed
                weight = weight * num_samples / max(1, standard.target.numel())
            if weight != num_samples or step.has_stated_weight:
                step.weigh(weight)
        return self.loss_check.read(loss, len(step.parts), self._has_linked_batches(step))

    def _cuts(self, step: OpenStep) -> bool:
        return self.batch_ratio > 1 and not step.batches.is_whole

    def _report_division(self, step: OpenStep) -> None:
        if (check := self.loss_check) is None or not any(part.scale for part in step.parts):
            return
        check.read_edits(self.edits, is_shared=self.batch_ratio > 1)
        if is_linked := self._has_linked_batches(step):
            check.note_linked_batches(step.is_weight_declared)
        # Where a loss may be cut, that is better than whole micro-batches, which are mirrored.
        num_parts = self.accumulate if (check.problem or self.calls) and not is_linked else 1
        check.end_step(num_parts, self._cuts(step))
        if self._cuts(step):
            self.on_cut_step()

    def _merge(self, step: OpenStep) -> None:
        """Accept a gradient that cannot be attributed to the single batches of its step."""
        if self._prefetch is not None or (step.weight and not step.parts[0].scale):
            raise TrainingError(UNMATCHED_ERROR)
        self.pace = Pace.MERGED
        if not step.merge() and not step.batches.is_whole:
            self.report_inexact(UNEQUAL_PARTS_PROBLEM)

    def _infer_step_divisor(self, step: OpenStep, loss: Tensor) -> None:
        """Weigh a loss that the script divides by a count over all batches of the step."""
        if step.is_fetched_first:
            sizes = len(step.current.indices), sum(len(part.indices) for part in step.parts)
            if divisor := self.summed_losses.step_divisor(loss, *sizes):
                step.weigh(divisor / len(step.parts))
                step.is_weight_stated = step.is_summed = True

    @contextmanager
    def _scaling_sums(self, step: OpenStep, loss: Tensor, reduction: Reduction) -> Iterator[None]:
        """Scale a loss's summed terms, so that the agents' mean is the gradient of the sum."""
        assert isinstance(self._request, StepRequest)
        num_samples = len(step.current.indices)
        scale = step.current.scale
        num_leased = len(self._request.positions) * step.batches.samples_per_position
        factor = self.batch_ratio * num_leased / len(step.parts) / num_samples / scale
        if reduction == "auto" and self.accumulate == self.batch_ratio == 1 and factor == 1:
            reduction = "mean"  # Nothing is weighted, so a sum need not be recognised.
        if reduction == "auto" and step.batches.is_whole:  # weigh it as a script that runs alone
            reduction = "sum" if self.summed_losses.find(loss, num_samples)[1] else "mean"
        sums = self.summed_losses if reduction == "auto" else SummedLosses(reduction)
        with sums.scaled(loss, num_samples, factor) as is_sum:
            step.is_summed = is_sum
            if is_sum and step.has_stated_weight and step.is_untouched:
                step.weigh(num_samples * scale)  # in place of the inferred tokens
            self._loss_factor = self.batch_ratio if is_sum else 1.0
            if not is_sum:  # the losses of filler are left out
                self._loss_factor = len(step.parts) / sum(part.scale > 0 for part in step.parts)
            yield

    def take_over_clip(self, clip: Clip, parameters: Sequence[Tensor]) -> bool:
        """Defer clipping until the gradients are combined. Return False for unshared parameters."""
        own_ids = {id(p) for p in self._parameters}
        is_shared = any(id(p) in own_ids for p in parameters)
        if (is_shared or not parameters) and not self._is_discarding:
            self.edits.note_selection(parameters, self._candidates(parameters))
        if is_shared and not self._is_discarding:
            self._clips.append(clip)
            if self.accumulate == 1 or self.open_step is None:  # otherwise it is always deferred
                self.edits.note_clip(parameters)
        return is_shared

    def _candidates(self, clipped: Sequence[Tensor]) -> Sequence[Tensor]:
        """Return the parameters from which the script may have chosen those that it clips."""
        if self.turns is None:
            return self._parameters
        # The optimizers of other turns have no gradients at this point.
        ids = set(map(id, clipped))
        groups = (group["params"] for group in self.optimizer.param_groups)
        return [p for group in groups if not ids.isdisjoint(map(id, group)) for p in group]

    @contextmanager
    def discarding(self) -> Iterator[None]:
        """Discard whatever the script computes inside this context, or until `end_peek`.

        A script may keep an iterator that it has read one batch from, which then never finishes.
        """
        with ExitStack() as self._discarded:
            self._discarded.enter_context(self._restoring_model())
            yield

    @contextmanager
    def _restoring_model(self) -> Iterator[None]:
        saved_buffers = [buffer.clone() for buffer in self.model.buffers()]
        self._is_discarding = True
        self.seen_loss.clear()
        try:
            yield
        finally:
            self._is_discarding = False
            self.loss = math.nan
            self.optimizer.zero_grad()
            restore_buffers(self.model, saved_buffers)

    def step(self) -> None:
        """Submit the gradient once all batches of a step were trained, and wait for the step."""
        if (step := self.begin_step_call()) is None:
            return
        step.drop_padding()
        num_parts = len(step.parts)
        if self._is_merge_assumed and not step.is_all_given:
            raise TrainingError(EARLY_STEP_ERROR)
        if step.is_all_given and step.has_queued and step.num_backward != num_parts:
            is_untraced = self.pace is Pace.UNKNOWN and self.tracer.lag is None
            if step.num_backward > num_parts or self.pace is Pace.MERGED:
                self._merge(step)
            elif is_untraced and not (step.num_early_calls or self._prefetch):
                self._is_merge_assumed = True  # The next call shows whether that is right.
                self._merge(step)
        if not step.is_all_given or (step.has_queued and step.num_backward < num_parts):
            step.num_early_calls += 1
            if self.edits.has_edits and not step.has_queued:
                step.protect_gradients()
        else:
            self._submit(step)

    def reopen_step(self, request: object) -> bool:
        """Open a step again if its optimizer evaluates the closure once more, as LBFGS does."""
        is_again = (
            isinstance(request, StepRequest) and request.positions and request == self._request
        )
        if not (is_again and self.accumulate == 1 and needs_closure(self.optimizer)):
            return False
        assert isinstance(self._request, StepRequest)
        self.hide_applied()
        self._give_batch(self._request)
        return True

    def begin_step_call(self) -> OpenStep | None:
        """Record a call of `optimizer.step`, and return the open step unless the call is void."""
        self.num_step_calls += 1
        if (self.is_reading and self.open_step is None) or self._has_passed_over_step():
            if (self.tracer.lag or 0) >= self.accumulate and self.pace is Pace.UNKNOWN:
                raise TrainingError(TOO_FAR_ERROR)
            self.num_ignored_steps += 1
            return None
        self.is_peeking = False
        self.is_idle = self._is_discarding
        self.check_late_step()
        if self.is_over or self._is_discarding:
            return None
        if self.open_step is None and self._is_merge_assumed:
            raise TrainingError(EARLY_STEP_ERROR)
        if self.open_step is None:
            raise TrainingError(NO_BATCH_ERROR if self.turns is None else LATE_TURN_ERROR)
        self.num_epochs = self.num_epochs + self._is_epoch_undone
        self._is_epoch_undone = False
        return self.open_step

    def check_late_step(self) -> None:
        """Interrupt a script that has been told of a stop, and yet trains in another epoch."""
        if not self._num_late_epochs:
            return
        if self.interruption and (signal := self.stop_signal):
            self.interruption.enforce(signal)
        self.on_step_in_late_epoch()

    def _submit(self, step: OpenStep) -> None:
        assert isinstance(self._request, StepRequest)
        if self._prefetch is not None and self._prefetch.step is not None:
            self.pace = Pace.AHEAD
        elif self.pace is Pace.UNKNOWN and len(step.parts) == self.accumulate:
            self.pace = Pace.WITHIN_STEP if step.has_queued else Pace.ONE_BY_ONE
        if self.reads_ahead and self.round_plan is None and self._request.positions:
            raise TrainingError(STRATEGY_ERROR)
        if self.order is not None and self._request.positions:
            self._check_left_epoch(self.order)
            self.order.confirm(step.data_epoch)
            self._last_step = step.data_epoch, self._step_number(self._request)
        self._report_division(step)
        self._check_rows(step)
        weight = step.finish(len(self._request.positions))
        self.weight = None if self.whole_round else weight
        self.restore_kept_gradients()
        loss = self._loss_factor * self.seen_loss.total() if math.isnan(self.loss) else self.loss
        self.loss = math.nan
        self._num_dropped = 0
        self.has_stepped = True
        self._end_step(loss)
        self._show_applied()
        self._end_script_if_stopped()
        if self._is_step_unclear:
            raise JobError(UNUSED_PARAMETER_ERROR)

    def _check_left_epoch(self, order: BatchOrder) -> None:
        """Raise JobError if it matters that an iteration continues the epoch of an earlier one."""
        # The rest of a shuffled epoch is as random as the start of another one.
        if self._has_left_epoch and (
            order.is_sequential or (self._must_match and order.has_sampler)
        ):
            raise JobError(LEFT_EPOCH_ERROR)

    def _check_rows(self, step: OpenStep) -> None:
        """Warn if a loop with stable shares has other agents than in its previous step."""
        if self.order is None or not self.order.keeps_rows or self.round_plan is None:
            return
        epoch, agents = self._row_holders
        self._row_holders = step.data_epoch, set(self.round_plan.leases)
        if epoch == step.data_epoch and agents != self._row_holders[1]:
            self._warn(MOVED_ROWS_WARNING)

    def restore_kept_gradients(self) -> None:
        """Give unused parameters the zeros that plain PyTorch would have kept from earlier steps.

        An optimizer applies momentum and weight decay to such a parameter. After a restart, only
        its optimizer state shows that it was used.
        """
        for parameter in self._parameters:
            if parameter.grad is not None:
                self._used_ids.add(id(parameter))
            elif id(parameter) in self._kept_ids:
                has_state = parameter.requires_grad and self.optimizer.state.get(parameter)
                if has_state or id(parameter) in self._used_ids:
                    parameter.grad = torch.zeros_like(parameter)

    def note_zero_grad(self, parameters: Iterable[Tensor], set_to_none: bool) -> None:
        """Record whether the script drops the gradients of these parameters, or leaves zeros."""
        self._calls_zero_grad = True
        if not set_to_none:
            self._kept_ids.update(map(id, parameters))
        elif self._kept_ids:
            self._kept_ids.difference_update(map(id, parameters))

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear the gradients. A batch whose gradient is cleared before the step is skipped."""
        self.note_zero_grad(self._parameters, set_to_none)
        if (step := self.open_step) is not None and step.gradients():
            if 0 < step.num_trained < len(step.parts):
                return  # the step takes more batches
            has_overflowed = self._prefetch is not None and not step.has_finite_gradient
            if step.num_trained and self._prefetch and (self.reads_ahead or has_overflowed):
                self._skip_step()  # now, because the next forward pass precedes the next fetch
            elif self._prefetch is None:
                step.is_dropped = step.num_trained > 0
        self.edits.forget()
        self.optimizer.zero_grad(set_to_none)

    def end_by(self, error: Exception, is_certain_elsewhere: bool, advice: str = "") -> None:
        """Report an exception of the script, and wait until the worker has ended."""
        if self.is_in_step and self.batch_ratio > 1 and SIZE_MISMATCH.search(str(error)):
            self._warn(CARRIED_STATE_WARNING)
        self._answer_request(ScriptRaised(error, is_certain_elsewhere, advice))
        self._refuse_requests()

    def _give_batch(self, request: StepRequest) -> Sequence[int]:
        if self.open_step is None:
            self.before_first_batch()
            number = self._step_number(request)
            self.open_step = self._new_step(request.data_epoch, request.positions, number)
            self.rewind_buffers((request.data_epoch, number))
            self.seen_loss.clear()
            self._begin_calls(self.open_step)
        self.num_batches += 1
        indices = self.open_step.give()
        self.open_step.advance(may_wait=self.pace is not Pace.ONE_BY_ONE)
        self._clips = []  # the step takes those after its last batch
        return indices

    # -- batches beyond the open step -------------------------------------------------------------

    def _may_prefetch(self) -> bool:
        """Return whether a request for a batch would be one beyond the open step."""
        step = self.open_step
        if step is None or not step.is_all_given or step.num_turns:
            return False
        if self._prefetch is not None:
            return False
        if self.has_run_backward and not step.has_finite_gradient and not step.is_untouched:
            return False  # the script skips this step
        if self.reads_ahead or len(step.parts) < self.accumulate:
            return True
        if self.pace is not Pace.UNKNOWN or step.is_dropped or self.order is None:
            return False
        return self._following_step() is not None or (step.has_queued and step.num_backward > 0)

    def _end_step(self, answer: float | Exception) -> None:
        """Respond to the worker, and open the next step if the script holds its first batch."""
        prefetch = self._prefetch
        if self.calls is not None:
            self.calls.end()
        if self.turns is not None:
            self.turns.end_step()
        self._close_step()
        self._prefetch = prefetch  # for the worker to check
        self._request = self.handoff.answer(answer)
        while prefetch and prefetch.step and isinstance(self._request, EpochRequest):
            self._request = self.handoff.answer(True)
        self._prefetch = None
        if prefetch is not None and isinstance(self._request, StepRequest):
            self._open_prefetched(prefetch, self._request)

    def _open_prefetched(self, prefetch: Prefetch, request: StepRequest) -> None:
        if (step := prefetch.step) is None:
            return
        self.num_epochs = max(self.num_epochs, request.data_epoch + 1)
        number = self._step_number(request)
        is_same_step = (step.data_epoch, step.batches.number) == (request.data_epoch, number)
        if is_same_step and self.mirrors and step.batches.is_whole:
            step = step.with_batches(self._batches_at(step.data_epoch, request.positions, number))
        self.open_step = step
        self._clips = []
        self.seen_loss.clear()
        self.rewind_buffers((request.data_epoch, number))
        if not request.positions:
            step.parts = tuple(replace(part, scale=0.0) for part in step.parts)
        step.advance()
        self._begin_calls(step)

    # -- the end of a step ------------------------------------------------------------------------

    def _skip_step(self) -> None:
        if self.batch_ratio > 1 and self._must_match and self.calls is None:
            self._warn(SKIPPED_SHARE_WARNING)
        self._num_dropped += 1
        self._end_step(self._dropped_error())

    def _require_step(self, step: OpenStep) -> None:
        if step.num_turns:  # the other optimizers do not step on this batch
            self._submit(step)
            return
        if not step.has_finite_gradient:
            self._skip_step()
            return
        if step.has_queued and step.num_early_calls:
            raise TrainingError(UNMATCHED_ERROR)
        raise self._missed_step_error() if self.has_run_backward else TrainingError(NO_STEP_ERROR)

    def _missed_step_error(self) -> TrainingError:
        return TrainingError(
            "The script requested another batch although optimizer.step() was due after "
            f"{self.accumulate}. Call it after every batch, or pass the number of batches per "
            "step as me.prepare(..., accumulate=K)."
        )

    def _dropped_error(self) -> NonFiniteError:
        """Return the error for a skipped batch, which is fatal only after many in a row."""
        if self._num_dropped <= MAX_DROPPED_BATCHES:
            return StepSkipped("the loop skipped a batch")
        if not self.has_run_backward:
            return NonFiniteError(NO_STEP_ERROR)
        return NonFiniteError(
            f"The script skipped {MAX_DROPPED_BATCHES} batches in a row without an optimizer "
            "step. Lower the learning rate, or look for broken samples. To compute gradients "
            "without training, use a DataLoader that was not prepared."
        )


class SharedOptimizer(OptimizerProxy):
    """Wraps the script's optimizer, so that it steps on the combined gradient of all agents."""

    def __init__(self, inner: Optimizer, loop: ScriptLoop) -> None:
        super().__init__(inner)
        self._loop = loop

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Submit the gradient, wait for the common step, and return the closure's value."""
        if closure is None:
            return self._loop.step()
        losses: list[Any] = []
        request = None
        while not losses or self._loop.reopen_step(request):
            request = self._loop.request
            with torch.enable_grad():
                losses.append(closure())
            self._loop.step()
        return losses[0]

    def zero_grad(self, set_to_none: bool = True) -> None:
        self._loop.zero_grad(set_to_none)
