"""Turns the worker's requests into batches, and predicts the next step for a prefetching script."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import pairwise

from torch import Tensor, nn
from torch.optim import Optimizer

from coterie.machine.dependencies.torch_internals import BatchNorm
from coterie.scripts.user_loop.batches.batch_order import BatchOrder
from coterie.scripts.user_loop.batches.read_ahead import (
    BatchTracer,
    Pace,
)
from coterie.scripts.user_loop.steps.gradient_edits import GradientWatch
from coterie.scripts.user_loop.steps.micro_batches import (
    NUM_FILLER,
    MicroBatch,
    StepBatches,
    split_step,
)
from coterie.scripts.user_loop.steps.open_step import OpenStep, restore_buffers
from coterie.scripts.user_loop.steps.whole_round import WholeRound
from coterie.scripts.user_loop.thread_handoff import (
    StepRequest,
)
from coterie.scripts.user_loop.worker_requests import WorkerRequests
from coterie.training.parameter_vector import named_parameters
from coterie.training.user_loop import (
    RoundPlan,
    UpcomingBatches,
)


@dataclass(frozen=True)
class Prefetch:
    """A script's request for a batch beyond the open step."""

    step: OpenStep | None  # that the batch belongs to, or None if the iteration ended instead
    plan: RoundPlan | None  # from which the batch was predicted
    num_backward: int | None  # in the open step until then, if all its batches were trained


class StepSupply(WorkerRequests):
    """The open step of a script, and the one that it has prefetched.

    A batch has `batch_size` samples over all agents, and a step takes `accumulate` batches. Without
    an `order`, the worker shuffles the samples, and its requests hold dataset indices.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer,
        batch_size: int,
        accumulate: int = 1,
        order: BatchOrder | None = None,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        super().__init__()
        self.model = model
        self.optimizer = optimizer
        self.order = order
        self._warn = warn
        self.accumulate = accumulate
        self.batch_size = batch_size * accumulate
        has_norm = any(isinstance(part, BatchNorm) for part in model.modules())
        self._min_samples = 2 if has_norm else 1  # one sample has no variance
        self._parameters = [p for _, p in named_parameters(model, optimizer)]
        self.edits = GradientWatch(lambda: self._parameters, may_drop=accumulate == 1, model=model)
        self.upcoming_batches: UpcomingBatches = tuple
        self.round_plan: RoundPlan | None = None
        self.keeps_whole = False
        self.whole_round: WholeRound | None = None  # if agents divide only the model's calls
        self._first_buffers: tuple[object, list[Tensor]] = None, []  # a step, and those before it
        self.open_step: OpenStep | None = None
        self.pace, self.tracer = Pace.UNKNOWN, BatchTracer()
        self._prefetch: Prefetch | None = None
        self.num_batches = 0

    @property
    def num_positions(self) -> int | None:
        """The length of an epoch, if the loader's own order is used."""
        return self.order.num_positions if self.order else None

    @property
    def mirrors(self) -> bool:
        """Whether the script also runs the forward passes of the other agents' micro-batches.

        Its losses, metrics and buffers are then those of one machine.
        """
        return False

    @property
    def needs_whole_filler(self) -> bool:
        """Whether the script may fail on a batch that is smaller than its own."""
        return False

    def rewind_buffers(self, step: object) -> None:
        """Save the buffers before a mirrored step, or restore them if that step is repeated."""
        if self._first_buffers[0] == step:
            restore_buffers(self.model, self._first_buffers[1])
        elif self.whole_round or (
            self.mirrors and self.round_plan and len(self.round_plan.leases) > 1
        ):
            self._first_buffers = step, [buffer.clone() for buffer in self.model.buffers()]
        else:
            self._first_buffers = None, []

    @property
    def reads_ahead(self) -> bool:
        """Whether the script fetches a batch of the next step before the current step ends."""
        return self.pace is Pace.AHEAD

    def expect_read_ahead(self) -> None:
        """Note that the same script has read ahead on another agent."""
        self.pace = Pace.AHEAD

    def holds_wrong_batch(self, data_epoch: int, has_common_steps: bool) -> bool:
        """Return whether the batches that agents have prefetched do not make up this round's."""
        held = self._prefetch
        plan = self.round_plan
        if held is None or held.step is None or plan is None:
            return False
        if not (has_common_steps or plan.own_positions(plan.first_own_step)):
            return False  # The agent only takes idle steps, on any batch.
        place = held.step.data_epoch, held.step.batches.number
        if held.plan is None or place != (data_epoch, plan.first_own_step):
            return True
        if self.mirrors and held.step.batches.is_whole:  # It suits any shares.
            return False
        if not has_common_steps:
            return held.plan.leases.keys() != plan.leases.keys()
        return not plan.has_agents_of(held.plan, self.num_positions or 0)

    @property
    def has_had_batch(self) -> bool:
        """Whether the script has ever received a batch of a step."""
        return self.num_batches > 0

    @property
    def is_ending_step(self) -> bool:
        """Whether the script waits in `optimizer.step` after it has asked for a further batch."""
        return self._prefetch is not None and self.open_step is None

    @property
    def has_ended_iteration(self) -> bool:
        """Whether the script has prefetched up to the end of its epoch before the step."""
        return self.reads_ahead and self._prefetch is not None and self._prefetch.step is None

    @property
    def newest_step(self) -> OpenStep | None:
        """The step of the batch that the script has received last."""
        return (self._prefetch and self._prefetch.step) or self.open_step

    @property
    def is_in_step(self) -> bool:
        """Whether the other agents wait for this loop's gradient."""
        return self.open_step is not None

    def likely_next_batch(self, indices: Sequence[int]) -> Sequence[int]:
        """Return the batch that probably follows this one, or an empty sequence."""
        epoch = self.open_step.data_epoch if self.open_step else None
        if epoch is None:
            return ()
        steps = (self._batches_at(epoch, positions) for positions in self.upcoming_batches())
        parts = (part.indices for step in steps for part in step.parts)
        return next((next_batch for part, next_batch in pairwise(parts) if part == indices), ())

    def _batches_at(
        self, data_epoch: int, positions: Sequence[int], number: int | None = None
    ) -> StepBatches:
        """Return the micro-batches at some positions, or filler for step `number` without any."""
        has_batches = bool(positions) or (self.mirrors and number is not None)
        is_whole = self.keeps_whole or self.whole_round is not None
        if self.order is not None and has_batches and is_whole and self.round_plan:
            # A loop that fetches a whole step first would count the filler's targets.
            is_padded = self.pace not in (Pace.WITHIN_STEP, Pace.MERGED)
            return self.order.whole_step(
                data_epoch, positions, number or 0, is_padded, self.mirrors
            )
        if self.order is not None and (positions or number is not None):
            return self.order.step(data_epoch, positions, self._min_samples, number or 0)
        if positions:
            return split_step(positions, self.accumulate, self._min_samples)
        filler = self.order.filler(self.needs_whole_filler) if self.order else [0] * NUM_FILLER
        return StepBatches((MicroBatch(filler, scale=0.0),) * self.accumulate)

    def _step_number(self, request: StepRequest) -> int | None:
        if self.round_plan is None:
            return None
        positions = request.positions
        return positions[0] // self.batch_size if positions else self.round_plan.last_step

    def _new_step(self, data_epoch: int, positions: Sequence[int], number: int | None) -> OpenStep:
        batches = self._batches_at(data_epoch, positions, number)
        return OpenStep(data_epoch, batches, self.model, self._parameters)

    def _following_step(self) -> tuple[int, int | None] | None:
        """Return the epoch and number of the next step, or None if the iteration ends first."""
        request = self._request
        plan = self.round_plan
        assert isinstance(request, StepRequest)
        number = self._step_number(request)
        epoch = request.data_epoch
        if request.followed_by == "end of epoch":
            return None
        if plan is None or number is None:
            is_last = max(request.positions, default=-1) + 1 == self.num_positions
            return None if is_last else (epoch, None)
        if request.followed_by == "same step":
            return epoch, plan.first_own_step
        if plan.step_after(number) * self.batch_size < (self.num_positions or 0):
            return epoch, plan.step_after(number)
        return (epoch + 1, 0) if epoch + 1 < self.num_epochs else None

    def _give_ahead(self) -> Sequence[int] | None:
        """Return the first batch of the next step, divided by the shares of the current round.

        All agents do the same, so their parts make up the whole batch even if shares change.
        """
        step = self.open_step
        plan = self.round_plan
        ahead = None
        assert step is not None
        assert isinstance(self._request, StepRequest)
        if following := self._following_step():
            epoch, number = following
            stop = self.num_positions or 0
            own = self._request.positions
            behind_own = range(max(own, default=0) + 1, stop)[: len(own)]
            positions = plan.positions(number or 0, stop) if plan else behind_own
            is_of_round = epoch == self._request.data_epoch and number is not None
            if plan and is_of_round and (number or 0) <= plan.last_step:
                positions = plan.own_positions(number or 0)  # It may hold a lost agent's samples.
            ahead = self._new_step(epoch, positions, number)
            self.num_batches += 1
        elif len(step.parts) == self.accumulate:
            self.pace = Pace.AHEAD
        is_trained = step.num_trained == len(step.parts)
        self._prefetch = Prefetch(ahead, plan, step.num_backward if is_trained else None)
        return ahead.give() if ahead else None

    def _has_passed_over_step(self) -> bool:
        """Return whether the script has trained on a batch that it seemed to prefetch."""
        prefetch = self._prefetch
        step = self.open_step
        if self.reads_ahead or step is None or prefetch is None or prefetch.step is None:
            return False
        return self.tracer.lag == 0 or prefetch.num_backward not in (None, step.num_backward)

    def _close_step(self) -> None:
        self.edits.forget()
        if self.open_step is not None:
            self.open_step.close()
        self.open_step = self._prefetch = None

    def _answer_request(self, answer: float | Exception) -> None:
        self._close_step()
        super()._answer_request(answer)

    def _is_untouched(self) -> bool:
        """Return whether no backward pass has run since the last batch was yielded."""
        return self.open_step is None or self.open_step.is_untouched
