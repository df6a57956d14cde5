"""The objects that a script prepares, their checks, and what the script holds in their place.

These objects look like the originals. The model is the user's own, unwrapped.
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
from torch.utils.data import DataLoader, RandomSampler, SequentialSampler

from coterie.agents.user_loop.loop import ScriptLoop, SharedOptimizer
from coterie.agents.user_loop.multi_optimizer import (
    JointStep,
    Several,
    SharedOptimizerPart,
    optimizers_of,
)
from coterie.agents.user_loop.proxies import LoaderProxy
from coterie.agents.user_loop.schedules import find_schedulers
from coterie.agents.user_loop.summed_loss import Reduction
from coterie.errors import JobError
from coterie.machine.torch_internals import uncompiled
from coterie.tasks.passes import Streamed, as_map_style
from coterie.tasks.samples import MapStyle, to_device

SUPPORTED_SAMPLERS = (RandomSampler, SequentialSampler)


@dataclass(frozen=True)
class PreparedObjects:
    """A script's model, optimizer and loader, and its schedulers if it has any."""

    model: nn.Module
    optimizer: Optimizer
    loader: DataLoader[Any]
    schedulers: tuple[LRScheduler, ...] = ()
    reduction: Reduction = "auto"  # of the loss over a batch
    checks_data: bool = True

    @classmethod
    def of(cls, given: tuple[object, ...]) -> PreparedObjects:
        """The objects that a script prepares, in any order. Raises JobError for others.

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
        are_single = len(models) == len(loaders) == 1
        if not are_single or not optimizers or num_known < len(given):
            names = ", ".join(type(thing).__name__ for thing in given) or "nothing"
            raise JobError(
                "expected a model, its optimizers, a DataLoader and perhaps schedulers in "
                f"me.prepare, found {names}; leave out what is only evaluated on"
            )
        optimizer = optimizers[0] if len(optimizers) == 1 else Several(optimizers)
        return cls(models[0], optimizer, loaders[0], tuple(schedulers))

    @property
    def uncompiled_model(self) -> nn.Module:
        """The model without the wrapper of `torch.compile`; both share parameters."""
        return uncompiled(self.model)

    @cached_property
    def samples(self) -> MapStyle:
        """The loader's samples by number; a stream is counted first."""
        return as_map_style("the loader's dataset", self.loader.dataset)

    @property
    def is_stream(self) -> bool:
        """Whether the samples can only be read in order."""
        return isinstance(self.samples, Streamed)

    def with_own_schedulers(self, held_optimizers: Iterable[Optimizer]) -> PreparedObjects:
        """The same objects with the schedulers that the script made beside them.

        `held_optimizers` are the optimizers as the script holds them by now.
        """
        held = [*optimizers_of(self.optimizer), *held_optimizers]
        found = find_schedulers(held, self.schedulers)
        return replace(self, schedulers=(*self.schedulers, *found))

    def validated(self) -> PreparedObjects:
        """The same objects; JobError for what several agents cannot share."""
        sampler = self.loader.sampler
        found = ""
        if self.is_stream and self.loader.batch_size is not None:
            is_shuffled = isinstance(sampler, RandomSampler)
            found = "a stream that the loader shuffles" if is_shuffled else ""
            expected = "shuffle=False, since a stream has an order of its own"
        elif self.loader.batch_size is None or not isinstance(sampler, SUPPORTED_SAMPLERS):
            found = type(sampler if self.loader.batch_size else self.loader.batch_sampler).__name__
            expected = (
                "a DataLoader with batch_size and shuffle alone, since agents share its samples"
            )
        elif getattr(sampler, "replacement", False) or len(sampler) != len(self.samples):
            found = "a sampler that leaves some out or draws some twice"
            expected = "a loader that reads each sample once in an epoch, as by shuffle=True"
        if found:
            raise JobError(f"expected {expected}, found {found}; change that in the script")
        return self


class DeviceLoader(LoaderProxy):
    """A loader that moves batches to a device, and tells its dataset the number of each epoch.

    Of its workers, one alone reads a `Streamed` dataset.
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
        """Whether a loader needs either of these."""
        return device != "cpu" or callable(getattr(loader.dataset, "set_epoch", None))

    def __iter__(self) -> Iterator[Any]:
        if torch.is_grad_enabled():  # else the script only reads, which begins no epoch
            if callable(self._set_epoch):
                self._set_epoch(self._num_epochs)
            self._num_epochs += 1
        return (to_device(batch, self._device) for batch in self._loader)

    def __len__(self) -> int:
        return len(self._loader)


def wrap_optimizers(prepared: PreparedObjects, loop: ScriptLoop) -> dict[int, Optimizer]:
    """The replacement of each of a script's optimizers, by id."""
    if not isinstance(prepared.optimizer, Several):
        return {id(prepared.optimizer): SharedOptimizer(prepared.optimizer, loop)}
    parts = prepared.optimizer.parts
    joint_step = JointStep(prepared.uncompiled_model, loop, len(parts))
    return {id(part): SharedOptimizerPart(part, joint_step) for part in parts}
