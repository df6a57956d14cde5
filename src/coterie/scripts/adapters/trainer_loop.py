"""Supplies the loop of `transformers.Trainer` with this agent's part of each step.

The methods are replaced on the instance, so that they also enclose those of a subclass.
"""

from __future__ import annotations

import copy
import json
import math
import os
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from numbers import Real
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import DataLoader

from coterie.cluster.transport.control.messages import ScriptSteps
from coterie.errors import CheckpointError
from coterie.scripts.adapters.accelerate_training import AcceleratedTraining
from coterie.scripts.adapters.refusals import real_ranks_needed
from coterie.scripts.adapters.script_batches import Items, ScriptBatches
from coterie.scripts.adapters.step_gradient import Part
from coterie.scripts.adapters.trainer_callbacks import (
    Reporters,
    TrainerProgress,
    as_plain,
    has_user_callback,
    is_tracker,
    may_decide_alone,
    own_callbacks,
    step_callback,
)
from coterie.scripts.adapters.trainer_logs import TrainerLogs
from coterie.scripts.user_loop.group_agent import GroupAgent
from coterie.scripts.user_loop.losses.model_calls import leaving_no_trace
from coterie.scripts.user_loop.move_obstacles import LoopStatus
from coterie.scripts.user_loop.steps.step_share import Share
from coterie.tasks.datasets.samples import to_device

Original = Callable[..., Any]
REPLACED = (
    *("get_batch_samples", "training_step", "log"),
    *("_save_checkpoint", "_load_best_model", "_load_rng_state"),
)
DECISIONS = tuple(
    f"should_{action}" for action in ("training_stop", "epoch_stop", "save", "evaluate", "log")
)


class TrainerLoop(AcceleratedTraining):
    """One call of `Trainer.train`."""

    framework = "transformers.Trainer"
    _logs: TrainerLogs  # once training has begun

    def __init__(self, me: GroupAgent, trainer: Any, has_plain_samples: bool) -> None:
        """`has_plain_samples` says that `get_batch_samples` is the method of transformers."""
        super().__init__(me, trainer.accelerator)
        self.trainer = trainer
        self._reporters = Reporters(trainer.callback_handler)
        self._count_targets = trainer.get_batch_samples
        self._has_plain_samples = has_plain_samples
        self._iterator: object = None  # the Trainer's own, which is never advanced
        self._batches: list[Items] = []  # that were last added to the open step
        self._groups: list[list[Items]] = []  # all batches of the open step, as they were added
        self._is_uneven = False  # whether a stream has ended within the open step
        self._parts = deque[Part]()
        self._divides_by_targets: bool | None = None  # None until a batch has shown it
        self._plain_log = trainer.log
        self._missing_checkpoint = ""  # the best checkpoint, if this machine does not have it

    @contextmanager
    def attached(self) -> Iterator[None]:
        """Replace the Trainer's methods within this block."""
        attributes = vars(self.trainer)
        earlier = {name: attributes[name] for name in REPLACED if name in attributes}
        for name in REPLACED:
            attributes[name] = partial(getattr(self, name), getattr(self.trainer, name))
        try:
            yield
        finally:
            for name in REPLACED:
                del attributes[name]
            attributes.update(earlier)

    # -- steps ------------------------------------------------------------------------------------

    def get_batch_samples(
        self, _: Original, epoch_iterator: object, num_batches: int, device: object
    ) -> tuple[list[Any], Any]:
        """Return this agent's part of each batch of the next step, and its number of targets."""
        if epoch_iterator is not self._iterator:
            self._iterator = epoch_iterator
            self._begin_epoch()
        if not self.steps.batches.peek(1):
            return [], None
        if not self.steps.is_open:
            self._groups = []
            self._is_uneven = len(self.steps.batches.peek(num_batches)) < num_batches
            if not self._begin_step():
                self.trainer.control.should_training_stop = True
                return [], None
        self._groups.append(self.steps.batches.take(num_batches))
        return self._divide(self._groups[-1])

    def _begin_step(self) -> bool:
        steps = self.steps
        is_open = steps.begin_step()
        self._logs.figures.begin_step()
        if self._is_uneven and steps.share is not None:
            # Trainer adds the next pass's batches to this step, and divides each group of losses by
            # its own targets. No weight of an agent's part can express that, so all compute it all.
            steps.share = Share(0, 1)
            steps.gradient.begin(steps.share)
        return is_open

    def training_step(self, train: Original, model: Any, inputs: Any, num_items: Any) -> Any:
        """Train on a part, or return a loss of 0 if this agent has no samples of the batch."""
        if not self._parts:
            raise real_ranks_needed("shared/loop", "a batch is not from `get_batch_samples`")
        self.drop_placeholders()
        self.part = part = self._parts.popleft()
        loss = None
        if part.is_mirrored:
            train(model, part.data, num_items)
            self.steps.loop.clip_now()
        elif part.own:
            self.steps.watch(part, inputs)
            loss = train(model, inputs, num_items)
            self.steps.loop.clip_now()
        if not self.me.is_timed:  # Leased samples do not form the script's micro-batches.
            self._logs.figures.end_batch(part, inputs)
        if not self._parts and self.steps.share is not None and self.steps.share.fraction < 1:
            # A trainer may clip just the parameters that have gradients, and all agents must select
            # the same ones.
            groups = self.steps.loop.optimizer.param_groups
            self.add_placeholders(p for group in groups for p in group["params"])
        if loss is not None:
            return loss
        model.train()
        return torch.zeros((), device=self.trainer.args.device)

    def step(self) -> None:
        trainer = self.trainer
        self._logs.record()
        while not self.submit():
            self._begin_step()
            for group in self._groups:
                samples, num_items = self._divide(group)
                trainer.current_gradient_accumulation_steps = len(samples)
                for inputs in samples:
                    trainer.training_step(trainer.model_wrapped, inputs, num_items)
                    self._logs.figures.count(inputs)
            max_norm = trainer.args.max_grad_norm if trainer.args.max_grad_norm > 0 else math.inf
            self.accelerator.clip_grad_norm_(trainer.model.parameters(), max_norm)
            self._logs.record()

    def _begin_epoch(self) -> None:
        if self.has_begun:
            self.steps.begin_epoch()
            return
        trainer = self.trainer
        loader = self.trainer.callback_handler.train_dataloader
        if not isinstance(loader, DataLoader):
            raise real_ranks_needed("shared/loader", type(loader).__name__)
        step = trainer.state.global_step
        accumulate = trainer.args.gradient_accumulation_steps
        steps_per_epoch = trainer.set_initial_training_values(trainer.args, loader)[1]
        num_skipped = 0 if trainer.args.ignore_data_skip else step % steps_per_epoch * accumulate
        batches = ScriptBatches(loader)
        batches.begin_epoch(step, num_skipped)
        self.me.max_steps = max(0, trainer.state.max_steps - step)
        total = int(trainer.state.max_steps)
        self.me.script_steps = ScriptSteps(first=step, total=total, per_epoch=steps_per_epoch)
        self.join(trainer.model, trainer.optimizer, batches, accumulate, step)
        self._logs = TrainerLogs(self.me, self.steps, trainer, self._plain_log)
        self.steps.stateful += [trainer.lr_scheduler, TrainerProgress(trainer), self._logs]
        self.me.describe_loop = self._describe
        self.me.loop_variables = lambda: vars(trainer) | {"callbacks": own_callbacks(trainer)}
        self._state_barriers()

    def _state_barriers(self) -> None:
        args = self.trainer.args
        state = self.trainer.state
        schedules = (args.eval_strategy, state.eval_steps), (args.save_strategy, state.save_steps)
        intervals = tuple(int(num) for kind, num in schedules if kind == "steps" and num > 0)
        self.me.update_barriers(interval_steps=intervals, last_step=int(state.max_steps))
        self.me.is_read_planned = lambda: any(self.steps.number % num == 0 for num in intervals)
        if name := step_callback(self.trainer.callback_handler.callbacks):
            self.me.update_barriers(obstacle=f"the callback `{name}` may act in any step")

    def _describe(self) -> LoopStatus:
        trainer = self.trainer
        self._reporters.forget_entries()  # A main process that hands over its role has caught up.
        obstacle = "the script pushes its model to the Hub" if trainer.args.push_to_hub else ""
        for tracker in filter(is_tracker, trainer.callback_handler.callbacks):
            obstacle = f"another agent could not continue the log of {type(tracker).__name__}"
        num_left = trainer.state.max_steps - self.steps.number - self.steps.is_open
        state = TrainerProgress(trainer).state_dict()["callbacks"]
        return LoopStatus(num_left, obstacle, state, trainer.args.output_dir)

    def _divide(self, batches: list[Items]) -> tuple[list[Any], Any]:
        self._batches = batches
        # Trainer logs the losses of all agents, so only running statistics need every batch.
        parts = self.steps.divide(self._batches, may_mirror=self.steps.has_batch_norm)
        share = self.steps.share
        has_problem = bool(self.steps.check.problem)
        keeps_whole = share is not None and share.keeps_whole
        if share and self._divides_by_targets is None and not (keeps_whole and has_problem):
            self._divides_by_targets = self._probe_loss()
        self.steps.gradient.defined_losses = self._summed if self._divides_by_targets else None
        # This follows the probe, because the trainer may remember the last batches that it saw.
        samples, num_items = self._own_samples(parts, keeps_whole)
        if self._divides_by_targets and not keeps_whole:
            self.steps.gradient.set_num_targets(0.0 if num_items is None else float(num_items))
            parts = parts if self.steps.gradient.weight else [Part(p.batch, ()) for p in parts]
        self._parts, own = deque(parts), iter(samples)
        nothing = {getattr(self.trainer.model, "main_input_name", "input_ids"): torch.empty(0)}
        return [next(own) if part.own else nothing for part in parts], num_items

    def _own_samples(self, parts: list[Part], keeps_whole: bool) -> tuple[list[Any], Any]:
        """Return the inputs of this agent's parts, and the count that their losses receive.

        Whole micro-batches must have the losses of one machine. The trainer therefore sees all of
        them, unless it is known to derive nothing from them.
        """
        if not keeps_whole or self._has_plain_samples:
            own = [part for part in parts if part.own]
            samples, num_items = self._with_targets(own)
            if not keeps_whole or num_items is None or len(own) == len(parts):
                return samples, num_items
        whole = [part if part.own else self.steps.part(part.batch, part.batch) for part in parts]
        samples, num_items = self._with_targets(whole)
        return [each for each, part in zip(samples, parts, strict=True) if part.own], num_items

    def _with_targets(self, parts: list[Part]) -> tuple[list[Any], Any]:
        if not parts:
            return [], None
        device = self.trainer.args.device
        given = (to_device(copy.copy(part.data), device) for part in parts)
        samples, num_items = self._count_targets(given, len(parts), device)
        if len(samples) != len(parts):
            raise real_ranks_needed("shared/loop", "`get_batch_samples` regroups the batches")
        return samples, num_items

    def _probe_loss(self) -> bool | None:
        """Return whether the loss is divided by `num_items_in_batch`, or None if no sample tells.

        Many models and subclasses accept that argument and ignore it.
        """
        is_whole = self.steps.share is not None and self.steps.share.keeps_whole
        singles = ((each, [item]) for each in self._batches for item in each)
        for batch, sample in ((each, each) for each in self._batches) if is_whole else singles:
            (inputs,), num_items = self._with_targets([self.steps.part(batch, sample)])
            if num_items is None:
                return False
            self.trainer.model_wrapped.train()
            loss = self._loss(inputs, num_items) if num_items else 0.0
            if loss and math.isfinite(loss):
                return self._loss(inputs, 2 * num_items) / loss < 0.75
        return None

    def _summed(self, parts: Sequence[tuple[Any, int]]) -> list[Tensor]:
        """Add up the losses of some batches, divided by their own targets and by all targets.

        A term that is a mean may pass the first comparison, but counts repeatedly in the second.
        """
        batches = [self._with_targets([Part((), (), data)]) for data, _ in parts]
        num_all = sum(num_items for _, num_items in batches)
        by_own = 0.0
        by_all = 0.0
        for (inputs,), num_items in batches:
            if num_items:
                by_own += float(num_items) * self._compute_loss(inputs, num_items)
                by_all += self._compute_loss(inputs, num_all)
        return [torch.tensor(by_own), torch.tensor(by_all)]

    def _loss(self, inputs: Any, num_items: Any) -> float:
        with leaving_no_trace(self.trainer.model_wrapped):
            return self._compute_loss(inputs, num_items)

    def _compute_loss(self, inputs: Any, num_items: Any) -> float:
        trainer = self.trainer
        model = self.trainer.model_wrapped
        trainer.current_gradient_accumulation_steps = len(self._batches)
        with _keeping_statistics(trainer), trainer.compute_loss_context_manager():
            inputs = trainer._prepare_inputs(copy.copy(inputs))
            loss: Tensor = trainer.compute_loss(model, inputs, num_items_in_batch=num_items)
        return float(loss.detach())

    # -- events, logs and checkpoints -------------------------------------------------------------

    def send_event(self, event: str, deliver: Callable[[], Any], metrics: Any) -> Any:
        """Deliver an event to the callbacks, so that all agents make the same decisions."""
        if not self.has_begun:
            return self._reporters.send(deliver, None)
        steps = self.steps
        state = self.trainer.state
        # The next main process repeats the Trainer's own writes.
        self.me.has_main_code = has_user_callback(self.trainer.callback_handler.callbacks)
        if event == "on_epoch_begin":
            steps.catch_up_with_end()
        is_first = steps.is_first and not steps.is_catching_up
        state.is_world_process_zero = state.is_local_process_zero = is_first
        if event == "on_evaluate" and self.trainer.is_in_train and not steps.is_catching_up:
            numbers = {name: value for name, value in metrics.items() if isinstance(value, Real)}
            metrics.update(
                steps.agree("metrics", json.loads(json.dumps(numbers, default=as_plain)))
            )
        if event == "on_step_end" and not steps.is_catching_up:
            self._logs.after_step(needs_counters=self._may_read_tokens())
        control = self._reporters.send(deliver, is_first)
        if not (is_first or steps.is_catching_up):
            self._leave_to_first(event, deliver)
        if steps.is_catching_up:
            vars(control).update(dict.fromkeys(DECISIONS, False))
            control.should_training_stop = state.global_step >= state.max_steps
        elif may_decide_alone(self.trainer.callback_handler.callbacks, event):
            own = is_first, [bool(getattr(control, name)) for name in DECISIONS]
            vars(control).update(zip(DECISIONS, max(steps.collect(event, own))[1], strict=True))
        is_ending = control.should_training_stop or control.should_epoch_stop
        uses_weights = control.should_save or control.should_evaluate
        if event == "on_step_end" and (is_ending or uses_weights):
            steps.meet()
        if event in ("on_step_end", "on_epoch_end") and uses_weights and not control.should_log:
            self._logs.close()  # Earlier entries precede the evaluation, and enter the checkpoint.
        return control

    def _leave_to_first(self, event: str, deliver: Callable[[], Any]) -> None:
        """Save `on_log` calls until a later round shows that the main process has made them."""
        committed_round = self.me.member.committed_round if self.me.member else 0
        if event == "on_log":
            self._reporters.keep_entry(deliver, self.trainer.state, committed_round)
        elif event == "on_step_end":
            # In timed rounds, each agent logs at its own time, which may be in the next round.
            oldest_round = committed_round - 1 if self.me.is_timed else committed_round
            self._reporters.forget_entries(oldest_round)

    def _may_read_tokens(self) -> bool:
        counts_tokens = self.trainer.args.include_num_input_tokens_seen not in ("no", False)
        return counts_tokens and bool(step_callback(self.trainer.callback_handler.callbacks))

    def log(self, log: Original, logs: dict[str, Any], *args: Any, **options: Any) -> None:
        """Log the figures of all agents in place of this agent's own."""
        if self.has_begun and "train_runtime" in logs:
            self.steps.catch_up()  # in case the run had no step left for this agent
            self.me.state.remember()
            logs["train_loss"] = self._logs.finish()
            logs["total_flos"] = self.trainer.state.total_flos
        elif self.has_begun and {"loss", "learning_rate"} <= logs.keys():
            self._logs.close([logs, args, options])
            return
        log(logs, *args, **options)

    def _save_checkpoint(self, save: Original, *args: Any, **options: Any) -> None:
        state = self.trainer.state

        def write() -> Any:
            save(*args, **options)
            return state.best_model_checkpoint

        best = self.steps.write_once("checkpoint", write)
        folder = os.path.join(self.trainer.args.output_dir, f"checkpoint-{state.global_step}")
        state.best_model_checkpoint = best or state.best_model_checkpoint
        # Any agent may become the main process, which has to load the best weights at the end.
        is_best = self.trainer.args.load_best_model_at_end and folder == best
        if (self.trainer.args.save_on_each_node or is_best) and not os.path.isdir(folder):
            with self.steps.writing():
                write()

    def _load_best_model(self, load: Original) -> None:
        folder = self.trainer.state.best_model_checkpoint
        self._missing_checkpoint = "" if os.path.isdir(folder) else folder
        if not self._missing_checkpoint:
            load()
        elif self.steps.is_first:
            self.require_best_weights()

    def require_best_weights(self) -> None:
        """Raise CheckpointError if this agent could not load the best checkpoint."""
        if self._missing_checkpoint:
            raise CheckpointError(
                f"The best checkpoint, {self._missing_checkpoint}, is on the machine of an agent "
                "that has left the run. Take it from there. To avoid this, put output_dir on a "
                "shared file system, or set save_on_each_node=True."
            )

    def _load_rng_state(self, load: Original, checkpoint: str | None) -> None:
        """Load the random state for the sampler only, because dropout must differ by agent."""
        if not self.has_begun:
            load(checkpoint)
        elif not self.steps.is_catching_up:
            with self.steps.batches.common_random(self.steps.number):
                load(checkpoint)


@contextmanager
def _keeping_statistics(trainer: Any) -> Iterator[None]:
    """Undo what a trial of `compute_loss` adds to a trainer's counters and lists of metrics."""
    saved = dict(vars(trainer))
    vars(trainer).update(_copy_containers(saved))
    try:
        yield
    finally:
        vars(trainer).update(saved)


def _copy_containers(value: Any) -> Any:
    if type(value) is list:
        return value.copy()
    if type(value) in (dict, defaultdict):
        copied = value.copy()
        copied.update({key: _copy_containers(each) for key, each in value.items()})
        return copied
    return value
