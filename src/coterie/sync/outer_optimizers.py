"""Outer optimizers, which apply the combined update of local steps to the global parameters.

The shape suffix N stands for the values of the update.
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
    """The base class of the transforms that turn the combined update into a global step.

    >>> isinstance(Outer(1.0), OuterOptimizer)
    True
    """

    allowed_side: ClassVar[ExchangeSide] = "after"


@dataclass(frozen=True, repr=False)
class Outer(OuterOptimizer):
    """SGD with optional momentum as the outer optimizer, as in DiLoCo (Douillard et al. 2023).

    The rule is that of `torch.optim.SGD`, so `Outer(1.0)` averages the agents' parameters.

    Args:
        lr: The outer learning rate.
        momentum: The momentum factor, at least 0 and below 1.
        nesterov: Whether to use Nesterov momentum.

    Raises:
        StrategyError: If an argument is out of range, or `nesterov` is set without momentum.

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
                f"The learning rate in {self} must be positive. Outer(1.0) gives the plain average."
            )
        if not (is_number(self.momentum) and 0 <= self.momentum < 1):
            raise StrategyError(
                f"The momentum in {self} must be at least 0 and below 1, as in Outer(0.7, 0.9)."
            )
        if not isinstance(self.nesterov, bool) or (self.nesterov and not self.momentum):
            raise StrategyError(
                f"In {self}, `nesterov` must be True or False, and True needs a momentum, as in "
                "Outer(0.7, 0.9, nesterov=True)."
            )

    def init(self, layout: Layout, like: Tensor) -> Memory:
        return like.new_zeros(layout.size) if self.momentum else None

    def update(self, delta_N: Tensor, memory: Memory, ctx: StepContext) -> tuple[Tensor, Memory]:
        if not self.momentum:
            return delta_N * self.lr, memory
        momentum_N = cast("Tensor", memory) * self.momentum + delta_N
        lookahead_N = delta_N + momentum_N * self.momentum if self.nesterov else momentum_N
        return lookahead_N * self.lr, momentum_N

    def bound(self, norm: float | None) -> float | None:
        return None if norm is None else self.lr * norm / (1 - self.momentum)

    def efficiency(self) -> float:
        """Estimate 0.9 for a momentum above 0.5, and 1 otherwise.

        In runs of 150 to 300 steps with 16 and 32 local steps, DiLoCo's momentum of 0.9 took 1.0 to
        1.2 times as many steps as plain averaging. It pays off only after many rounds.
        """
        return 1.0 if self.momentum <= LOW_MOMENTUM else HIGH_MOMENTUM_EFFICIENCY

    def recovered_fraction(self, num_steps: int) -> float:
        """Estimate that Nesterov momentum recovers half of the cost of more than 64 local steps.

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
    """An outer optimizer that divides its momentum by the root of a second moment."""

    lr: float
    b1: float = 0.9
    b2: float = 0.99
    eps: float = 1e-3

    def __post_init__(self) -> None:
        name = type(self).__name__
        if not all(is_number(value) and value > 0 for value in (self.lr, self.eps)):
            raise StrategyError(
                f"The learning rate and eps in {self} must be positive, as in {name}(0.01)."
            )
        if not all(is_number(value) and 0 <= value < 1 for value in (self.b1, self.b2)):
            raise StrategyError(
                f"In {self}, b1 and b2 must be at least 0 and below 1, as in {name}(0.01, 0.9, "
                "0.99)."
            )

    @abc.abstractmethod
    def next_second_moment(self, delta_N: Tensor, second_moment_N: Tensor) -> Tensor:
        """Return the second moment after an update, as a new vector."""

    def init(self, layout: Layout, like: Tensor) -> Memory:
        return like.new_zeros(layout.size), like.new_full((layout.size,), self.eps**2)

    def update(self, delta_N: Tensor, memory: Memory, ctx: StepContext) -> tuple[Tensor, Memory]:
        momentum_N, second_moment_N = cast("tuple[Tensor, Tensor]", memory)
        momentum_N = momentum_N * self.b1 + delta_N * (1 - self.b1)
        second_moment_N = self.next_second_moment(delta_N, second_moment_N)
        step_N = momentum_N * self.lr / (second_moment_N.sqrt() + self.eps)
        return step_N, (momentum_N, second_moment_N)

    def bound(self, norm: float | None) -> float | None:
        """Return `lr * norm / eps`, because the second moment can reach zero."""
        return None if norm is None else self.lr * norm / self.eps


@dataclass(frozen=True, repr=False)
class OuterAdam(_AdaptiveOuter):
    """Adam without bias correction as the outer optimizer, as in FedAdam (Reddi et al. 2021).

    Args:
        lr: The outer learning rate.
        b1: The decay rate of the momentum.
        b2: The decay rate of the second moment, which starts at `eps ** 2`.
        eps: The term added to the denominator. It is large because updates are large.

    Raises:
        StrategyError: If an argument is out of range.

    >>> import torch
    >>> from coterie.types import StepContext
    >>> still = (torch.zeros(1), torch.zeros(1))
    >>> OuterAdam(0.01, b1=0.5, b2=0.75, eps=1.0).update(torch.tensor([6.0]), still, StepContext())
    (tensor([0.0075]), (tensor([3.]), tensor([9.])))
    """

    def next_second_moment(self, delta_N: Tensor, second_moment_N: Tensor) -> Tensor:
        return second_moment_N * self.b2 + delta_N.square() * (1 - self.b2)


@dataclass(frozen=True, repr=False)
class OuterYogi(_AdaptiveOuter):
    """Yogi as the outer optimizer, as in FedYogi (Zaheer et al. 2018; Reddi et al. 2021).

    Unlike Adam's, its second moment changes by at most the squared update. After one large update,
    the steps therefore grow back slowly.

    Args:
        lr: The outer learning rate.
        b1: The decay rate of the momentum.
        b2: The decay rate of the second moment, which starts at `eps ** 2`.
        eps: The term added to the denominator.

    Raises:
        StrategyError: If an argument is out of range.

    >>> import torch
    >>> from coterie.types import StepContext
    >>> still = (torch.zeros(1), torch.tensor([16.0]))
    >>> OuterYogi(0.01, b1=0.5, b2=0.75).update(torch.tensor([2.0]), still, StepContext())[1]
    (tensor([1.]), tensor([15.]))
    """

    def next_second_moment(self, delta_N: Tensor, second_moment_N: Tensor) -> Tensor:
        square_N = delta_N.square()
        return second_moment_N - square_N * (second_moment_N - square_N).sign() * (1 - self.b2)


@dataclass(frozen=True, repr=False)
class DelayedNesterov(OuterOptimizer):
    """Delayed Nesterov momentum for asynchronous updates (Liu et al. 2024, Algorithm 3, c = 0).

    A momentum that includes every stale update diverges. So the momentum changes only once in
    several updates, and the updates in between are applied as a fraction of a plain step.

    Args:
        lr: The outer learning rate.
        momentum: The momentum factor, at least 0 and below 1.
        every: The number of updates between two changes of the momentum. Choose about the number of
            agents. With 1, this is plain Nesterov momentum.

    Raises:
        StrategyError: If an argument is out of range.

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
                f"The learning rate in {self} must be positive, as in DelayedNesterov(0.7)."
            )
        if not (is_number(self.momentum) and 0 <= self.momentum < 1):
            raise StrategyError(
                f"The momentum in {self} must be at least 0 and below 1, as in "
                "DelayedNesterov(0.7, 0.9)."
            )
        if not is_count(self.every):
            raise StrategyError(
                f"In {self}, `every` must be a positive integer. Choose about the number of "
                "agents, as in DelayedNesterov(0.7, every=4)."
            )

    def init(self, layout: Layout, like: Tensor) -> Memory:
        """Return zeros for the momentum, the sum of the updates, and their count."""
        return like.new_zeros(layout.size), like.new_zeros(layout.size), like.new_zeros(())

    def update(self, delta_N: Tensor, memory: Memory, ctx: StepContext) -> tuple[Tensor, Memory]:
        momentum_N, sum_N, count = cast("tuple[Tensor, Tensor, Tensor]", memory)
        sum_N = sum_N + delta_N
        count = count + 1
        step_N = delta_N * (self.lr / self.every)
        if int(count) < self.every:
            return step_N, (momentum_N, sum_N, count)
        momentum_N = momentum_N * self.momentum + sum_N / self.every
        step_N.add_(momentum_N, alpha=self.lr * self.momentum)
        return step_N, (momentum_N, sum_N.new_zeros(sum_N.shape), count.new_zeros(()))

    def bound(self, norm: float | None) -> float | None:
        if norm is None:
            return None
        return self.lr * norm * (1 / self.every + self.momentum / (1 - self.momentum))

    def recovered_fraction(self, num_steps: int) -> float:
        """Estimate the same recovery as for `Outer`, since the paper finds no difference."""
        return 0.5 if self.momentum and num_steps > MANY_LOCAL_STEPS else 0.0
