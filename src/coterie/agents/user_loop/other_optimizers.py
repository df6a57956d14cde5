"""Notices optimizers that a script steps without having prepared them.

Such an optimizer sees the gradient of one agent's samples only, so that agents drift apart.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import get_ident

from torch import nn
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from coterie.agents.user_loop.loop import ScriptLoop
from coterie.agents.user_loop.rollouts import SteppedByScript
from coterie.errors import JobError
from coterie.training.parameter_vector import named_parameters

UNPREPARED_ERROR = (
    "The script steps an optimizer ({name}) that did not come from me.prepare, so each agent would "
    "train different weights. Pass every optimizer to me.prepare, and use the objects that it "
    "returns."
)
UNSHARED_WARNING = (
    "The script trains parameters with {name} that are not in the model or optimizer passed to "
    "me.rollouts, so each agent keeps its own. To share them, put all networks into one "
    "nn.ModuleList and pass that as the model."
)


class OtherOptimizers:
    """Checks each step that an optimizer takes in the script's thread."""

    def __init__(
        self, get_loop: Callable[[], ScriptLoop | None], warn: Callable[[str], None]
    ) -> None:
        self._get_loop, self._warn, self._thread = get_loop, warn, get_ident()
        self._num_calls_before = 0
        self._first_batches = weakref.WeakKeyDictionary[Optimizer, int]()

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Check the steps of all optimizers inside this context."""
        with (
            register_optimizer_step_pre_hook(self._before_step),
            register_optimizer_step_post_hook(self._after_step),
        ):
            yield

    def _training_loop(self) -> ScriptLoop | None:
        loop = self._get_loop() if get_ident() == self._thread else None
        return loop if loop is not None and loop.is_in_epoch and loop.has_had_batch else None

    def _before_step(self, *_: object) -> None:
        if (loop := self._training_loop()) is not None:
            self._num_calls_before = loop.num_step_calls

    def _after_step(self, optimizer: Optimizer, *_: object) -> None:
        loop = self._training_loop()
        if loop is None or loop.num_step_calls > self._num_calls_before:
            return  # it wraps the prepared optimizer
        name = type(optimizer).__name__
        shared = {id(p) for _, p in named_parameters(loop.model, loop.optimizer)}
        stepped = [p for group in optimizer.param_groups for p in group["params"]]
        # An optimizer that lives for one batch, such as that of an adversarial input, is harmless.
        first_batch = self._first_batches.setdefault(optimizer, loop.num_batches)
        has_own_weights = first_batch != loop.num_batches and any(
            isinstance(p, nn.Parameter) and id(p) not in shared for p in stepped
        )
        if isinstance(loop.optimizer, SteppedByScript):
            if has_own_weights:
                self._warn(UNSHARED_WARNING.format(name=name))
        elif has_own_weights or any(id(p) in shared for p in stepped):
            raise JobError(UNPREPARED_ERROR.format(name=name))
