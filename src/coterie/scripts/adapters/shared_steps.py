"""Leads a script through the steps that it would take alone, with this agent's part of each.

A script that returns to a run passes over the steps that it has missed without training. At the
step that its peer had reached, it adopts the peer's learning rates, sample order and framework
state.
"""

from __future__ import annotations

import copy
import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import astuple
from itertools import count, islice
from typing import Any, TypeVar

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from coterie.errors import JobError, TrainingError
from coterie.leases import merge_spans, split_at_grid
from coterie.machine.dependencies.torch_internals import BatchNorm
from coterie.scripts.adapters.counted_loop import CountedLoop
from coterie.scripts.adapters.patching import RealRanksNeeded
from coterie.scripts.adapters.script_batches import EpochOrder, Items, ScriptBatches
from coterie.scripts.adapters.step_gradient import Part, StepGradient
from coterie.scripts.adapters.step_shares import RoundSteps
from coterie.scripts.adapters.timed_steps import fill_batches, step_for
from coterie.scripts.files.write_watcher import saving_checkpoint
from coterie.scripts.user_loop.group_agent import GroupAgent
from coterie.scripts.user_loop.losses.loss_check import CheckSettings, LossCheck
from coterie.scripts.user_loop.losses.summed_loss import LoaderSizes
from coterie.scripts.user_loop.steps.micro_batches import NUM_FILLER
from coterie.scripts.user_loop.steps.script_calls import wrap_backward
from coterie.scripts.user_loop.steps.step_share import Share
from coterie.scripts.user_loop.thread_handoff import EpochRequest, StepRequest
from coterie.scripts.user_loop.wrappers import PreparedObjects

T = TypeVar("T")
ORDER_ERROR = (
    "The training DataLoader draws other batches on this agent than on the first one. Give its "
    "sampler a fixed seed."
)
RATES_ERROR = (
    "The learning rate is {own:g} on this agent and {first:g} on the first one, so their weights "
    "would diverge. Change it on every agent, not only in the main process, and do not derive it "
    "from training batches."
)
AHEAD_ERROR = (
    "The script has reached step {own:,}, but the run continues from step {requested:,}. Resume "
    "either the run with --resume, or the script from its own checkpoint in a new run."
)
PLAIN_BACKWARD_ERROR = (
    "The script calls loss.backward() itself instead of leaving that to its framework, which "
    "shared batches do not support."
)


def _require_equal_rates(rates: list[float], first_rates: list[float]) -> None:
    for own, first in zip(rates, first_rates, strict=False):
        if not math.isclose(own, first, rel_tol=1e-4, abs_tol=1e-12):
            raise JobError(RATES_ERROR.format(own=own, first=first))


class SharedSteps:
    """The steps of one model and optimizer over a script's batches."""

    def __init__(
        self,
        me: GroupAgent,
        model: nn.Module,
        optimizer: Optimizer,
        batches: ScriptBatches,
        accumulate: int,
        first_step: int,
        settings: CheckSettings,
    ) -> None:
        """Join the run. The first epoch of `batches` must have begun."""
        self._me = me
        self.batches = batches
        self._accumulate = accumulate
        self.number = first_step  # of the open step, or else of the next one
        self._first_step = first_step
        self.stateful: list[Any] = []  # objects whose state dicts a returning script adopts
        self.share: Share | None = None  # of the open step, if the worker waits for it
        self._rows: Share | None = None  # of the model's calls, if the loop sees whole batches
        self.is_open = False
        self._is_repeated = False  # whether the script's loop has already given this step's batches
        self._met_at: tuple[int, bool] | None = None  # the last barrier that the script asked for
        self._epoch_size = batches.epoch_size
        self._order: EpochOrder | None = None  # as it was when the step began
        self._arrived: dict[str, Any] | None = None  # a peer's state that is not yet adopted
        self._last_step: dict[str, Any] | None = None  # see `remember_step`
        self.awaits_variables = False  # whether the script's code between two epochs needs them
        self._is_order_checked = self._is_in_backward = self._is_writing = False
        self._num_agreed = Counter[str]()  # since the last step
        self._first = ""  # as the coordinator has named it since then
        loader = batches.planning_loader(accumulate)
        stable_shares = False if batches.is_shuffled else None  # `loader` itself never shuffles.
        prepared = PreparedObjects(model, optimizer, loader, stable_shares=stable_shares)
        model, num_train = prepared.uncompiled_model, len(prepared.samples)
        self.has_batch_norm = any(isinstance(part, BatchNorm) for part in model.modules())
        step_size = prepared.loader.batch_size or 1
        self.loop = CountedLoop(
            model, optimizer, step_size, num_train, first_step, self._is_repeating, me.warn
        )
        self.loop.accumulate = accumulate
        self.loop.timed_step = self._timed_step
        self.loop.is_in_epoch = True
        self.loop.edits.may_drop = accumulate == 1
        sizes = LoaderSizes(batches.batch_size, accumulate, num_train, divides_loss=False)
        self.check = self.loop.loss_check = LossCheck(
            prepared.model, sizes, self._fetch_here, settings, is_framework=True
        )
        self.gradient = StepGradient(model, sizes, self._fetch_here, self.check)
        self.can_repeat = True  # whether a step can be computed again without the script's loop
        me.framework_data["stream"] = batches.stream
        me.use_loop(self.loop, prepared, self.loop.count_round)
        me.leave_loop = self.leave_epoch
        me.register_state(shared_steps=self)
        wrap_backward(self._checking_backward)

    # -- steps ------------------------------------------------------------------------------------

    def begin_epoch(self, num_skipped: int = 0) -> None:
        """Begin another iteration over the loader."""
        self.loop.enter_epoch(self._me.start_worker)
        if (barriers := self._me.barriers) and (num_skipped or self.number % barriers.epoch_steps):
            self.require_fixed_rounds("the script leaves out a part of an epoch")
        self.batches.num_other_draws = self.agree("draws", self.batches.num_other_draws)
        self.batches.begin_epoch(self.number, num_skipped)
        self._is_order_checked = False
        if barriers and self.batches.epoch_size != self._epoch_size:
            self.require_fixed_rounds("the script changes the length of its epochs")

    def begin_step(self) -> bool:
        """Open the next step, or an interrupted one again. Return False if the run has ended."""
        self._order = self._order or self.batches.order()
        with self._keeping_rates():
            self.loop.start_worker(self._me.start_worker)
            self.loop.accept_epochs(unless=lambda: self._me.is_timed)
        if isinstance(self.loop.request, EpochRequest) and not self._is_before_barrier():
            self.catch_up()
            self._check_order_and_rates()  # The agents next meet at the following barrier.
            self._pass_barrier()
        self.loop.begin_step()
        if not self._me.is_timed:  # A step that is passed over logs the last norm.
            self.loop.gradient_norm = None
        self._first = ""
        is_past = self._arrived is not None and self.number < self._arrived["number"]
        self.catch_up()
        number, share = self.loop.requested or (self.number, None)
        if number < self.number:
            raise TrainingError(AHEAD_ERROR.format(own=self.number, requested=number))
        self.share = share if number == self.number else None
        self.is_open = is_past or self._is_before_barrier() or not self.loop.is_over
        self.loop.is_computing = self.share is not None
        if self.share is not None:
            self.loop.rewind_buffers(self.number)
        self._begin_calls()
        self.gradient.begin(Share(0, 1) if self._rows else self.share or Share())
        return self.is_open

    def _begin_calls(self) -> None:
        """Let a loop that sees whole batches take part in every step of the round."""
        self._rows = None
        if (calls := self.check.calls) is not None:
            calls.begin_step(self.number)
            is_in_round = self.loop.requested and self.number >= self.loop.round_steps.start
            if is_in_round and not self.loop.keeps_whole:
                self._rows = self.share or Share()

    @property
    def divides_calls(self) -> bool:
        """Whether every agent's loop trains on all batches of the latest step."""
        return self._rows is not None

    @property
    def mirrors(self) -> bool:
        """Whether the script runs the forward passes of all batches of the open step."""
        return self.divides_calls or (self.share is not None and self.loop.mirrors)

    def divide(self, batches: list[Items], may_mirror: bool = True) -> list[Part]:
        """Add batches to the open step, and fetch this agent's part of each."""
        self._check_order_and_rates()
        if self._me.is_timed and self.share is not None:
            batches = self._leased_batches(batches)
        self.gradient.add_batches(len(batches), self.loop.gradients)
        owned = batches if self.divides_calls else self._own(batches)
        upcoming = self._upcoming()
        if may_mirror and self.mirrors:
            self.batches.expected = [*batches, *self.batches.peek(self._accumulate)]
            return [
                Part(batch, own, self.batches.fetch([*batch]), is_mirrored=not own)
                for batch, own in zip(batches, owned, strict=True)
            ]
        if self.share is not None and 0 < self.share.fraction < 1:
            self._me.check_buffers(self.share.keeps_whole)
        self.batches.expected = [own for own in (*owned, *upcoming) if own]
        return [self.part(batch, own) for batch, own in zip(batches, owned, strict=True)]

    def part(self, batch: Items, own: Items) -> Part:
        """Fetch some samples of a batch."""
        num_copies = 2 if self.has_batch_norm and len(own) == 1 < len(batch) else 1
        data = self.batches.fetch([*own] * num_copies) if own else None
        return Part(batch, own, data, num_copies)

    def filler(self, batch: Items) -> Any:
        """Fetch samples that do not count. A loss that must not be cut may need the whole batch."""
        loop = self.loop
        is_whole = loop.needs_whole_filler if loop.is_over else loop.mirrors
        return self.part(batch, batch if is_whole else batch[:NUM_FILLER]).data

    def _fetch_here(self, items: Items) -> Any:
        return self.batches.fetch_here(items)  # Lightning may replace the loader

    def watch(self, part: Part, data: Any) -> None:
        """Note the data of a part as the script receives it, before its forward pass."""
        if part.own:
            self.check.watch(data, part.own)
            if self.check.calls is not None:
                self.check.calls.begin(self._rows)

    def backward(self, part: Part, loss: Tensor, run: Callable[[Tensor], None]) -> None:
        """Run the backward pass of a part, unless it has no samples."""
        self.loop.clip_now()
        self._is_in_backward = True
        try:
            if part.own:
                self.gradient.backward(part, loss, run)
                self.loop.clip_now()  # the hooks of this pass have not run on other agents
        finally:
            self._is_in_backward = False

    def end_step(self, is_finite: bool = True) -> bool:
        """Take the step with all agents. Return False if it has to be computed again."""
        # A run that is resumed with --exact first completes the steps of its timed rounds.
        is_completing = self._me.is_timed and self.check.settings.is_exact
        has_cut = self.gradient.has_cut and not is_completing
        if self.check.calls is not None:
            self.check.calls.end()
        is_shared = 0 < (self.share or Share()).fraction < 1 and not self.divides_calls
        self.check.read_edits(self.loop.edits, is_shared and not is_completing)
        steps = self.loop.round_steps
        can_repeat = self.can_repeat and steps.stop - steps.start <= 1  # Local steps are final.
        if self.share and not self.check.end_step(self._accumulate, has_cut, can_repeat):
            self.loop.abort()
        elif self.share is not None and self._me.is_timed:
            self._submit_timed(is_finite)
        elif self.share is not None and is_finite:
            self.loop.submit(float(self.gradient.loss), self.gradient.weight)
        elif self.share is not None:
            self.loop.skip()
        if self._me.is_timed:
            self._pass_barrier()
        self.is_open = False
        self.share = None
        self._first = ""
        if self._arrived is not None and self._arrived["number"] <= self.number:
            self._arrived = None  # the peer was in this very step
        requested = self.loop.requested
        self._is_repeated = requested is not None and requested[0] <= self.number
        if self._is_repeated:
            return False
        self._me.note_progress()  # All missed steps are passed over within one computation.
        self.number = self.number + 1
        if self._arrived is None or (self._arrived["is_open"] and not self.is_behind):
            self._me.end_replay()
        self._order = None
        self._num_agreed.clear()
        return True

    def cancel_step(self) -> None:
        """Forget the batches of the open step, on which the script has not trained."""
        if (member := self._me.member) and member.barrier == self._position:
            member.barrier = self._met_at = self.number, False
        if self.check.calls is not None:
            self.check.calls.suspend()
        self.is_open = False
        self._order = None

    def _own(self, batches: list[Items]) -> list[Items]:
        slices = (self.share or Share()).slices([*map(len, batches)])
        return [batch[where] for batch, where in zip(batches, slices, strict=True)]

    def _upcoming(self) -> list[Items]:
        """Return this agent's probable parts of the batches after the open step."""
        member = self._me.member
        if member is None or member.queue is None:
            return self._own(self.batches.peek(self._accumulate))
        queued = islice(member.queue.batches, 1, 2)
        return [batch for each in queued for batch in self._fill(each.indices, [])[0]]

    def _check_order_and_rates(self) -> None:
        if not self._is_order_checked:
            self._is_order_checked, checksum = True, self.batches.checksum()
            rates = [float(group.get("lr") or 0) for group in self.loop.optimizer.param_groups]
            first_checksum, first_rates = self.agree("order", (checksum, rates))
            if first_checksum != checksum:
                raise JobError(ORDER_ERROR)
            if not self._me.is_resumed:  # the run's log may hold the rates of an earlier schedule
                _require_equal_rates(rates, first_rates)

    @contextmanager
    def _checking_backward(self, loss: Tensor) -> Iterator[None]:
        if self.is_open and not self._is_in_backward:
            raise RealRanksNeeded(PLAIN_BACKWARD_ERROR)
        with ExitStack() as stack:
            if self.is_open:
                stack.enter_context(self.check.watching(self.loop.edits, False))
            if self.is_open and self.check.calls is not None:
                stack.enter_context(self.check.calls.backward(loss, self.divides_calls))
            yield

    # -- timed rounds -----------------------------------------------------------------------------

    @property
    def is_between_barriers(self) -> bool:
        """Whether timed rounds let the other agents be at other steps, with other weights."""
        if not self._me.is_timed:
            return False
        if not isinstance(self.loop.request, EpochRequest):
            return not self.loop.is_over or self._is_before_barrier()
        if self._is_at_planned_barrier():
            return self._is_before_barrier()
        return self._met_at != self._position

    def meet(self) -> None:
        """Ask for a barrier here, and wait until the model holds the global weights."""
        if (
            self._met_at != self._position
            and self._may_meet()
            and not self._is_at_planned_barrier()
        ):
            self._wait_for_barrier()

    def leave_epoch(self) -> None:
        """Have the other agents train the steps that the loop has passed over before it ended."""
        if not self._may_meet():
            return
        assert self._me.member is not None
        self.meet()
        self._check_trained_steps()
        # Loops that end by their own clocks still need the same keys for common decisions.
        self.number = max(self.number, self._me.member.barrier[0])
        self._met_at = self._position

    def require_fixed_rounds(self, reason: str) -> None:
        """Rule out timed rounds, and end them at this step if they have begun."""
        barriers = self._me.barriers
        if barriers and not (barriers.needs_fixed_rounds or self.loop.is_over):
            self.meet()
            self._check_trained_steps()
            self._me.update_barriers(obstacle=barriers.obstacle or reason, needs_fixed_rounds=True)

    def _check_trained_steps(self) -> None:
        """Keep the script from continuing with the weights of another step than it has counted."""
        if self._may_meet() and self.is_first and abs(self.num_untrained) > 1:
            self._me.common_weights.restart()

    @property
    def num_untrained(self) -> int:
        """By how many steps the loop is ahead of the global weights at a barrier."""
        assert self._me.member is not None
        return self.number - self._me.member.learner.num_steps

    @property
    def _position(self) -> tuple[int, bool]:
        return self.number, self.is_open

    def _is_at_planned_barrier(self) -> bool:
        assert self._me.barriers is not None
        return self._position == (self._me.barriers.around(self.number).start, False)

    def _may_meet(self) -> bool:
        return self._me.is_timed and not (self.is_behind or self.loop.is_over)

    def _wait_for_barrier(self) -> None:
        member = self._me.member
        assert member is not None
        self.share = None  # The samples of an open step are leased again.
        with self._keeping_rates():
            while self._me.is_timed and not self.loop.is_over:
                if isinstance(self.loop.request, EpochRequest) and member.barrier >= self._position:
                    break
                self._report_position(self._position, is_waiting=True)
                self.loop.decline()
        self._report_position(member.barrier)
        self._met_at = self._position

    def _report_position(self, position: tuple[int, bool], is_waiting: bool = False) -> None:
        if barriers := self._me.barriers:
            position = max(position, barriers.position)
            self._me.update_barriers(position=position, is_waiting=is_waiting)

    def _pass_barrier(self) -> None:
        """Let training continue, unless the loop has yet to reach the barrier."""

        def is_early() -> bool:
            # Fixed rounds may follow any barrier, and then begin with the step of that barrier.
            self.loop.round_steps = RoundSteps(0, self.number, self.number)
            return self._is_before_barrier()

        with self._keeping_rates():
            self.loop.accept_epochs(unless=is_early)

    def _is_before_barrier(self) -> bool:
        """Return whether the script's loop must skip more steps to reach the other agents."""
        member = self._me.member
        if member is None or not self._me.is_timed or isinstance(self.loop.request, StepRequest):
            return False
        if self.loop.is_over:
            return self.number < member.learner.num_steps
        return self._position < member.barrier

    def _timed_step(self, positions: Sequence[int], data_epoch: int) -> int | None:
        if not self._me.is_timed:
            return None
        barriers = self._me.barriers
        assert barriers is not None
        own_step = data_epoch * barriers.epoch_steps + positions[0] // self.loop.batch_size
        earliest = self.number + (self.is_open and not self.can_repeat)
        if self._arrived is not None:
            earliest = max(earliest, self._arrived["number"])
        return step_for(own_step, barriers.around(own_step), earliest, self.can_repeat)

    def leased_places(self) -> Iterator[tuple[int, float, float, float]]:
        """Yield where one machine would train each run of the open step's leased samples.

        A place has a step, the fractions of it at which the run starts and stops, and the run's
        share of the leased samples.
        """
        request = self.loop.request
        assert isinstance(request, StepRequest)
        assert self._me.barriers is not None
        size = self.loop.batch_size
        first_step = request.data_epoch * self._me.barriers.epoch_steps
        for run in split_at_grid(merge_spans([(at, at + 1) for at in request.positions]), size):
            for start, stop in run:
                step, offset = divmod(start, size)
                num = min(size, self.loop.num_positions - step * size)
                share = (stop - start) / len(request.positions)
                yield first_step + step, offset / num, (offset + stop - start) / num, share

    def _fill(self, positions: Sequence[int], batches: list[Items]) -> tuple[list[Items], Share]:
        return fill_batches(self.batches.items_at(positions), batches, self.batches.batch_size)

    def _leased_batches(self, batches: list[Items]) -> list[Items]:
        """Replace the script's batches with the leased ones, and set this agent's share."""
        request = self.loop.request
        assert isinstance(request, StepRequest)
        leased, self.share = self._fill(request.positions, batches)
        if len(leased) != len(batches) and not self._is_repeated:
            leased = batches  # An epoch's last step may be too short, unlike its repetition.
            self.share = None
        self.gradient.begin(self.share or Share())
        return leased

    def _submit_timed(self, is_finite: bool) -> None:
        assert self._me.member is not None
        shared = set(map(id, self._me.member.learner.trained.parameters))
        trained = (p for group in self.loop.optimizer.param_groups for p in group["params"])
        if any(p.grad is not None and id(p) not in shared for p in trained):
            self._wait_for_barrier()  # There, all agents begin to share the unfrozen parameters.
            return
        self._report_position(self._position)
        if not is_finite:  # The optimizer then changes nothing, and the samples count as used.
            self.loop.optimizer.zero_grad()
        with self._keeping_rates():
            self.loop.submit(float(self.gradient.loss), weight=None)

    @contextmanager
    def _keeping_rates(self) -> Iterator[None]:
        """Keep the learning rates, since the worker may copy those of a peer at another step."""
        rates = self.rates() if self._me.barriers else None
        yield
        if rates and self._me.is_timed and len(rates) == len(self.loop.optimizer.param_groups):
            self.load_rates(rates)

    # -- common decisions -------------------------------------------------------------------------

    @property
    def is_first(self) -> bool:
        """Whether this agent logs and saves."""
        if self._is_writing:
            return True
        return self._first == self._me.name if self._first else self._me.is_first

    def wait_for_first(self) -> None:
        """Wait for the first agent, which is another one if it has died since the last step."""
        if not self._is_apart:
            self._first = self.agree("first", self._me.name)

    def agree(self, topic: str, value: T) -> T:
        """Return the first agent's value. A script that is behind keeps its own."""
        return value if self._is_apart else self._me.agree_on(self._key(topic), value)

    def collect(self, topic: str, value: T) -> list[T]:
        """Return the values of all agents."""
        return [value] if self._is_apart else self._me.collect(self._key(topic), value)

    @property
    def _is_apart(self) -> bool:
        """Whether the other agents do not pass through the same call."""
        if self.is_between_barriers:
            return True
        return self._is_writing or self.is_behind or self.loop.is_over or not self.loop.has_begun

    def _key(self, topic: str) -> str:
        # A script that joins at this step has not made the calls between the last step and it.
        topic = f"open {topic}" if self.is_open else topic
        self._num_agreed[topic] += 1
        return f"step {self.number} {topic} {self._num_agreed[topic]}"

    def write_once(self, topic: str, write: Callable[[], T]) -> T | None:
        """Call `write` on the first agent, and on the next one if that dies before it is done.

        All agents wait for it, and receive its result.
        """
        if self._is_apart:
            if not self.is_first:
                return None
            with saving_checkpoint():
                return write()
        key = self._key(topic)
        results = list[T]()
        for attempt in count():
            self._first, results = self._me.agree_on(f"{key}.{attempt}", (self._me.name, results))
            if results:
                break
            if self._first == self._me.name:
                with self.writing():
                    results = [write()]
        return results[0]

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Act as the first agent, with the random state that belongs in a checkpoint."""
        self._is_writing = True
        try:
            with self.batches.plain_random(), saving_checkpoint():
                yield
        finally:
            self._is_writing = False

    # -- returning scripts ------------------------------------------------------------------------

    @property
    def is_catching_up(self) -> bool:
        """Whether the script has yet to adopt a peer's state."""
        return self._arrived is not None

    @property
    def is_behind(self) -> bool:
        """Whether the weights may belong to a later step than the script has reached."""
        state = self._arrived
        return state is not None and self.number < state["number"] + state["is_open"]

    def _is_repeating(self) -> bool:
        """Return whether the script runs code that the run has already passed through."""
        state = self._me.state
        # A timed round may have ended before the code between two epochs.
        is_later = state.has_final_values or (state.has_arrived and not self._me.is_timed)
        return self.is_behind or (self.awaits_variables and self.is_catching_up and is_later)

    def rates(self) -> list[dict[str, Any]]:
        """Return a copy of the optimizer's settings, which schedulers change."""
        groups = self.loop.optimizer.param_groups
        return copy.deepcopy([{k: v for k, v in g.items() if k != "params"} for g in groups])

    def load_rates(self, rates: list[dict[str, Any]]) -> None:
        """Set the optimizer's settings."""
        for group, settings in zip(self.loop.optimizer.param_groups, rates, strict=True):
            group.update(settings)

    def state_dict(self) -> dict[str, Any]:
        """Return what another script needs to continue from this step."""
        if self._arrived is not None:
            return self._arrived
        state: dict[str, Any] = {
            "number": self.number,
            "is_open": self.is_open,
            "round": astuple(self.loop.round_steps),
            "order": self._order and self._order.state_dict(),
            "rates": self.rates(),
            "gradient_norm": self.loop.gradient_norm,
            "stateful": [each.state_dict() for each in self.stateful],
        }
        if (last := self._last_step) is None or not self._me.state.has_ended:
            return state
        stateful = [last["schedules"].get(at, each) for at, each in enumerate(state["stateful"])]
        return state | {
            "is_open": False,
            "order": None,
            "rates": last["rates"],
            "stateful": stateful,
        }

    def remember_step(self) -> None:
        """Keep the schedules as they are after a step, because a loop may end after any step."""
        found = (pair for pair in enumerate(self.stateful) if isinstance(pair[1], LRScheduler))
        schedules = {at: each.state_dict() for at, each in found}
        self._last_step = {"rates": self.rates(), "schedules": schedules}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Keep a peer's state until the script has reached the peer's step."""
        self._arrived, self.loop.round_steps = state, RoundSteps(*state["round"])
        is_waiting = bool(self._me.barriers and self._me.barriers.is_waiting)
        self._report_position((state["number"], state["is_open"]), is_waiting)

    def catch_up_with_end(self) -> None:
        """Adopt the state of an ended script. Call this where that script has remembered it."""
        if self._me.state.has_final_values and not self.is_behind:
            self.catch_up()

    def catch_up(self) -> None:
        """Adopt the peer's state if the script has reached its step."""
        if (state := self._arrived) is None or self.number < state["number"]:
            return
        if self.number > state["number"]:
            # Under timed rounds, a peer may be at an earlier step.
            if self._me.is_timed and self.number > self._first_step:
                self._arrived = None
                self._me.state.drop_arrived()
                return
            raise TrainingError(AHEAD_ERROR.format(own=self.number, requested=state["number"]))
        self._arrived = None
        if not state["is_open"]:
            self._me.end_replay()
        self.load_rates(state["rates"])
        self.loop.gradient_norm = state["gradient_norm"]
        for each, values in zip(self.stateful, state["stateful"], strict=True):
            each.load_state_dict(values)
        if state["order"] is not None:
            self.batches.load_order(state["order"])
            self._order = self.batches.order()
            self._is_order_checked = True
