"""Outer optimizers, which apply the combined update of local steps to the global parameters.

Legend of shape suffixes: N values of the update.
"""

from __future__ import annotations

import abc
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, cast

from coterie.errors import StrategyError
from coterie.sync.transforms import ExchangeSide, Memory, Transform, is_count, is_number

if TYPE_CHECKING:
    from torch import Tensor

    from coterie.types import Layout, StepContext

MANY_LOCAL_STEPS = 64
LOW_MOMENTUM, HIGH_MOMENTUM_EFFICIENCY, LOW_MOMENTUM_RECOVERY = 0.5, 0.9, 0.4  # priors


class OuterOptimizer(Transform):
    """Turns the combined update into a step of the global parameters: new = global − step.

    >>> isinstance(Outer(1.0), OuterOptimizer)
    True
    """

    allowed_side: ClassVar[ExchangeSide] = "after"


@dataclass(frozen=True, repr=False)
class Outer(OuterOptimizer):
    """SGD on updates, with momentum and Nesterov's look-ahead.

    Douillard et al. 2023, DiLoCo; the rule is that of `torch.optim.SGD`, so `Outer(1.0)` averages
    the members' parameters.

    >>> import torch
    >>> from coterie.types import StepContext
    >>> step_N, momentum_N = Outer(0.5, 0.9).update(torch.ones(2), torch.ones(2), StepContext())
    >>> step_N, momentum_N
    (tensor([0.9500, 0.9500]), tensor([1.9000, 1.9000]))
    """

    lr: float
    momentum: float = 0.0
    nesterov: bool = False

    def __post_init__(self) -> None:
        if not (is_number(self.lr) and self.lr > 0):
            raise StrategyError(
                f"expected a learning rate above zero, found {self}; "
                "write Outer(1.0) for the plain average"
            )
        if not (is_number(self.momentum) and 0 <= self.momentum < 1):
            raise StrategyError(
                f"expected a momentum of at least 0 and below 1, found {self}; "
                "write for example Outer(0.7, 0.9)"
            )
        if not isinstance(self.nesterov, bool) or (self.nesterov and not self.momentum):
            raise StrategyError(
                f"expected nesterov=True or False, and True only with a momentum, found {self}; "
                "write for example Outer(0.7, 0.9, nesterov=True)"
            )

    def init(self, layout: Layout, like: Tensor) -> Memory:
        """The momentum of shape (N,), or None without one."""
        return like.new_zeros(layout.size) if self.momentum else None

    def update(self, delta_N: Tensor, memory: Memory, ctx: StepContext) -> tuple[Tensor, Memory]:
        """m ← momentum·m + delta; the step is lr·m, with Nesterov lr·(delta + momentum·m)."""
        if not self.momentum:
            return delta_N * self.lr, memory
        momentum_N = cast("Tensor", memory) * self.momentum + delta_N
        lookahead_N = delta_N + momentum_N * self.momentum if self.nesterov else momentum_N
        return lookahead_N * self.lr, momentum_N

    def bound(self, norm: float | None) -> float | None:
        """lr·norm / (1 − momentum), a geometric series."""
        return None if norm is None else self.lr * norm / (1 - self.momentum)

    def efficiency(self) -> float:
        """Prior: 0.9 with a momentum above 0.5, else 1.

        In runs of 150 to 300 steps, with 16 and 32 local steps, DiLoCo's 0.9 took 1.0 to 1.2 times
        the steps of the plain average: it pays only after many rounds.
        """
        return 1.0 if self.momentum <= LOW_MOMENTUM else HIGH_MOMENTUM_EFFICIENCY

    def recovered_fraction(self, num_steps: int) -> float:
        """Prior: Nesterov recovers half of the cost of more than 64 local steps.

        DiLoCo claims the quality of synchronous training at hundreds of steps (Douillard et al.
        2023); independent runs at small scale confirm only a part of it. A momentum of 0.5
        recovered a quarter to all of the cost of 8 to 32 steps on three tasks.
        """
        if not self.nesterov:
            return 0.0
        if self.momentum > LOW_MOMENTUM:
            return 0.5 if num_steps > MANY_LOCAL_STEPS else 0.0
        return LOW_MOMENTUM_RECOVERY if num_steps <= MANY_LOCAL_STEPS else 0.0


@dataclass(frozen=True, repr=False)
class _AdaptiveOuter(OuterOptimizer, abc.ABC):
    """A momentum, divided by the root of a second moment of each value."""

    lr: float
    b1: float = 0.9
    b2: float = 0.99
    eps: float = 1e-3

    def __post_init__(self) -> None:
        name = type(self).__name__
        if not all(is_number(value) and value > 0 for value in (self.lr, self.eps)):
            raise StrategyError(
                f"expected a learning rate and an eps above zero, found {self}; "
                f"write for example {name}(0.01)"
            )
        if not all(is_number(value) and 0 <= value < 1 for value in (self.b1, self.b2)):
            raise StrategyError(
                f"expected b1 and b2 of at least 0 and below 1, found {self}; "
                f"write for example {name}(0.01, 0.9, 0.99)"
            )

    @abc.abstractmethod
    def next_second_moment(self, delta_N: Tensor, second_moment_N: Tensor) -> Tensor:
        """The second moment after an update, as a new vector."""

    def init(self, layout: Layout, like: Tensor) -> Memory:
        """The momentum at zero and the second moment at eps², each of shape (N,)."""
        return like.new_zeros(layout.size), like.new_full((layout.size,), self.eps**2)

    def update(self, delta_N: Tensor, memory: Memory, ctx: StepContext) -> tuple[Tensor, Memory]:
        """m ← b1·m + (1 − b1)·delta; v by the subclass; the step is lr·m / (√v + eps)."""
        momentum_N, second_moment_N = cast("tuple[Tensor, Tensor]", memory)
        momentum_N = momentum_N * self.b1 + delta_N * (1 - self.b1)
        second_moment_N = self.next_second_moment(delta_N, second_moment_N)
        return momentum_N * self.lr / (second_moment_N.sqrt() + self.eps), (
            momentum_N,
            second_moment_N,
        )

    def bound(self, norm: float | None) -> float | None:
        """lr·norm / eps: m is no longer than the longest update, and v can reach zero."""
        return None if norm is None else self.lr * norm / self.eps


@dataclass(frozen=True, repr=False)
class OuterAdam(_AdaptiveOuter):
    """Adam on updates, without bias correction: v ← b2·v + (1 − b2)·delta².

    Reddi et al. 2021, Adaptive Federated Optimization (FedAdam). Its eps is large because updates
    are, and v starts at eps² as in the paper.

    >>> import torch
    >>> from coterie.types import StepContext
    >>> still = (torch.zeros(1), torch.zeros(1))
    >>> OuterAdam(0.01, b1=0.5, b2=0.75, eps=1.0).update(torch.tensor([6.0]), still, StepContext())
    (tensor([0.0075]), (tensor([3.]), tensor([9.])))
    """

    def next_second_moment(self, delta_N: Tensor, second_moment_N: Tensor) -> Tensor:
        """b2·v + (1 − b2)·delta²."""
        return second_moment_N * self.b2 + delta_N.square() * (1 - self.b2)


@dataclass(frozen=True, repr=False)
class OuterYogi(_AdaptiveOuter):
    """Adam whose second moment moves by delta² at most: v ← v − (1 − b2)·delta²·sign(v − delta²).

    Zaheer et al. 2018, Adaptive Methods for Nonconvex Optimization; for updates Reddi et al. 2021
    (FedYogi). After one large update the steps grow back only as fast as small updates allow.

    >>> import torch
    >>> from coterie.types import StepContext
    >>> still = (torch.zeros(1), torch.tensor([16.0]))
    >>> OuterYogi(0.01, b1=0.5, b2=0.75).update(torch.tensor([2.0]), still, StepContext())[1]
    (tensor([1.]), tensor([15.]))
    """

    def next_second_moment(self, delta_N: Tensor, second_moment_N: Tensor) -> Tensor:
        """v − (1 − b2)·delta²·sign(v − delta²), which is never below zero."""
        square_N = delta_N.square()
        return second_moment_N - square_N * (second_moment_N - square_N).sign() * (1 - self.b2)


@dataclass(frozen=True, repr=False)
class DelayedNesterov(OuterOptimizer):
    """Nesterov for asynchronous updates: the momentum changes at every `every`-th update only.

    Liu et al. 2024, Asynchronous Local-SGD Training for Language Modeling, Algorithm 3 with c = 0.
    The updates in between are applied as their share of a plain step, because a momentum that
    includes every stale update diverges. With every=1 it is Nesterov's rule.

    >>> import torch
    >>> from coterie.types import StepContext, Layout
    >>> outer, memory = DelayedNesterov(1.0, 0.5, every=2), None
    >>> memory = outer.init(Layout(("w",), ((1,),)), torch.zeros(1))
    >>> step_N, memory = outer.update(torch.tensor([2.0]), memory, StepContext())
    >>> step_N, outer.update(torch.tensor([4.0]), memory, StepContext())[0]
    (tensor([1.]), tensor([3.5000]))
    """

    lr: float
    momentum: float = 0.9
    every: int = 4

    def __post_init__(self) -> None:
        if not (is_number(self.lr) and self.lr > 0):
            raise StrategyError(
                f"expected a learning rate above zero, found {self}; "
                "write for example DelayedNesterov(0.7)"
            )
        if not (is_number(self.momentum) and 0 <= self.momentum < 1):
            raise StrategyError(
                f"expected a momentum of at least 0 and below 1, found {self}; "
                "write for example DelayedNesterov(0.7, 0.9)"
            )
        if not is_count(self.every):
            raise StrategyError(
                f"expected a whole number of updates, at least one, found {self}; "
                "write for example DelayedNesterov(0.7, every=4), about as many as members"
            )

    def init(self, layout: Layout, like: Tensor) -> Memory:
        """The momentum, the sum of updates, each of shape (N,), and their number."""
        return like.new_zeros(layout.size), like.new_zeros(layout.size), like.new_zeros(())

    def update(self, delta_N: Tensor, memory: Memory, ctx: StepContext) -> tuple[Tensor, Memory]:
        """lr·delta/every; at every `every`-th, m ← momentum·m + mean delta and lr·momentum·m."""
        momentum_N, sum_N, count = cast("tuple[Tensor, Tensor, Tensor]", memory)
        sum_N, count = sum_N + delta_N, count + 1
        step_N = delta_N * (self.lr / self.every)
        if int(count) < self.every:
            return step_N, (momentum_N, sum_N, count)
        momentum_N = momentum_N * self.momentum + sum_N / self.every
        step_N.add_(momentum_N, alpha=self.lr * self.momentum)
        return step_N, (momentum_N, sum_N.new_zeros(sum_N.shape), count.new_zeros(()))

    def bound(self, norm: float | None) -> float | None:
        """lr·norm·(1/every + momentum/(1 − momentum)), when the momentum changes."""
        if norm is None:
            return None
        return self.lr * norm * (1 / self.every + self.momentum / (1 - self.momentum))

    def recovered_fraction(self, num_steps: int) -> float:
        """As `Outer` with Nesterov: per update the paper finds no difference."""
        return 0.5 if self.momentum and num_steps > MANY_LOCAL_STEPS else 0.0
