"""Supports several optimizers that share one backward pass, and notices unprepared optimizers.

The learner sees one optimizer. The common step is taken once the script has called `step` on all of
them. A backward pass between these calls is an error, because none has stepped yet. Optimizers that
step in turns are handled in `turns.py`.

An optimizer that was not prepared sees only one agent's gradient, so the agents would drift apart.
"""

from __future__ import annotations

import copy
import weakref
from collections import ChainMap
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from itertools import chain, combinations
from threading import get_ident
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from coterie.errors import JobError, TrainingError
from coterie.scripts.user_loop.loop import ScriptLoop
from coterie.scripts.user_loop.proxies import (
    GradientVersions,
    OptimizerProxy,
    SteppedByScript,
    gradient_versions,
)
from coterie.training.parameter_vector import named_parameters

UNPREPARED_ERROR = (
    "The script steps an optimizer ({name}) that did not come from me.prepare, so each agent would "
    "train different weights. Pass every optimizer to me.prepare, and use the objects that it "
    "returns."
)
UNSHARED_ERROR = (
    "The script trains parameters with {name} that are not in the model or optimizer passed to "
    "me.rollouts, so each agent would train its own. Put all networks into one "
    "nn.ModuleList, and pass that as the model."
)


class Several(Optimizer):
    """Presents optimizers of disjoint parameters as one optimizer.

    Checkpoints store this class name.

    >>> import torch
    >>> ends = nn.Linear(1, 1), nn.Linear(1, 1)
    >>> both = Several([torch.optim.SGD(end.parameters(), lr=0.1) for end in ends])
    >>> [group["lr"] for group in both.param_groups]
    [0.1, 0.1]
    """

    def __init__(self, parts: Sequence[Optimizer]) -> None:
        self.parts = tuple(parts)
        self.due = self.parts  # in the next common step
        self.stepping: Optimizer | None = None  # during an early step
        self._saved: dict[Optimizer, tuple[list[Tensor], list[Any]]] = {}  # before early steps
        for one, other in combinations(self.parts, 2):
            if {id(p) for p in parameters_of(one)} & {id(p) for p in parameters_of(other)}:
                raise JobError(
                    "Two optimizers share a parameter. Give each parameter to one optimizer only."
                )

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        return [group for part in self.parts for group in part.param_groups]

    @property
    def defaults(self) -> dict[str, Any]:  # type: ignore[override]
        return {}

    @property
    def state(self) -> Any:  # type: ignore[override]
        return _JoinedState(*(part.state for part in self.parts))

    def __repr__(self) -> str:
        return f"Several({', '.join(map(repr, self.parts))})"

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        loss = closure() if closure is not None else None
        for part in self.due:
            part.step()
        self._saved.clear()
        return loss

    def step_early(self, part: Optimizer) -> None:
        """Step one optimizer ahead of the common step, and keep what is needed to undo that."""
        if part not in self._saved:
            parameters = parameters_of(part)
            states = copy.deepcopy([part.state.get(p) for p in parameters])
            self._saved[part] = [p.detach().clone() for p in parameters], states
        self.stepping = part
        try:
            part.step()
        finally:
            self.stepping = None

    def undo_early_steps(self) -> None:
        """Restore the parameters and optimizer states of the last common step."""
        while self._saved:
            part, (values, states) = self._saved.popitem()
            for parameter, value, state in zip(parameters_of(part), values, states, strict=True):
                parameter.data.copy_(value)
                part.state.pop(parameter, None)
                part.state.update({} if state is None else {parameter: state})

    def zero_grad(self, set_to_none: bool = True) -> None:
        for part in self.parts:
            part.zero_grad(set_to_none)

    def state_dict(self) -> dict[str, Any]:
        return {"parts": [part.state_dict() for part in self.parts]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._saved.clear()
        states = state_dict.get("parts", [])
        if len(states) != len(self.parts):
            raise ValueError(
                f"The state is for {len(states)} optimizers, but there are {len(self.parts)}."
            )
        for part, state in zip(self.parts, states, strict=True):
            part.load_state_dict(state)


class _JoinedState(ChainMap[Any, Any]):
    def __getitem__(self, parameter: Any) -> Any:
        """Return a parameter's state from the optimizer that holds it."""
        # Each state is a defaultdict, so ChainMap's lookup would add an entry to the first one.
        return next((state[parameter] for state in self.maps if parameter in state), {})

    def clear(self) -> None:
        for state in self.maps:
            state.clear()


class JointStep:
    """Takes the common step once the script has called `step` on all of its optimizers."""

    def __init__(self, model: nn.Module, loop: ScriptLoop, num_parts: int) -> None:
        self._model = model
        self._loop = loop
        self._num_parts = num_parts
        self._gradient_versions: GradientVersions = []
        self._request = loop.request  # on whose batch the optimizers in `stepped` were called
        self.stepped: set[int] = set()
        self._deferred_resets: list[Callable[[], None]] = []

    def step(self, part: Optimizer) -> None:
        """Record one optimizer's call of `step`, and submit the gradient after the last call."""
        if self._loop.request is not self._request:  # the batch was skipped in between
            self._request = self._loop.request
            self.stepped.clear()
        versions = gradient_versions(self._model.parameters())
        if id(part) in self.stepped or (self.stepped and versions != self._gradient_versions):
            raise TrainingError(
                "The gradients changed between the steps of two optimizers. To step them in turns, "
                "as a GAN does, pass each model to me.prepare separately and do not use "
                "`accumulate`. Otherwise, step all optimizers after one backward pass."
            )
        self._gradient_versions = versions
        self.stepped.add(id(part))
        if len(self.stepped) < self._num_parts:
            return
        self.stepped.clear()
        self._loop.step()
        while self._deferred_resets:
            self._deferred_resets.pop()()

    def zero_grad(self, part: Optimizer, set_to_none: bool) -> None:
        """Clear the gradients of one optimizer.

        Its `step` takes effect only when all optimizers have been called. If it is still waiting
        for the others, its gradients are cleared after that.
        """
        self._loop.note_zero_grad(parameters_of(part), set_to_none)
        if id(part) in self.stepped:
            self._deferred_resets.append(lambda: part.zero_grad(set_to_none))
        else:
            part.zero_grad(set_to_none)


class SharedOptimizerPart(OptimizerProxy):
    """Wraps one of a script's several optimizers."""

    def __init__(self, inner: Optimizer, joint_step: JointStep) -> None:
        super().__init__(inner)
        self._joint_step = joint_step

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        if closure is not None:
            raise TrainingError(
                "Closures are not supported with several optimizers. Compute the gradient first, "
                "then call step() on each optimizer."
            )
        self._joint_step.step(self._inner)

    def zero_grad(self, set_to_none: bool = True) -> None:
        self._joint_step.zero_grad(self._inner, set_to_none)


def optimizers_of(optimizer: Optimizer) -> tuple[Optimizer, ...]:
    """Return the individual optimizers behind an optimizer that may be a `Several`.

    >>> import torch
    >>> sgd = torch.optim.SGD(nn.Linear(1, 1).parameters())
    >>> optimizers_of(Several([sgd])) == optimizers_of(sgd)
    True
    """
    return optimizer.parts if isinstance(optimizer, Several) else (optimizer,)


def parameters_of(optimizer: Optimizer) -> list[Tensor]:
    """Return the parameters of all groups of an optimizer."""
    return list(chain.from_iterable(group["params"] for group in optimizer.param_groups))


class OtherOptimizers:
    """Checks each step that an optimizer takes in the script's thread."""

    def __init__(self, get_loop: Callable[[], ScriptLoop | None]) -> None:
        self._get_loop = get_loop
        self._thread = get_ident()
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
        if isinstance(loop.optimizer, Several) and loop.optimizer.stepping is not None:
            return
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
                raise JobError(UNSHARED_ERROR.format(name=name))
        elif has_own_weights or any(id(p) in shared for p in stepped):
            raise JobError(UNPREPARED_ERROR.format(name=name))
