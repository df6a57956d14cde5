"""Validates the objects that a script passes to `me.prepare`, and wraps them.

The wrappers behave like the originals. The model is not wrapped.
"""

from __future__ import annotations

import copy
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, IterableDataset, RandomSampler, SequentialSampler

from coterie.errors import JobError
from coterie.machine.dependencies.torch_internals import uncompiled
from coterie.scripts.user_loop.batches.worker_streams import MAX_COUNTING_S, WorkerStream
from coterie.scripts.user_loop.loop import ScriptLoop, SharedOptimizer
from coterie.scripts.user_loop.losses.summed_loss import Reduction
from coterie.scripts.user_loop.proxies import LoaderProxy
from coterie.scripts.user_loop.steps.multi_optimizer import (
    JointStep,
    Several,
    SharedOptimizerPart,
    optimizers_of,
)
from coterie.scripts.user_loop.steps.schedules import find_schedulers
from coterie.scripts.user_loop.steps.turns import Models, SumOverAgents, Turns
from coterie.tasks.datasets.passes import Streamed, as_map_style
from coterie.tasks.datasets.samples import MapStyle, to_device


@dataclass(frozen=True)
class PreparedObjects:
    """A script's model, optimizer and loader, and its schedulers if it has any."""

    model: nn.Module
    optimizer: Optimizer
    loader: DataLoader[Any]
    schedulers: tuple[LRScheduler, ...] = ()
    reduction: Reduction = "auto"  # of the loss over a batch
    checks_data: bool = True
    stable_shares: bool | None = None

    @classmethod
    def of(cls, given: tuple[object, ...]) -> PreparedObjects:
        """Sort the arguments of `me.prepare` by type, or raise JobError for unsupported ones.

        >>> model = nn.Linear(2, 1)
        >>> sgd, loader = torch.optim.SGD(model.parameters()), DataLoader([0.5, 1.5])
        >>> PreparedObjects.of((sgd, model, loader)).schedulers
        ()
        """
        models = [thing for thing in given if isinstance(thing, nn.Module)]
        optimizers = [thing for thing in given if isinstance(thing, Optimizer)]
        loaders = [thing for thing in given if isinstance(thing, DataLoader)]
        schedulers = [thing for thing in given if isinstance(thing, LRScheduler)]
        num_known = len(models) + len(optimizers) + len(loaders) + len(schedulers)
        if len(loaders) != 1 or not models or not optimizers or num_known < len(given):
            names = ", ".join(type(thing).__name__ for thing in given) or "nothing"
            raise JobError(
                "me.prepare takes models, their optimizers, one DataLoader and any schedulers, "
                f"but got {names}. Leave out the loaders that are only used for evaluation."
            )
        optimizer = optimizers[0] if len(optimizers) == 1 else Several(optimizers)
        model = models[0] if len(models) == 1 else Models(map(uncompiled, models))
        return cls(model, optimizer, loaders[0], tuple(schedulers))

    @property
    def uncompiled_model(self) -> nn.Module:
        """The model without the wrapper of `torch.compile`. Both share their parameters."""
        return uncompiled(self.model)

    @cached_property
    def samples(self) -> MapStyle:
        """The loader's samples as a map-style dataset. A stream is counted first."""
        if isinstance(self.loader.dataset, IterableDataset) and self.loader.num_workers:
            return WorkerStream(self.loader)
        samples = as_map_style("the loader's dataset", self.loader.dataset)
        if isinstance(samples, Streamed):
            samples.max_counting_s = MAX_COUNTING_S
        return samples

    @property
    def is_stream(self) -> bool:
        """Whether the samples can only be read in order."""
        return isinstance(self.samples, Streamed)

    @property
    def needs_stable_shares(self) -> bool:
        """Whether the script may carry the state of each row from one batch to the next."""
        if self.stable_shares is not None:
            return self.stable_shares
        is_recurrent = any(isinstance(m, nn.RNNBase | nn.RNNCellBase) for m in self.model.modules())
        return is_recurrent and not isinstance(self.loader.sampler, RandomSampler)

    def with_own_schedulers(self, held_optimizers: Iterable[Optimizer]) -> PreparedObjects:
        """Return a copy that includes the schedulers that the script did not pass to `me.prepare`.

        `held_optimizers` are the wrappers that the script now uses as its optimizers.
        """
        held = [*optimizers_of(self.optimizer), *held_optimizers]
        found = find_schedulers(held, self.schedulers)
        return replace(self, schedulers=(*self.schedulers, *found))

    def validated(self) -> PreparedObjects:
        """Return these objects, or raise JobError if agents cannot share the loader."""
        if self.loader.batch_sampler is None:
            raise JobError(
                "Agents cannot divide the batches of a DataLoader with batch_size=None. Give it a "
                "batch_size or a batch_sampler."
            )
        is_ordered = self.loader.batch_size and isinstance(self.loader.sampler, SequentialSampler)
        if self.is_stream and not (is_ordered or isinstance(self.loader.dataset, IterableDataset)):
            raise JobError("A stream cannot be shuffled by the loader. Use shuffle=False.")
        return self


class DeviceLoader(LoaderProxy):
    """Moves batches to a device, and calls the dataset's `set_epoch` before each epoch.

    A `Streamed` dataset is read by only one DataLoader worker.
    """

    def __init__(self, loader: DataLoader[Any], device: str) -> None:
        if isinstance(loader.dataset, Streamed) and loader.num_workers > 1:
            loader = copy.copy(loader)
            loader.num_workers = 1
        self._loader, self._device = loader, torch.device(device)
        self._set_epoch = getattr(loader.dataset, "set_epoch", None)
        self._num_epochs = 0

    @classmethod
    def is_needed(cls, loader: DataLoader[Any], device: str) -> bool:
        """Return whether the batches must be moved or the dataset has `set_epoch`."""
        return device != "cpu" or callable(getattr(loader.dataset, "set_epoch", None))

    def __iter__(self) -> Iterator[Any]:
        if torch.is_grad_enabled():  # else the script only reads, which begins no epoch
            if callable(self._set_epoch):
                self._set_epoch(self._num_epochs)
            self._num_epochs += 1
        return (to_device(batch, self._device) for batch in self._loader)

    def __len__(self) -> int:
        return len(self._loader)


def wrap_optimizers(
    prepared: PreparedObjects,
    loop: ScriptLoop,
    sum_over_agents: SumOverAgents = lambda tensor: tensor,
) -> dict[int, Optimizer]:
    """Return the wrapper of each of a script's optimizers, keyed by its `id`."""
    if not isinstance(prepared.optimizer, Several):
        return {id(prepared.optimizer): SharedOptimizer(prepared.optimizer, loop)}
    parts = prepared.optimizer.parts
    joint_step = JointStep(prepared.uncompiled_model, loop, len(parts))
    if isinstance(prepared.model, nn.ModuleList | nn.ModuleDict) and loop.accumulate == 1:
        joint_step = loop.turns = Turns(loop, prepared.optimizer, sum_over_agents)
    return {id(part): SharedOptimizerPart(part, joint_step) for part in parts}
