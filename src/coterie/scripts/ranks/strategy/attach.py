"""Attaches a job's strategy to the script's DDP model, or refuses a script that it would miss."""

from __future__ import annotations

import math
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from coterie.config.support import unsupported
from coterie.errors import JobError
from coterie.machine.dependencies.patching import patched
from coterie.machine.dependencies.torch_internals import has_used_join, never_compiled
from coterie.scripts.ranks.contract import SnapshotSettings
from coterie.scripts.ranks.restore.capture import is_dense
from coterie.scripts.ranks.restore.observe import Training
from coterie.scripts.ranks.strategy.exchange import RankExchange
from coterie.scripts.ranks.strategy.gradients import CompressedGradients
from coterie.scripts.ranks.strategy.local_steps import LocalSteps
from coterie.sync.parser import parse
from coterie.sync.real_ranks import check_num_ranks

# A script calls these methods of a module to save, copy or replace its weights.
WEIGHT_METHODS = ("state_dict", "__getstate__", "load_state_dict")


class StrategyHooks:
    """Connects a script to a strategy other than DDP's own all-reduce."""

    def __init__(self, training: Training, settings: SnapshotSettings) -> None:
        self._training = training
        self._settings = settings
        self._strategy = parse(settings.strategy)
        self._is_attached = False
        self._local_steps: LocalSteps | None = None
        self._notify = never_compiled(self._notify_local_steps)

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Watch the script that runs within the block.

        Classes are patched because a hook on the model would be pickled and copied with it.
        """
        patches = [(DistributedDataParallel, "register_comm_hook", self._register_hook)]
        patches += self._patches_for_local_steps() if self._strategy.has_local_steps else []
        with ExitStack() as stack:
            for owner, name, replacement in patches:
                stack.enter_context(patched(owner, name, replacement))
            yield

    def attach(self, ddp: DistributedDataParallel, is_from_script: bool) -> None:
        """Attach the strategy to a new wrapper. All ranks must call this."""
        if problem := "a second DDP model" if self._is_attached else _problem_of(ddp):
            raise JobError(unsupported("real-ranks/model", problem))
        if self._strategy.has_local_steps and not is_from_script:
            raise JobError(unsupported("real-ranks/framework"))
        check_num_ranks(self._settings.strategy, dist.get_world_size())
        exchange = RankExchange(ddp, self._strategy, self._settings.seed)
        if self._strategy.has_local_steps:
            interval = self._strategy.steps_per_sync
            last_step = self._settings.until.get("steps", math.inf)
            self._local_steps = LocalSteps(ddp, exchange, self._training, interval, last_step)
        self._training.strategy = self._local_steps or CompressedGradients(ddp, exchange)
        self._is_attached = True

    def check_attached(self) -> None:
        """Raise JobError if the strategy would not apply to the script's training."""
        if not self._is_attached:
            raise JobError(unsupported("real-ranks/model", "no DDP model, as with FSDP"))
        if any(map(has_used_join, self._training.wrappers())):
            raise JobError(unsupported("real-ranks/model", "uneven inputs with `Join`"))

    def check_used(self) -> None:
        """Raise JobError for a script that has ended without any optimizer step."""
        self.check_attached()
        if self._local_steps is not None:
            self._local_steps.check_optimizer()

    def _register_hook(self, original: Any, /, *args: Any, **options: Any) -> Any:
        if self._is_attached:
            raise JobError(unsupported("real-ranks/model", "its own communication hook"))
        return original(*args, **options)

    # -- local steps ------------------------------------------------------------------------------

    def _patches_for_local_steps(self) -> list[Any]:
        return [
            (DistributedDataParallel, "forward", self._forward),
            (torch.amp.GradScaler, "step", self._step_with_scaler),
            (nn.Module, "train", self._set_mode),
            *((nn.Module, name, self._use_weights) for name in WEIGHT_METHODS),
            (dist, "barrier", self._barrier),
            (dist, "monitored_barrier", self._barrier),
            (dist, "destroy_process_group", self._destroy_group),
        ]

    def _notify_local_steps(self, method: Any, *args: Any) -> None:
        if self._local_steps is not None and self._training.is_home:
            method(self._local_steps, *args)

    def _forward(self, original: Any, ddp: Any, /, *args: Any, **options: Any) -> Any:
        assert self._local_steps is not None
        self._notify(LocalSteps.before_forward, ddp)
        return self._local_steps.forward(ddp, partial(original, ddp, *args, **options))

    def _step_with_scaler(
        self, original: Any, scaler: Any, /, optimizer: Any, *args: Any, **options: Any
    ) -> Any:
        """Count a step that only this rank may skip, because only its gradient has overflowed."""
        num_calls = self._training.num_optimizer_calls
        result = original(scaler, optimizer, *args, **options)
        if self._training.num_optimizer_calls == num_calls:
            self._training.count_skipped_step(optimizer)
        return result

    def _set_mode(self, original: Any, module: nn.Module, /, mode: bool = True) -> Any:
        # A part of the model may be frozen in evaluation mode while the rest trains.
        if not mode and any(module is each for each in self._training.modules):
            self._notify(LocalSteps.before_read, module)
        return original(module, mode)

    def _use_weights(self, original: Any, module: nn.Module, /, *args: Any, **options: Any) -> Any:
        self._notify(LocalSteps.before_read, module)
        return original(module, *args, **options)

    def _barrier(self, original: Any, /, group: Any = None, *args: Any, **options: Any) -> Any:
        if self._spans_world(group):
            self._notify(LocalSteps.before_barrier)
        return original(group, *args, **options)

    def _destroy_group(self, original: Any, /, group: Any = None) -> Any:
        error = sys.exception()  # in a `finally` block, which the other ranks may not reach
        has_failed = error is not None and not (isinstance(error, SystemExit) and not error.code)
        if self._spans_world(group) and not has_failed:
            self._notify(LocalSteps.synchronize)
        return original(group)

    def _spans_world(self, group: Any) -> bool:
        return dist.is_initialized() and dist.get_world_size(group) == dist.get_world_size()


def _problem_of(ddp: DistributedDataParallel) -> str:
    """Return why a wrapper's parameters and gradients do not form one vector on all ranks."""
    if ddp.process_group.size() != dist.get_world_size():
        return "DDP within a subgroup"
    if not all(map(is_dense, ddp.parameters())):
        return "sharded parameters"
    if any(each.is_complex() for each in ddp.parameters()):
        return "complex parameters"
    embeddings = (m for m in ddp.modules() if isinstance(m, nn.Embedding | nn.EmbeddingBag))
    return "sparse gradients" if any(each.sparse for each in embeddings) else ""
