"""Supplies one call of Lightning's `Trainer.fit` with this agent's part of each step."""

from __future__ import annotations

import math
import uuid
from collections.abc import Callable, Iterator, Mapping
from functools import cached_property, partial
from typing import Any, TypeVar

import torch
from torch.optim import Optimizer
from torch.utils.data import DataLoader

from coterie.cluster.transport.control.messages import ScriptSteps
from coterie.scripts.adapters.lightning_internals import (
    clear_epoch_sums,
    has_epoch_sums,
    keeping_buffers,
    keeping_metrics,
    metrics_of,
    requested_log_folder,
    share_log_version,
    transfer_batch,
)
from coterie.scripts.adapters.lightning_progress import FitProgress, has_own_state
from coterie.scripts.adapters.patching import announce_batch_size
from coterie.scripts.adapters.script_batches import ScriptBatches
from coterie.scripts.adapters.shared_steps import SharedSteps
from coterie.scripts.adapters.step_gradient import Part
from coterie.scripts.user_loop.group_agent import GroupAgent
from coterie.scripts.user_loop.move_obstacles import LoopStatus
from coterie.scripts.user_loop.proxies import OptimizerProxy

T = TypeVar("T")
Closure = Callable[[], Any]
_BATCH_HOOKS = ("on_before_batch_transfer", "transfer_batch_to_device", "on_after_batch_transfer")
_STARTER_KEY = "lightning starter"


class _GradientOnly(OptimizerProxy):
    """Lets Lightning compute, unscale and clip a gradient, but leaves the step to the worker."""

    has_stepped = False  # a gradient scaler leaves out the step after an overflow

    def step(self, closure: Closure | None = None) -> Any:
        self.has_stepped = True
        return closure() if closure else None


class LightningFit:
    """The training of a Lightning script.

    An agent without samples of a batch receives the whole batch or filler, so that every hook runs
    on every agent. Each agent's metrics cover all batches until the first step of an epoch that is
    not mirrored. From then on they cover its own samples, and are added up after the epoch.
    """

    me: GroupAgent
    trainer: Any
    steps: SharedSteps

    def __init__(self) -> None:
        self.has_begun = self.is_repeating = self._is_starter = False
        self.part: Part | None = None  # of the current batch
        self.own_files: set[str] = set()  # checkpoints that the first agent wrote elsewhere
        self._holders: set[str] = set()  # the agents that hold parts of this epoch's metrics
        self.lacks_samples = False  # whether such a part is lost
        self.num_mirrored: int | None = 0  # steps of this epoch, or None after any other step
        self._parts: list[Part] = []
        self._arguments: list[tuple[Any, ...]] = []  # of `training_step`, besides the batch
        self._filler_output: Any = None
        self._loss: list[Any] = [None]  # of the open step
        self._missed_data: Any = None  # stands for all batches of an epoch that were missed
        self._loader: DataLoader[Any] | None = None
        self.may_stop_alone = False  # whether the script sets `trainer.should_stop` itself
        self._num_trainers = 0
        self._began_behind = False  # whether the others have already passed this step's batches

    def attach(self, me: GroupAgent, package: Any, trainer: Any) -> None:
        """Agree on the log folder of a new Trainer, and on the agent that sets it up."""
        self.me = me
        self._package = package
        if not self.has_begun:
            me.has_main_code = False  # The next main process repeats Lightning's own writes.
            for at, logger in enumerate(trainer.loggers):
                key = f"logger {self._num_trainers}.{at}"
                if me.state.files is None:  # A direct run may resume with other paths.
                    key += " " + me.agree_on(f"folder of {key}", requested_log_folder(logger))
                share_log_version(package, logger, partial(me.agree_on, key))
            token = "job" if me.begins_job else uuid.uuid4().hex  # a returning agent must not match
            self._is_starter |= me.is_first and me.agree_on(_STARTER_KEY, token) == token
        self._num_trainers += 1
        self.update_rank()

    # -- common decisions -------------------------------------------------------------------------

    @property
    def is_current(self) -> bool:
        """Whether training has begun, and the script has reached the step of the other agents."""
        return self.has_begun and not self.steps.is_catching_up

    @property
    def is_first(self) -> bool:
        """Whether this agent logs and saves."""
        return (self.is_current and self.steps.is_first) if self.has_begun else self._is_starter

    def update_rank(self) -> None:
        """Tell `rank_zero_only`, and thus the loggers, whether this is the first agent."""
        self._package.utilities.rank_zero_only.rank = int(not self.is_first)

    def agree(self, topic: str, value: T) -> T:
        """Return the first agent's value."""
        return self.steps.agree(topic, value) if self.is_current else value

    def collect(self, topic: str, value: T) -> list[T]:
        """Return the values of all agents."""
        is_apart = not self.is_current or (self._began_behind and self.steps.is_open)
        return [value] if is_apart else self.steps.collect(topic, value)

    @property
    def agrees_on_stop(self) -> bool:
        """Whether the agents compare `trainer.should_stop` now, which costs a round trip."""
        is_within_epoch = self.trainer.state.fn == "fit" and not self.trainer.is_last_batch
        return self.may_stop_alone or not is_within_epoch

    def agree_on_stop(self) -> None:
        """Stop all agents if one has set `trainer.should_stop`, unless it is in a missed step."""
        if self.has_begun and not self.is_current:
            self.trainer.should_stop = False
        elif self.has_begun and self.agrees_on_stop:
            self.trainer.should_stop = any(self.collect("stop", bool(self.trainer.should_stop)))

    # -- batches ----------------------------------------------------------------------------------

    @property
    def is_counted(self) -> bool:
        """Whether the current batch belongs in this agent's metrics of the epoch."""
        if self.part is None or self.part.own:
            return True
        return self.part.is_mirrored and self.num_mirrored is not None

    def follow_holders(self) -> None:
        """Note whether an agent has left with its part of this epoch's metrics."""
        if self.is_current and self.num_mirrored is None and self.me.member is not None:
            members = set(self.me.member.membership.members)
            self.lacks_samples |= not self._holders <= members
            self._holders = members
            self._progress.has_parts = len(members) > 1

    def _count_step(self) -> None:
        if self.steps.share is None or self.num_mirrored is None:
            return
        if self.num_mirrored and not (self.steps.mirrors or self.is_first):
            clear_epoch_sums(self.trainer)  # The first agent has counted the same batches.
        self.num_mirrored = self.num_mirrored + 1 if self.steps.mirrors else None

    def epoch(self, loader: DataLoader[Any]) -> Iterator[Any]:
        """Yield this agent's part of each batch."""
        self._begin_epoch(loader)
        trainer = self.trainer
        batches = self.steps.batches
        num_taken = 0
        while batches.peek(1) and self._begin_step(num_taken):
            # A script that has loaded a checkpoint from within this epoch is at an earlier batch.
            batches.take(max(0, self._progress.num_taken - num_taken))
            index = trainer.fit_loop.batch_idx + 1
            size = trainer.accumulate_grad_batches
            num = min(size - index % size, trainer.num_training_batches - index)
            self._parts = self.steps.divide(batches.take(num))
            self._arguments = []
            num_taken = self._progress.num_taken + num
            for part in self._parts:
                yield self._enter(part)

    def end_training(self) -> None:
        """Let a resumed script with more epochs begin the next one with the present values."""
        if self.trainer.is_last_batch and not self.me.has_run_ended:
            self._progress.begin_step(num_taken=0)
        self.me.state.remember()

    def _enter(self, part: Part) -> Any:
        """Make a part the current one, and return its data or filler."""
        self.part = part
        if self._edits_batches:
            self.steps.watch(part, part.data)
        return part.data if part.own or part.is_mirrored else self._filler(part)

    def _filler(self, part: Part) -> Any:
        if self.is_current or self._edits_batches or self._missed_data is None:
            self._missed_data = self.steps.filler(part.batch)
        return self._missed_data

    @cached_property
    def _edits_batches(self) -> bool:
        """Whether hooks may change a batch before `training_step`, for example to mix samples."""
        owners = filter(None, (self.trainer.lightning_module, self.trainer.datamodule))
        base = self._package.core.hooks.DataHooks
        return any(
            getattr(type(owner), hook) is not getattr(base, hook)
            for owner in owners
            for hook in _BATCH_HOOKS
        )

    def _begin_epoch(self, loader: DataLoader[Any]) -> None:
        self._filler_output = None
        self._missed_data = None
        self.num_mirrored = 0
        self._holders = set()
        self.lacks_samples = False
        if not self.has_begun:
            self._join(loader)
        else:
            self._progress.has_parts = False
            if loader is not self._loader:
                with self.steps.batches.plain_random():
                    self.steps.batches = ScriptBatches(loader)
            self.steps.begin_epoch()
        self._loader = loader

    def _join(self, loader: DataLoader[Any]) -> None:
        trainer = self.trainer
        batches = ScriptBatches(loader)
        step = trainer.global_step
        accumulate = trainer.accumulate_grad_batches
        batches.begin_epoch(step)
        model = trainer.lightning_module
        (optimizer,) = trainer.optimizers
        counts = trainer.estimated_stepping_batches, trainer.num_training_batches / accumulate
        total, per_epoch = (math.ceil(each) if 0 < each < math.inf else 0 for each in counts)
        self.me.script_steps = ScriptSteps(first=step, total=total, per_epoch=per_epoch)
        self.me.max_steps = max(0, total - step)
        validates = trainer.enable_validation and trainer.val_check_batch
        if validates and trainer.val_check_batch < trainer.num_training_batches:
            self.me.local_obstacle = "the script validates within an epoch"
        settings = self.me.check_settings(has_loop=True)
        self.steps = SharedSteps(self.me, model, optimizer, batches, accumulate, step, settings)
        self.steps.awaits_variables = True
        self._progress = FitProgress(trainer)
        self.has_begun = True
        self.steps.stateful.append(self._progress)
        self.me.describe_loop = self._describe
        owners = {"module": model, "callbacks": trainer.callbacks, "loss": self._loss}
        self.me.loop_variables = lambda: owners | {"metrics": metrics_of(trainer)}
        announce_batch_size(self.me, "Lightning", batches.batch_size, accumulate)
        self.steps.loop.start_worker(self.me.start_worker)
        if self.is_first:
            self.me.agree_on(_STARTER_KEY, "")

    def _describe(self) -> LoopStatus:
        """Write the buffered rows of CSV logs, and describe the training."""
        trainer = self.trainer
        obstacle = ""
        if self.steps.is_open and has_epoch_sums(trainer):
            obstacle = "the training metrics of this epoch would lack its first steps"
        for logger in trainer.loggers:
            if isinstance(logger, self._package.loggers.CSVLogger):
                logger.save()
            else:
                obstacle = f"another agent could not continue the log of {type(logger).__name__}"
        num_left = trainer.estimated_stepping_batches - self.steps.number - self.steps.is_open
        state = {c.state_key: c.state_dict() for c in trainer.callbacks if has_own_state(c)}
        folder = getattr(trainer.checkpoint_callback, "dirpath", None)
        return LoopStatus(int(num_left) if math.isfinite(num_left) else 0, obstacle, state, folder)

    def _begin_step(self, num_taken: int) -> bool:
        self._progress.begin_step(num_taken)
        self._began_behind = self.steps.is_behind
        is_open = self.steps.begin_step()
        self._follow_run()
        self._count_step()
        self.follow_holders()
        return is_open

    def _follow_run(self) -> None:
        self.update_rank()
        if self._progress.has_loaded_part and not self.me.state.has_arrived:
            self._progress.has_loaded_part = False
            self.lacks_samples |= self.is_first
            clear_epoch_sums(self.trainer)  # They belong to the peer.
        if self.steps.is_catching_up:
            self._progress.hold_weights()
        elif self.me.has_run_ended:
            loop = self.trainer.fit_loop
            self.trainer.should_stop = True
            loop.min_epochs = loop.epoch_loop.min_steps = None

    # -- steps ------------------------------------------------------------------------------------

    def training_step(self, run: Callable[..., Any], batch: Any, *arguments: Any) -> Any:
        """Call the module's `training_step`, but only once for each epoch that was missed."""
        if not self._arguments:
            self.me.state.begin_step(self.trainer.fit_loop.batch_idx == 0)
        self._arguments.append(arguments)
        module = self.trainer.lightning_module
        if self.part is None or self.part.own or self.part.is_mirrored:
            if self.part is not None and not self._edits_batches:
                self.steps.watch(self.part, batch)
            if self.is_counted and not self.is_repeating:
                return run(batch, *arguments)
            with keeping_metrics(module):
                return run(batch, *arguments)
        if self.is_current or self._filler_output is None:
            with keeping_buffers(module), keeping_metrics(module):
                self._filler_output = run(batch, *arguments)
        return self._filler_output

    def optimizer_step(self, optimizer: Optimizer, closure: Closure) -> Any:
        """Compute the last batch of a step, and take the step with all agents."""
        loss, is_finite = self._compute(optimizer, closure)
        self._loss[0] = loss
        part = self.part
        while not self.steps.end_step(is_finite):
            is_finite = self._repeat(optimizer)
        if loss is not None and self._loss[0] is not loss and self._loss[0] is not None:
            loss.data = self._loss[0]  # Hooks get the checkpoint's loss instead of the filler's.
        self.part = part
        self._follow_run()
        return loss

    def _compute(self, optimizer: Optimizer, closure: Closure) -> tuple[Any, bool]:
        plugin = self.trainer.precision_plugin
        model = self.trainer.lightning_module
        proxy = _GradientOnly(optimizer)
        if any(part.own for part in self._parts):
            return plugin.optimizer_step(proxy, model=model, closure=closure), proxy.has_stepped
        loss = closure()
        if self.steps.share is not None:  # this agent must clip the others' gradient too
            for parameter in plugin.main_params(optimizer):
                parameter.grad = torch.zeros_like(parameter) if parameter.requires_grad else None
            self._package.plugins.Precision.optimizer_step(plugin, proxy, model, lambda: loss)
            optimizer.zero_grad()
        return loss, True

    def _repeat(self, optimizer: Optimizer) -> bool:
        """Compute an interrupted step again with new shares, without counting it twice."""
        self.is_repeating = True
        self.steps.begin_step()
        self._parts = self.steps.divide([part.batch for part in self._parts])
        optimizer.zero_grad()
        with self.me.state.counting_once():
            _, is_finite = self._compute(optimizer, partial(self._train_parts, optimizer))
        self.is_repeating = False
        return is_finite

    def _train_parts(self, optimizer: Optimizer) -> Any:
        trainer = self.trainer
        loss = None
        for part, arguments in list(zip(self._parts, self._arguments, strict=False)):
            data = self._enter(part)
            output = trainer.strategy.training_step(transfer_batch(trainer, data), *arguments)
            if output is not None:
                loss = output["loss"] if isinstance(output, Mapping) else output
                trainer.strategy.backward(loss / trainer.accumulate_grad_batches, optimizer)
        return loss
