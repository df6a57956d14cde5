"""Continues from a checkpoint that has weights and an epoch, but no state for each rank.

The script takes one step in each finished epoch, and repeats the steps of the last one. It then
gets the weights, the optimizer state and the variables of the checkpoint.
"""

from __future__ import annotations

import math
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any

from torch import Tensor, nn
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader

from coterie.machine.dependencies.patching import patched
from coterie.scripts.ranks.contract import RankLink
from coterie.scripts.ranks.restore.catch_up import MAX_REPEATED_S, CatchUp, Diverged
from coterie.scripts.ranks.restore.loops import loop_indices
from coterie.scripts.ranks.restore.observe import Batches, Training
from coterie.scripts.ranks.restore.origin import Start
from coterie.scripts.ranks.restore.position import LoaderPass, Position
from coterie.scripts.ranks.restore.quiet import QuietScript
from coterie.scripts.ranks.restore.snapshots import Beginning, RankRecord
from coterie.scripts.user_loop.state.script_variables import Key
from coterie.scripts.user_loop.steps.schedules import find_schedulers
from coterie.tasks.datasets.samples import to_device

_lasting = ExitStack()  # of patches that outlive the catching up


@dataclass
class EpochStart:
    """The state from which all ranks continue."""

    weights: dict[str, Tensor]
    num_steps: int
    epoch: int  # of the last step, counted from 0
    num_epoch_steps: int | None  # None if the epoch is complete
    can_skip: bool  # False if a `for` statement counts the steps of all epochs
    optimizers: list[dict[str, Any]]
    schedulers: list[tuple[dict[str, Any], bool]]  # with whether it includes the next `step`
    variables: list[tuple[Key, Any]]  # numbers and copies of the weights, during the last step
    strategy: dict[str, Any]  # see `RankStrategy.state`


class EpochCatchUp(CatchUp):
    """One rank's way from its first batch to an `EpochStart`."""

    def __init__(
        self,
        start: EpochStart,
        began_s: float,
        training: Training,
        link: RankLink,
        quiet: QuietScript,
    ) -> None:
        """`began_s` is the Unix time at which the run began to train."""
        record = RankRecord(
            beginning=vars(Beginning([], [], "", began_s)),
            position=vars(Position(start.num_steps)),
            source=vars(LoaderPass("", 0)),
            previous=None,
            indices=[],
            finished_loops=[],
            # Later restarts must also skip the epochs of which this attempt takes one step.
            training_s=math.nextafter(MAX_REPEATED_S, math.inf),
            nodes={},
            digests=[],
        )
        part = {"record": vars(record), "tensors": {}, "can_skip": start.can_skip, "end": None}
        super().__init__(part, training, link, quiet)
        self._start = start
        self._passes: list[LoaderPass] = []  # in which the script has taken a step
        self._skipped_epochs = 0.0

    def begins_with(self, source: LoaderPass) -> bool:
        # Later snapshots name the last pass that began before the first step.
        digest = self._training.weights_digest()
        began_s = self.beginning.unix_time_s
        self.beginning = Beginning(source.name, loop_indices(False), digest, began_s)
        return self.state is None

    def describe_start(self, file: str, written_s: float) -> Start:
        training = self._training
        has_resumed = bool(file) and training.has_loaded_weights
        return Start(file, has_resumed, has_optimizer_state=training.has_loaded_optimizer)

    def before_pass(self, source: LoaderPass, loader: DataLoader[Any]) -> None:
        """Leave the order of the samples to the script."""

    def before_batch(self, source: LoaderPass) -> None:
        """Do nothing, because the state is loaded right after a step."""

    def fetch(self, batches: Batches) -> Any:
        source = batches.source
        if self.is_skipping and source in self._passes[: self._start.epoch] and source.length:
            self._skipped_epochs += 1 - source.num_fetched / source.length
            self._training.strategy.synchronize()  # as at the end of a whole epoch
            raise StopIteration
        is_new_epoch = not source.num_fetched and any(source.key == e.key for e in self._passes)
        if self.is_skipping and self.state is not None and is_new_epoch:
            self.state.reset_numbers()
        return next(batches.inner)

    def after_step(self) -> None:
        training = self._training
        start = self._start
        if (source := training.source) is None:
            raise Diverged("it trains on other batches than before")
        if source not in self._passes:
            self._passes.append(source)
        if self._has_arrived or len(self._passes) <= start.epoch:
            return
        num_epoch_steps = training.position.num_steps - source.first_step
        is_last = start.num_epoch_steps is not None and num_epoch_steps >= start.num_epoch_steps
        if not (is_last or source.num_fetched == source.length):
            return
        if start.num_steps:
            self._load_training()
            self._load_variables()
        self._quiet.close()
        self.is_skipping = False
        self._has_arrived = True

    def _load_training(self) -> None:
        training = self._training
        start = self._start
        optimizers = training.optimizers()
        if len(optimizers) != len(start.optimizers):
            raise Diverged("it has other optimizers than before")
        training.model.load_state_dict(start.weights, strict=False)
        training.model.zero_grad()  # A second optimizer has yet to take this step.
        for optimizer, state in zip(optimizers, start.optimizers, strict=True):
            optimizer.load_state_dict(state)
        schedulers = find_schedulers(optimizers)
        for scheduler, (state, is_ahead) in zip(schedulers, start.schedulers, strict=False):
            scheduler.load_state_dict(state)
            if is_ahead:
                _ignore_next_step(scheduler)
        training.strategy.state.update(start.strategy)
        training.position.num_steps = start.num_steps
        training.position.num_samples = None
        training.position.past_epochs += self._skipped_epochs

    def _load_variables(self) -> None:
        assert self.state is not None
        variables = self.state.variables()
        for key, value in self._start.variables:
            if (variable := variables.get(key)) is None:
                continue
            if isinstance(variable.value, nn.Module):
                variable.value.load_state_dict(value)
            else:
                variable.assign(to_device(value, self._training.device))


def _ignore_next_step(scheduler: LRScheduler) -> None:
    """Skip one call of `step`. The class is patched, because an attribute would be saved."""
    is_pending = True

    def step(original: Any, own: LRScheduler, /, *args: Any, **options: Any) -> None:
        nonlocal is_pending
        if own is scheduler and is_pending:
            is_pending = False
        else:
            original(own, *args, **options)

    _lasting.enter_context(patched(type(scheduler), "step", step))
