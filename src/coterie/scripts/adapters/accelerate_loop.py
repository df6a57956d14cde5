"""Feeds a hand-written Accelerate loop with this agent's part of each batch.

The loop runs once for every batch on every agent, so that its counters stay right. Where the agent
has no part, it gets the whole batch or filler, and the backward pass is left out.
"""

from __future__ import annotations

import ast
import copy
from collections import deque
from collections.abc import Callable, Iterator, Sized
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import IterableDataset, SequentialSampler

from coterie.errors import CoterieError
from coterie.scripts.adapters.accelerate_training import (
    NO_BATCH_ERROR,
    AcceleratedTraining,
    AcceleratorUse,
    unwrap_optimizer,
)
from coterie.scripts.adapters.model_loss import ModelLoss
from coterie.scripts.adapters.patching import RealRanksNeeded, adapted_script
from coterie.scripts.adapters.refusals import real_ranks_needed
from coterie.scripts.adapters.script_batches import Items, ScriptBatches
from coterie.scripts.adapters.script_sources import locate
from coterie.scripts.adapters.step_gradient import Part
from coterie.scripts.adapters.unsupported import script_frames
from coterie.scripts.user_loop.group_agent import GroupAgent
from coterie.scripts.user_loop.proxies import gradient_versions
from coterie.scripts.user_loop.steps.schedules import find_schedulers
from coterie.tasks.datasets.samples import to_device

LATE_WEIGHTS_ERROR = (
    "The script changes its weights after it has looked at a training batch, when the agents have "
    "already agreed on them. Load the weights first, or look at the batch with "
    "`next(iter(loader))` outside any loop."
)
BATCH_NORM_OBSTACLE = (
    "batch normalisation would distort the losses of steps that the loop passes over"
)
# A loop that asks for this many barriers within so few steps is faster in fixed rounds.
NUM_CLOSE_BARRIERS = 4
CLOSE_STEPS = 16


def training_loader(loaders: list[Any]) -> Any:
    """Return the largest shuffled loader, or else the largest one."""

    def priority(loader: Any) -> tuple[bool, float]:
        sampler = getattr(loader.batch_sampler, "sampler", None)
        size = len(loader.dataset) if isinstance(loader.dataset, Sized) else float("inf")
        return not isinstance(sampler, SequentialSampler), size

    return max(loaders, key=priority)


def num_skipped_batches(loader: Any, original: Any) -> int | None:
    """Return how many batches of `original` a loader skips, or None if it is another loader."""
    if loader is original:
        return 0
    if isinstance(loader.dataset, IterableDataset) and loader.dataset is original.dataset:
        return int(loader.skip_batches)
    if getattr(loader.batch_sampler, "batch_sampler", ()) is original.batch_sampler:
        return int(loader.batch_sampler.skip_batches)
    return None


class AccelerateLoop(AcceleratedTraining):
    """The training of a script that iterates over a prepared DataLoader itself."""

    framework = "Accelerate"
    has_loop = True

    def __init__(self, me: GroupAgent, use: AcceleratorUse, loader: Any) -> None:
        super().__init__(me, use.accelerator)
        if len(use.optimizers) > 1:
            raise real_ranks_needed("shared/optimizers")
        if loader.use_stateful_dataloader:
            raise real_ranks_needed("shared/stateful-loader")
        self._use = use
        self.loader = loader
        self._groups: list[list[Items]] = []  # the batches of the open step, as they were added
        self._repeated: list[list[Items]] = []  # those of an interrupted step that are still due
        self._before_repeat: tuple[Any, list[Any]] | None = None
        self._num_due = 0  # batches until the next optimizer step
        self._is_trained = self._trains_in_train_mode = False
        self.has_partial_batches = False  # since the script last iterated over another loader
        self._saved_buffers: list[tuple[Tensor, Tensor]] = []
        self._has_left_epoch = self._is_new_epoch = False
        self._barrier_steps = deque[int](maxlen=NUM_CLOSE_BARRIERS)
        self._has_trained = False  # Until then, the script may only be looking at a batch.
        self._first_weights: list[str] = []  # checksums, when it received its first batch

    @property
    def is_evaluating(self) -> bool:
        """Whether the script has switched the model to evaluation mode since it last trained."""
        return self._trains_in_train_mode and not any(m.training for m in self._use.models)

    def epoch(self, loader: Any, num_skipped: int) -> Iterator[Any]:
        """Yield this agent's part of each batch, in place of the prepared loader."""
        loader.begin()
        loader.remainder = -1  # no batch is padded, so `gather_for_metrics` must not cut one
        try:
            loader.set_epoch(loader.iteration)
            self._begin_epoch(num_skipped)
            if self.me.has_run_ended and not self.steps.is_catching_up:
                # Scripts often print the last loss, or divide by the number of batches.
                yield from self._give(loader, [Part(b, ()) for b in self.steps.batches.peek(1)])
            while group := self._next_group():
                yield from self._give(loader, self.steps.divide(group))
            loader.iteration += 1
            self.me.update_barriers(is_complete=True)
        except GeneratorExit:
            self._has_left_epoch = True
            # Within a step, the cause may be an exception, which the worker must receive instead.
            if not self.steps.is_open and adapted_script():
                # A closing generator cannot raise an exception.
                with suppress(SystemExit, CoterieError), self.steps.loop.deferring_interruption():
                    self.steps.leave_epoch()
            raise
        finally:
            loader.end()

    def note_common_action(self, action: str) -> None:
        """Note something that all agents should do at the same step, with the same weights."""
        if not self.has_begun:
            return
        steps = self.steps
        steps.loop.interrupt_if_stopped()
        if not self._has_trained or self.me.has_run_ended:
            return
        if not (steps.is_open or steps.batches.peek(1)):
            return
        reason = f"the script {action} within an epoch"
        if not self.me.is_timed:
            assert self.me.barriers is not None
            self.me.update_barriers(obstacle=self.me.barriers.obstacle or reason)
        elif self._has_left_epoch:
            steps.leave_epoch()
        elif not steps.is_behind:
            steps.meet()
            if self._meets_often() and not (steps.can_repeat and abs(steps.num_untrained) > 1):
                self.me.common_weights.rule_out_local_steps()
                steps.require_fixed_rounds(reason)

    def _meets_often(self) -> bool:
        recent = self._barrier_steps
        if self.steps.number not in recent:
            recent.append(self.steps.number)
        return len(recent) == NUM_CLOSE_BARRIERS and recent[-1] - recent[0] < CLOSE_STEPS

    def backward(self, loss: Tensor, run: Callable[[Tensor], None]) -> None:
        self._is_trained = True
        self._has_trained = True
        self._trains_in_train_mode = any(model.training for model in self._use.models)
        for buffer, saved in self._saved_buffers:
            buffer.data.copy_(saved)
        self._model_loss.check(loss)
        self.drop_placeholders()
        super().backward(loss, run)
        if self.part and not self.part.own and not self.steps.loop.gradients():
            # The script may read or edit gradients, although filler has no backward pass.
            self.add_placeholders(self.steps.loop.model.parameters())
        self._run_backward = run
        self._versions = gradient_versions(self.steps.loop.model.parameters())

    def step(self) -> None:
        if not self.steps.is_open:
            if self.me.has_run_ended:
                self.steps.loop.check_late_step()
                return
            raise RealRanksNeeded(NO_BATCH_ERROR)
        if self._num_due:
            raise real_ranks_needed("shared/loop", "it steps before all accumulated batches")
        self.me.state.end_attempt()
        groups, self._groups = self._groups, []
        if self._model_loss.is_usable:  # unless the script edits gradients
            versions = gradient_versions(self.steps.loop.model.parameters())
            self._model_loss.is_usable = self._is_trained and versions == self._versions
            self.steps.loop.edits.compare()
            self._model_loss.is_usable &= not self.steps.loop.edits.has_edits
        self.steps.can_repeat = self._model_loss.is_usable
        had_arrived = self.me.state.has_arrived
        while not (is_taken := self.submit()) and self._model_loss.is_usable:
            self._compute_again(groups)
        if is_taken:
            self.steps.catch_up_with_end()
            self.steps.remember_step()
            self.me.state.end_step(had_arrived)
        else:
            self.me.state.num_step_batches = sum(map(len, groups))
            self.me.state.prepare_repetition()
            self._repeated = groups + self._repeated
            schedules = copy.deepcopy([each.state_dict() for each in self.steps.stateful])
            self._before_repeat = self.steps.rates(), schedules
            self.accelerator.sync_gradients = False

    def submit(self) -> bool:
        # Unlike Trainer, such a loop leaves it to `accelerator.backward` to divide its losses.
        self.steps.gradient.loss /= self.accelerator.gradient_accumulation_steps
        return super().submit()

    def _compute_again(self, groups: list[list[Items]]) -> None:
        """Compute an interrupted step without the script, whose counters then stay right."""
        with self.steps.loop.keeping_clips():
            self.steps.begin_step()
            for group in groups:
                for part in self.steps.divide(group):
                    if part.own or part.is_mirrored:
                        self.steps.watch(
                            part, data := to_device(part.data, self.accelerator.device)
                        )
                        loss = self._model_loss.compute(data)
                        self.steps.backward(part, loss, self._run_backward)

    def _begin_epoch(self, num_skipped: int) -> None:
        if self.has_begun:
            if self._has_left_epoch and self._has_trained:
                if self.steps.batches.peek(1):
                    self.me.common_weights.rule_out_local_steps()
                self.steps.leave_epoch()
            self._has_left_epoch = False
            if self.steps.is_open and not self._is_trained:  # the script only looked at a batch
                self.steps.cancel_step()
                self._groups = []
                if not self._has_trained and self._weight_checksums() != self._first_weights:
                    raise RealRanksNeeded(LATE_WEIGHTS_ERROR)
            self.steps.begin_epoch(num_skipped)
            self._is_new_epoch = True
            return
        (optimizer,), first_step = self._use.optimizers, self._use.first_step
        batches = ScriptBatches(self.loader)
        batches.begin_epoch(first_step, num_skipped)
        if (model := self._use.trained_model()) is None:
            raise RealRanksNeeded(NO_BATCH_ERROR)
        accumulate = self.accelerator.gradient_accumulation_steps
        self.join(model, optimizer, batches, accumulate, first_step)
        self.steps.stateful += find_schedulers([optimizer, unwrap_optimizer(optimizer)])
        self.me.update_barriers(is_complete=False, is_hand_written=True)
        if self.steps.has_batch_norm:
            self.me.update_barriers(obstacle=BATCH_NORM_OBSTACLE)
        self._model_loss = ModelLoss(model)
        self.steps.stateful += self._use.registered
        self.me.follows_limit = True

    def _weight_checksums(self) -> list[str]:
        trained = (p.detach() for p in self.steps.loop.model.parameters() if p.requires_grad)
        return [repr(each.sum().item()) for each in trained]

    def _next_group(self) -> list[Items]:
        """Return the batches up to the next optimizer step, or none at the end of the epoch."""
        steps = self.steps
        accumulate = self.accelerator.gradient_accumulation_steps
        if self._before_repeat is not None:
            (rates, schedules), self._before_repeat = self._before_repeat, None
            steps.load_rates(rates)
            for scheduler, state in zip(steps.stateful, schedules, strict=True):
                scheduler.load_state_dict(state)
        if not (self._repeated or steps.batches.peek(1)):
            return []
        if accumulate != steps.loop.accumulate:
            steps.require_fixed_rounds("the script changes its number of accumulated batches")
        if not steps.is_open:
            if not steps.begin_step():
                return []
            self.me.state.begin_step(self._is_new_epoch)
            self._is_new_epoch = False
        else:
            steps.require_fixed_rounds("the script accumulates without `accelerator.accumulate`")
        self.accelerator.sync_gradients = True  # until `accumulate` decides otherwise
        num = accumulate - self.accelerator.step % accumulate
        self._groups.append(self._repeated.pop(0) if self._repeated else steps.batches.take(num))
        return self._groups[-1]

    def _give(self, loader: Any, parts: list[Part]) -> Iterator[Any]:
        if not (self._has_trained or self._first_weights):
            self._first_weights = self._weight_checksums()
        is_last_group = not self._repeated and not self.steps.batches.peek(1)
        device = getattr(loader, "device", self.accelerator.device)
        for number, part in enumerate(parts, 1):
            self.part, self._num_due = part, len(parts) - number
            self._is_trained = False
            loader.end_of_dataloader = is_last_group and not self._num_due
            is_partial = len(part.own) < len(part.batch) and not part.is_mirrored
            is_partial &= self.steps.check.calls is None  # Its filler is a whole batch.
            self.has_partial_batches |= is_partial and self.steps.is_open
            data = part.data
            self._saved_buffers = []
            if not (part.own or part.is_mirrored):
                data = self.steps.filler(part.batch)
                if self.steps.has_batch_norm or self.steps.loop.mirrors:
                    self._saved_buffers = [(b, b.clone()) for b in self.steps.loop.model.buffers()]
            data = copy.copy(data) if device is None else to_device(copy.copy(data), device)
            self._model_loss.watch(data)
            self.steps.watch(part, data)
            try:
                yield data
            finally:
                self._model_loss.stop()
            if not self._is_trained and not self.me.has_run_ended:
                raise real_ranks_needed("shared/loop", "it skips or prefetches a batch")


def _is_peeking() -> bool:
    """Return whether the script looks at one batch, and so may still load a checkpoint.

    A script that trains on that batch after all is sent to real ranks. Other ways of looking at a
    batch are noticed afterwards.
    """
    frame = next(script_frames(), None)
    place = (frame.f_code.co_filename, frame.f_lineno) if frame else ("", 0)
    function, statement = locate(*place)
    loops = (each for each in ast.walk(function) if isinstance(each, ast.For | ast.While))
    if statement is None or any(statement in ast.walk(loop) for loop in loops):
        return False
    return "next(iter(" in ast.unparse(statement)


def iterate(me: GroupAgent, use: AcceleratorUse, loader: Any) -> Iterator[Any] | None:
    """Return an epoch over a prepared loader, or None if the script does not train on it now."""
    training = use.training
    if not (torch.is_grad_enabled() and use.optimizers and use.loaders):
        return None
    if training is None and not _is_peeking():
        original = training_loader(use.loaders)
    elif isinstance(training, AccelerateLoop) and not training.is_evaluating:
        original = training.loader
    else:
        return None
    if (num_skipped := num_skipped_batches(loader, original)) is None:
        return None
    use.training = training = training or AccelerateLoop(me, use, original)
    return training.epoch(loader, num_skipped)
