"""What Trainer and hand-written Accelerate loops have in common: an `Accelerator` that steps."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from coterie.cluster.transport.control.script_barriers import ScriptBarriers
from coterie.errors import JobError
from coterie.leases import count_steps
from coterie.scripts.adapters.patching import (
    Library,
    RealRanksNeeded,
    adapted_script,
    announce_batch_size,
)
from coterie.scripts.adapters.refusals import real_ranks_needed
from coterie.scripts.adapters.script_batches import ScriptBatches
from coterie.scripts.adapters.shared_steps import SharedSteps
from coterie.scripts.adapters.step_gradient import Part
from coterie.scripts.user_loop.group_agent import GroupAgent
from coterie.scripts.user_loop.steps.gradient_edits import rescaling
from coterie.training.optimizer_state import needs_closure

ACCELERATE = Library("accelerate", (1, 10))
NO_BATCH_ERROR = (
    "The script trains with a model or on batches other than the model and the training DataLoader "
    "that it passed to accelerator.prepare, which shared batches do not support."
)
DIRECT_STEP_ERROR = (
    "The script bypasses or replaces the `step` method of the optimizer that Accelerate has "
    "prepared, which shared batches do not support."
)


class AcceleratedTraining(ABC):
    """Takes the backward passes and optimizer steps of an `Accelerator`."""

    framework: str
    has_loop = False  # whether the script's own code receives the batches
    steps: SharedSteps  # once training has begun

    def __init__(self, me: GroupAgent, accelerator: Any) -> None:
        ACCELERATE.require_supported()
        if me.things is not None:
            raise real_ranks_needed("shared/second-training")
        self.me = me
        self.accelerator = accelerator
        self.has_begun = False
        self.part: Part | None = None  # that the next backward pass belongs to
        self.own_norms: list[Tensor] = []  # that clipping has returned to the script in this step
        self._zeroed: list[Tensor] = []  # parameters whose gradients are placeholders

    def join(
        self, model: nn.Module, optimizer: Any, batches: ScriptBatches, accumulate: int, step: int
    ) -> None:
        """Join the run at a step of the framework."""
        inner = unwrap_optimizer(optimizer)
        if needs_closure(inner) or callable(getattr(inner, "train", None)):
            raise real_ranks_needed("shared/optimizer", type(inner).__name__)
        if len({p.device for p in model.parameters()}) > 1:
            raise real_ranks_needed("shared/sharding", "a model on several devices")
        if not batches.peek(1):
            raise JobError("The training DataLoader has no batches. Add data, or unset drop_last.")
        settings = self.me.check_settings(has_loop=self.has_loop)
        self.steps = SharedSteps(self.me, model, inner, batches, accumulate, step, settings)
        self.steps.awaits_variables = True
        self.has_begun = True
        inner.register_step_pre_hook(self._refuse_direct_step)
        self.me.barriers = ScriptBarriers(
            epoch_steps=count_steps(self.steps.loop.num_positions, self.steps.loop.batch_size),
            obstacle="the script has loaded its own checkpoint" if step else batches.timed_obstacle,
        )
        announce_batch_size(self.me, self.framework, batches.batch_size, accumulate)
        if self.accelerator.scaler is not None:  # an agent may step before its first backward pass
            self.accelerator.scaler.scale(torch.zeros((), device=self.accelerator.device))

    def _refuse_direct_step(self, *_: object) -> None:
        """Only the worker may step, because the script has just a part of the gradient."""
        if self.steps.is_open and adapted_script() is not None:
            raise RealRanksNeeded(DIRECT_STEP_ERROR)

    def backward(self, loss: Tensor, run: Callable[[Tensor], None]) -> None:
        """Handle `accelerator.backward`."""
        if self.part is None:
            raise RealRanksNeeded(NO_BATCH_ERROR)
        self.steps.backward(self.part, loss, run)

    def add_placeholders(self, parameters: Iterable[Tensor]) -> None:
        """Give a gradient of zeros to each of these parameters that is trained but has none."""
        self._zeroed = [p for p in parameters if p.requires_grad and p.grad is None]
        if self._zeroed:
            with rescaling():  # This is not an edit of the script's.
                for parameter in self._zeroed:
                    parameter.grad = torch.zeros_like(parameter)

    def drop_placeholders(self) -> None:
        """Remove those gradients, because momentum would move a parameter that no agent used."""
        if self._zeroed:
            with rescaling():
                while self._zeroed:
                    self._zeroed.pop().grad = None

    @abstractmethod
    def step(self) -> None:
        """Handle `optimizer.step` after the last batch of a step."""

    def submit(self) -> bool:
        """Take the step with all agents. Return False if it has to be computed again."""
        self.drop_placeholders()
        self.part = None
        if not self.steps.end_step(is_finite=self._unscale()):
            return False
        if (norm := self.steps.loop.gradient_norm) is not None:
            for own_norm in self.own_norms:
                own_norm.copy_(norm)
        self.own_norms = []
        return True

    def _unscale(self) -> bool:
        """Undo the loss scaling of half precision, and return False after an overflow."""
        scaler = self.accelerator.scaler
        if scaler is None or not scaler.is_enabled():
            return True
        with suppress(RuntimeError):  # clipping has done it already
            scaler.unscale_(self.steps.loop.optimizer)
        scale = scaler.get_scale()
        scaler.update(None if self.steps.loop.gradients() else scale)
        return bool(scaler.get_scale() >= scale)


class AcceleratorUse:
    """What a script has passed to its `Accelerator`, and its training once that has begun."""

    def __init__(self) -> None:
        self.accelerator: Any = None  # that has prepared an optimizer
        self.models: list[nn.Module] = []
        self.optimizers: list[Optimizer] = []
        self.loaders: list[Any] = []
        self.registered: list[Any] = []  # for checkpoints
        self.first_step = 0  # of a checkpoint that the script has loaded
        self.training: AcceleratedTraining | None = None
        self.tracker_calls: list[Callable[[], object]] = []  # that wait for the first agent

    @property
    def steps(self) -> SharedSteps | None:
        """The steps that the agents share, once training has begun."""
        return self.training.steps if self.training and self.training.has_begun else None

    def trained_model(self) -> nn.Module | None:
        """Return the prepared models that the optimizers train, or until then those that could."""
        groups = [group for each in self.optimizers for group in each.param_groups]
        trained = {id(p) for group in groups for p in group["params"]}
        if not self.optimizers:
            trained = {id(p) for m in self.models for p in m.parameters() if p.requires_grad}
        models = [m for m in self.models if any(id(p) in trained for p in m.parameters())]
        if not models:
            return None
        return models[0] if len(models) == 1 else nn.ModuleList(models)

    @property
    def is_main(self) -> bool:
        """Whether this process logs and saves. Before training, each one prepares for that."""
        if self.steps is not None:
            return self.steps.is_first
        flag = _EarlyFlag(True)
        flag.use = self
        return cast(bool, flag)


class _EarlyFlag(int):
    """An `is_main_process` that a script may store. In training, it is true on one agent only."""

    use: AcceleratorUse

    def __bool__(self) -> bool:
        if self.use.training is not None:
            self.use.training.me.note_own_question()
        return self.use.steps is None or self.use.steps.is_first

    def __repr__(self) -> str:
        return repr(bool(self))

    def __reduce__(self) -> tuple[Any, ...]:
        return bool, (bool(self),)  # so that checkpoints load without Coterie


def unwrap_optimizer(optimizer: Any) -> Optimizer:
    """Return the optimizer inside Accelerate's wrappers."""
    while type(optimizer).__name__ == "AcceleratedOptimizer":
        optimizer = optimizer.optimizer
    inner: Optimizer = optimizer
    return inner
