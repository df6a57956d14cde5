"""Several optimizers that share one backward pass, such as one for matrices and one for the rest.

The learner sees one optimizer. The script holds each of them, and the common step is taken once it
has called `step` on all. A backward pass between two calls is an error, since none has stepped yet.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Sequence
from itertools import chain, combinations
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from coterie.agents.user_loop.loop import ScriptLoop
from coterie.agents.user_loop.proxies import (
    GradientVersions,
    OptimizerProxy,
    gradient_versions,
)
from coterie.errors import JobError, TrainingError


class Several(Optimizer):
    """Optimizers of different parameters as one optimizer.

    Checkpoints store this class name.

    >>> import torch
    >>> ends = nn.Linear(1, 1), nn.Linear(1, 1)
    >>> both = Several([torch.optim.SGD(end.parameters(), lr=0.1) for end in ends])
    >>> [group["lr"] for group in both.param_groups]
    [0.1, 0.1]
    """

    def __init__(self, parts: Sequence[Optimizer]) -> None:
        self.parts = tuple(parts)
        for one, other in combinations(self.parts, 2):
            if {id(p) for p in _parameters(one)} & {id(p) for p in _parameters(other)}:
                raise JobError(
                    "expected optimizers of different parameters, found one that is in two of "
                    "them; give each its own"
                )

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        """The groups of all optimizers."""
        return [group for part in self.parts for group in part.param_groups]

    @property
    def defaults(self) -> dict[str, Any]:  # type: ignore[override]
        """Empty: the optimizers share none."""
        return {}

    @property
    def state(self) -> Any:  # type: ignore[override]
        """The states of all optimizers, by parameter."""
        return _JoinedState(*(part.state for part in self.parts))

    def __repr__(self) -> str:
        return f"Several({', '.join(map(repr, self.parts))})"

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step each; the closure's value."""
        loss = closure() if closure is not None else None
        for part in self.parts:
            part.step()
        return loss

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear all gradients."""
        for part in self.parts:
            part.zero_grad(set_to_none)

    def state_dict(self) -> dict[str, Any]:
        """The state of each, in order."""
        return {"parts": [part.state_dict() for part in self.parts]}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the state of each; ValueError for another number of optimizers."""
        states = state_dict.get("parts", [])
        if len(states) != len(self.parts):
            raise ValueError(f"{len(states)} states for {len(self.parts)} optimizers")
        for part, state in zip(self.parts, states, strict=True):
            part.load_state_dict(state)


class _JoinedState(ChainMap[Any, Any]):
    def clear(self) -> None:
        for state in self.maps:
            state.clear()


class JointStep:
    """Takes the common step once all of several optimizers were told to step."""

    def __init__(self, model: nn.Module, loop: ScriptLoop, num_parts: int) -> None:
        self._model, self._loop, self._num_parts = model, loop, num_parts
        self._gradient_versions: GradientVersions = []
        self._request = loop.request  # on whose batch the optimizers in `stepped` were called
        self.stepped: set[int] = set()
        self._deferred_resets: list[Callable[[], None]] = []

    def step(self, part: Optimizer) -> None:
        """Note a call of one optimizer's `step`; the last one submits the gradient."""
        if self._loop.request is not self._request:  # the batch was skipped in between
            self._request = self._loop.request
            self.stepped.clear()
        versions = gradient_versions(self._model.parameters())
        if id(part) in self.stepped or (self.stepped and versions != self._gradient_versions):
            raise TrainingError(
                "expected all optimizers to step after one backward pass, found gradients that "
                "changed between their steps; a loop that alternates, as that of a GAN, needs each "
                "step before the next backward pass, so use one optimizer and loss, or one device"
            )
        self._gradient_versions = versions
        self.stepped.add(id(part))
        if len(self.stepped) < self._num_parts:
            return
        self.stepped.clear()
        self._loop.step()
        while self._deferred_resets:
            self._deferred_resets.pop()()

    def defer_reset(self, reset: Callable[[], None]) -> None:
        """Clear gradients after the common step."""
        self._deferred_resets.append(reset)


class SharedOptimizerPart(OptimizerProxy):
    """One of a script's several optimizers."""

    def __init__(self, inner: Optimizer, joint_step: JointStep) -> None:
        super().__init__(inner)
        self._joint_step = joint_step

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step once the others are called, too."""
        if closure is not None:
            raise TrainingError(
                "expected optimizers without closures where there are several, found one; compute "
                "the gradient first, then call step on each"
            )
        self._joint_step.step(self._inner)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Clear the gradients of its own parameters, after the common step if that is due."""
        if id(self._inner) in self._joint_step.stepped:
            self._joint_step.defer_reset(lambda: self._inner.zero_grad(set_to_none))
        else:
            self._inner.zero_grad(set_to_none)


def optimizers_of(optimizer: Optimizer) -> tuple[Optimizer, ...]:
    """Each of several optimizers, or the one that there is.

    >>> import torch
    >>> sgd = torch.optim.SGD(nn.Linear(1, 1).parameters())
    >>> optimizers_of(Several([sgd])) == optimizers_of(sgd)
    True
    """
    return optimizer.parts if isinstance(optimizer, Several) else (optimizer,)


def _parameters(optimizer: Optimizer) -> list[Tensor]:
    return list(chain.from_iterable(group["params"] for group in optimizer.param_groups))
