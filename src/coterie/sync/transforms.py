"""The base class of transforms, and the transforms that set local steps or rescale an update.

Transforms derive new tensors only from those they are given, so torch is imported for its types
alone. Shape suffixes: N values of the update, K those that a pattern selects.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Any, ClassVar, Literal, cast

from coterie.errors import StrategyError

if TYPE_CHECKING:
    from torch import Tensor

    from coterie.types import Layout, StepContext

ExchangeSide = Literal["before", "after", "either"]
type Memory = Tensor | tuple[Memory, ...] | None  # transforms have no other state

TINY = 2.0**-126  # smallest normal float32: dividing by it keeps a vector of zeros at zero
LOCAL_STEPS_COST, COST_PER_DOUBLING = 0.15, 0.02  # priors; see Every.progress_cost
LONG_INTERVAL_COST = 0.05
FLAT_DOUBLINGS = 5
OVERLAP_COST = 0.6


@dataclass(frozen=True, repr=False)
class Transform:
    """One step of a strategy, which maps a vector and a memory to a new vector and a new memory.

    Subclasses are frozen dataclasses, so that they can be compared and sent, and print as the
    expression that makes them. `update` may reuse the storage of its input but never writes to
    its input or its memory.

    >>> Every(8), Every(8) == Every(8)
    (Every(8), True)
    """

    allowed_side: ClassVar[ExchangeSide] = "either"  # of the exchange

    def init(self, layout: Layout, like: Tensor) -> Memory:
        """Create the initial memory for `layout`, with the dtype and device of `like`."""
        return None

    def update(self, delta_N: Tensor, memory: Memory, ctx: StepContext) -> tuple[Tensor, Memory]:
        """Transform an update. By default, the update and the memory are returned unchanged.

        Args:
            delta_N: The update, as a flat vector.
            memory: The value returned by `init` or by the previous call.
            ctx: Facts about the round, such as its number and a random generator.

        Returns:
            The transformed update and the next memory.
        """
        return delta_N, memory

    def bound(self, norm: float | None) -> float | None:
        """Return the largest L2 norm of the result for an input of at most `norm`, if known."""
        return norm

    def narrow(self, layout: Layout) -> Layout:
        """Return the layout of the result for an input with this layout."""
        return layout

    def efficiency(self) -> float:
        """Estimate the progress per sample relative to synchronous SGD, between 0 and 1."""
        return 1.0

    def recovered_fraction(self, num_steps: int) -> float:
        """Estimate which fraction of the progress lost to `num_steps` local steps this recovers."""
        return 0.0

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(format_arguments(self))})"


class LocalTransform(Transform):
    """A transform that defines how agents train between synchronisations. It comes first.

    >>> isinstance(Every(8), LocalTransform)
    True
    """


def format_arguments(transform: Any) -> list[str]:
    """Format a transform's arguments as a user would write them, leaving out the defaults.

    >>> format_arguments(Every(100, fragments=4))
    ['100', 'fragments=4']
    """
    arguments: list[str] = []
    by_name = False
    for parameter in fields(transform):
        value = getattr(transform, parameter.name)
        if (type(value), value) == (type(parameter.default), parameter.default):
            by_name = True  # later arguments are no longer at their position
        elif by_name or isinstance(value, bool) or parameter.kw_only:
            arguments.append(f"{parameter.name}={value!r}")
        else:
            arguments.append(repr(value))
    return arguments


def apply_transforms(
    transforms: Sequence[Transform], vector: Tensor, memory: tuple[Memory, ...], ctx: StepContext
) -> tuple[Tensor, tuple[Memory, ...]]:
    """Apply transforms from left to right, each with its own memory."""
    next_memory = []
    for transform, own_memory in zip(transforms, memory, strict=True):
        vector, own_next_memory = transform.update(vector, own_memory, ctx)
        next_memory.append(own_next_memory)
    return vector, tuple(next_memory)


def is_number(value: object) -> bool:
    """Return whether a value is a finite number other than a boolean.

    >>> is_number(0.7), is_number(True), is_number(float("nan"))
    (True, False, False)
    """
    return isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)


def is_count(value: object) -> bool:
    """Return whether a value is a positive integer.

    >>> is_count(1), is_count(0), is_count(2.0)
    (True, False, False)
    """
    return isinstance(value, int) and not isinstance(value, bool) and value >= 1


@dataclass(frozen=True)
class EfficiencyPrior:
    """A strategy's estimated progress per sample, relative to synchronous SGD.

    The efficiency is `other * (w + (1 - w) * recovered)`, where `w = 1 / (1 + cost * log3(n))`.
    During local steps, agents miss each other's gradients. A single agent misses none, and an agent
    with most of the batch misses few. Therefore n is the effective number of agents, 1 / Σ pᵢ²,
    where pᵢ is the share of agent i in the batch.

    >>> prior = EfficiencyPrior(progress_cost=0.25, recovered_share=0.0, other_efficiency=1.0)
    >>> prior.efficiency(1.0), prior.efficiency(3.0)
    (1.0, 0.8)
    """

    progress_cost: float  # the cost of local steps for three agents with equal shares
    recovered_share: float  # the part of that cost that the outer optimizer recovers
    other_efficiency: float  # of all transforms but the local steps

    def efficiency(self, num_members: float = 3.0) -> float:
        """Return the efficiency for an effective number of agents, between 0 and 1."""
        local_steps_efficiency = 1 / (1 + self.progress_cost * max(0.0, math.log(num_members, 3)))
        return self.other_efficiency * (
            local_steps_efficiency + (1 - local_steps_efficiency) * self.recovered_share
        )


@dataclass(frozen=True, repr=False)
class Every(LocalTransform):
    """Take several optimizer steps between synchronisations, as in local SGD and FedAvg.

    The update is then the global minus the local parameters (McMahan et al. 2017; Stich 2019).
    Fragments and overlap follow Streaming DiLoCo (Douillard et al. 2025).

    Args:
        num_steps: The number of local steps after which each parameter is synchronised.
        fragments: The number of parts of the model. One part is synchronised after every `num_steps
            / fragments` steps.
        overlap: The number of further steps that agents take while an exchange runs.
        mix: The weight of the local parameters when an overlapped result is merged into them.

    Raises:
        StrategyError: If an argument is out of range, or `fragments` does not divide `num_steps`.

    >>> Every(100).efficiency() < Every(10).efficiency() < Every(1).efficiency()
    True
    >>> Every(100, fragments=4, overlap=5).steps_per_sync
    25
    """

    num_steps: int
    fragments: int = field(default=1, kw_only=True)
    overlap: int = field(default=0, kw_only=True)
    mix: float = field(default=0.5, kw_only=True)
    has_dynamic_steps: ClassVar[bool] = False  # whether slow agents take fewer steps

    def __post_init__(self) -> None:
        if not is_count(self.num_steps):
            raise StrategyError(
                f"The number of local steps in {self} must be a positive integer. To exchange "
                "gradients at every step, leave out Every."
            )
        if not is_count(self.fragments) or self.num_steps % self.fragments:
            raise StrategyError(
                f"The number of fragments in {self} must divide the number of local steps, as in "
                "Every(100, fragments=4)."
            )
        if not (is_count(self.overlap + 1) and self.overlap < self.steps_per_sync):
            raise StrategyError(
                f"The overlap in {self} must be between 0 and {self.steps_per_sync - 1} steps, "
                "because each synchronisation has to end before the next one begins."
            )
        if not (is_number(self.mix) and 0 <= self.mix < 1):
            raise StrategyError(
                f"The mix in {self} must be at least 0 and below 1, such as mix=0.5."
            )

    @property
    def overlap_steps(self) -> int:
        """The number of local steps that can hide an exchange."""
        return self.overlap

    @property
    def steps_per_sync(self) -> int:
        """The number of optimizer steps between two synchronisations."""
        return self.num_steps // self.fragments

    def efficiency(self) -> float:
        """Estimate the efficiency for three agents, including the cost of a late result."""
        return self.overlap_efficiency() / (1 + self.progress_cost)

    @property
    def progress_cost(self) -> float:
        """The extra samples that h local steps cost three agents, as a fraction.

        The estimate is 0.15 + 0.02·log2(h), plus 0.05·log2(h/32) above 32 steps. In our
        measurements, 2 to 32 local steps took 1.15 to 1.3 times as many steps to a held-out loss as
        synchronous SGD. Beyond that, published losses rise with log h, by 2.8 % at 25 and 9.4 % at
        500 steps (ft-diloco, 51 M parameters), and a higher loss costs several times as much in
        samples.
        """
        doublings = math.log2(self.num_steps)
        long_interval_cost = LONG_INTERVAL_COST * max(0.0, doublings - FLAT_DOUBLINGS)
        return LOCAL_STEPS_COST + COST_PER_DOUBLING * doublings + long_interval_cost

    def overlap_efficiency(self) -> float:
        """Estimate the efficiency of applying a result `overlap` steps late."""
        return 1 / (1 + OVERLAP_COST * self.overlap / self.num_steps)


@dataclass(frozen=True, repr=False)
class DyLU(Every):
    """Dynamic local updates: slower agents take fewer local steps with the same batch size.

    All agents then finish at about the same time (Liu et al. 2024, Asynchronous Local-SGD Training
    for Language Modeling). In contrast, `Every` gives slower agents smaller batches.

    Args:
        num_steps: The number of local steps of the fastest agent. The other arguments are those of
            `Every`.

    >>> DyLU(32), DyLU(32).has_dynamic_steps
    (DyLU(32), True)
    """

    has_dynamic_steps: ClassVar[bool] = True


@dataclass(frozen=True, repr=False)
class Timed(Every):
    """End each round of local steps by the clock, so that no agent waits for another one.

    Each agent takes as many steps as it can, and its update is weighted by its samples. Every
    sample is still trained exactly once in each epoch. The exchange runs during the next steps, and
    those steps are kept.

    Args:
        num_steps: The mean number of local steps. A round lasts about as long as the agents need
            for that many steps, or as long as the previous exchange if that is longer.
        batch: The batch size of the fastest agent. Slower agents get smaller batches. With 0, the
            agents divide the job's batch.
        scaled: Whether to scale the steps of SGD or Adam, so that the agents' mean learns as much
            from each sample as one machine. The agents then measure how far they drift apart, and
            the rounds are shortened if that would cost quality. With `num_steps=1`, the agents wait
            for each exchange instead, and do not drift.

    Raises:
        StrategyError: If an argument is out of range, or another argument of `Every` is given.

    >>> Timed(32).steps_per_sync
    32
    """

    batch: int = field(default=0, kw_only=True)
    scaled: bool = field(default=False, kw_only=True)

    def __post_init__(self) -> None:
        super().__post_init__()
        if (self.fragments, self.overlap, self.mix) != (1, 0, Every.mix):
            raise StrategyError(
                "Timed does not take `fragments`, `overlap` or `mix`, because it always exchanges "
                f"the whole model during the next round. Write Timed({self.num_steps})."
            )
        if self.batch != 0 and not is_count(self.batch):
            raise StrategyError(
                f"The batch size in {self} must be a positive integer. Leave it out to divide the "
                "job's batch among the agents."
            )
        if not isinstance(self.scaled, bool):
            raise StrategyError(f"`scaled` in {self} must be True or False.")

    @property
    def overlap_steps(self) -> int:
        return max(1, self.num_steps // 2)


@dataclass(frozen=True, repr=False)
class Clip(Transform):
    """Clip the L2 norm of an update (Pascanu et al. 2013).

    Args:
        norm: The largest norm. A longer update is scaled down and keeps its direction.

    Raises:
        StrategyError: If `norm` is not a positive number.

    >>> import torch
    >>> from coterie.types import StepContext
    >>> Clip(1.0).update(torch.tensor([0.0, 4.0]), None, StepContext())[0]
    tensor([0., 1.])
    """

    norm: float

    def __post_init__(self) -> None:
        if not (is_number(self.norm) and self.norm > 0):
            raise StrategyError(f"The norm in {self} must be a positive number, as in Clip(1.0).")

    def update(self, delta_N: Tensor, memory: Memory, ctx: StepContext) -> tuple[Tensor, Memory]:
        # Squares of float32 values overflow above 1e19, so the norm is taken of scaled values.
        peak = delta_N.abs().amax().clamp_min(TINY)
        scale = self.norm / peak / (delta_N / peak).norm()
        return delta_N * scale.clamp_max(1.0), memory

    def bound(self, norm: float | None) -> float:
        return self.norm if norm is None else min(norm, self.norm)


@dataclass(frozen=True, repr=False)
class Only(Transform):
    """Share only some parameters and keep the others private, as in FedRep (Collins et al. 2021).

    Args:
        pattern: A shell pattern for the names of the shared parameters, such as `"trunk.*"`. If it
            matches nothing, `init` and `narrow` raise `JobError`.

    Raises:
        StrategyError: If `pattern` is not a non-empty string.

    >>> import torch
    >>> from coterie.types import StepContext, Layout
    >>> layout, delta_N = Layout(("trunk", "head"), ((2,), (1,))), torch.tensor([1.0, 2.0, 3.0])
    >>> Only("trunk").update(delta_N, Only("trunk").init(layout, delta_N), StepContext())[0]
    tensor([1., 2.])
    """

    pattern: str
    allowed_side: ClassVar[ExchangeSide] = "before"

    def __post_init__(self) -> None:
        if not (isinstance(self.pattern, str) and self.pattern):
            raise StrategyError(
                f'{self} needs a pattern of parameter names, as in Only("trunk.*").'
            )

    def init(self, layout: Layout, like: Tensor) -> Tensor:
        """Return a boolean mask of the selected values."""
        selected = frozenset(layout.select(self.pattern).names)
        mask_N = like.new_zeros(layout.size).bool()
        for name, where in layout.slices():
            mask_N[where] = name in selected
        return mask_N

    def update(self, delta_N: Tensor, memory: Memory, ctx: StepContext) -> tuple[Tensor, Memory]:
        return delta_N[cast("Tensor", memory)], memory

    def narrow(self, layout: Layout) -> Layout:
        return layout.select(self.pattern)


def output_norm_bound(transforms: Sequence[Transform]) -> float | None:
    """Return the largest L2 norm that these transforms can produce, or None if it is unknown.

    >>> output_norm_bound([Every(8), Clip(2.0)]), output_norm_bound([Every(8)])
    (2.0, None)
    """
    norm: float | None = None
    for transform in transforms:
        norm = transform.bound(norm)
    return norm


@dataclass(frozen=True, repr=False)
class Even(Transform):
    """Normalise an update by its number of local steps, as in FedNova (Wang et al. 2020).

    The update is multiplied by the mean number of steps over the agent's own number. This is the
    paper's rule for a local optimizer without momentum.

    >>> import torch
    >>> from coterie.types import StepContext
    >>> Even().update(torch.tensor([4.0]), None, StepContext(num_steps=8, mean_steps=6.0))[0]
    tensor([3.])
    """

    allowed_side: ClassVar[ExchangeSide] = "before"

    def update(self, delta_N: Tensor, memory: Memory, ctx: StepContext) -> tuple[Tensor, Memory]:
        # Without a step the update is zero, whatever the factor.
        return delta_N * (ctx.mean_steps / max(ctx.num_steps, 1)), memory

    def bound(self, norm: float | None) -> None:
        """Return None, because the factor depends on the other agents. Put `Clip` after it."""
        return


@dataclass(frozen=True, repr=False)
class Discount(Transform):
    """Scale down stale updates, as in FedAsync (Xie et al. 2019).

    The staleness is the number of updates that the server has applied since the agent read the
    global parameters.

    Args:
        base: The exponent. An update is multiplied by `(1 + staleness) ** -base`.

    Raises:
        StrategyError: If `base` is not a positive number.

    >>> import torch
    >>> from coterie.types import StepContext
    >>> Discount(0.5).update(torch.tensor([4.0]), None, StepContext(staleness=3))[0]
    tensor([2.])
    """

    base: float = 0.5
    allowed_side: ClassVar[ExchangeSide] = "after"

    def __post_init__(self) -> None:
        if not (is_number(self.base) and self.base > 0):
            raise StrategyError(
                f"The exponent in {self} must be a positive number, as in Discount(0.5)."
            )

    def update(self, delta_N: Tensor, memory: Memory, ctx: StepContext) -> tuple[Tensor, Memory]:
        return delta_N * (1 + ctx.staleness) ** -self.base, memory


@dataclass(frozen=True, repr=False)
class Prox(LocalTransform):
    """Add FedProx's proximal term to the loss of local steps (Li et al. 2020).

    The agent adds `mu * (local - global)` to each gradient. The update itself passes unchanged.

    Args:
        mu: The strength of the term. The paper tries 0.001, 0.01, 0.1 and 1.

    Raises:
        StrategyError: If `mu` is not a positive number.

    >>> Prox(0.1).mu
    0.1
    """

    mu: float

    def __post_init__(self) -> None:
        if not (is_number(self.mu) and self.mu > 0):
            raise StrategyError(f"The mu in {self} must be a positive number, as in Prox(0.01).")
