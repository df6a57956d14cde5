"""What a transform is, and those that set the local steps or change a member's own update.

Transforms change the vectors that they are given and create none: torch is imported for its types
only, so that a strategy can be parsed, checked and priced without loading it.
Legend of shape suffixes: N values of the update, K of them that a pattern selects.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from typing import TYPE_CHECKING, Any, ClassVar, Literal, TypeAlias, cast

from coterie.errors import StrategyError
from coterie.former_names import with_former_attributes

if TYPE_CHECKING:
    from torch import Tensor

    from coterie.types import Layout, StepContext

ExchangeSide = Literal["before", "after", "either"]
Memory: TypeAlias = "Tensor | tuple[Memory, ...] | None"  # a value: passed, returned, never hidden

TINY = 2.0**-126  # smallest normal float32: dividing by it keeps a vector of zeros at zero
LOCAL_STEPS_COST, COST_PER_DOUBLING = 0.15, 0.02  # priors; see Every.progress_cost
LONG_INTERVAL_COST, FLAT_DOUBLINGS, OVERLAP_COST = 0.05, 5, 0.6


@with_former_attributes
@dataclass(frozen=True, repr=False)
class Transform:
    """One part of a strategy: a function from a vector and a memory to a vector and a memory.

    Subclasses are frozen dataclasses, so that they can be compared and sent, and print as the
    expression that makes them. `update` may reuse the storage of its input but never writes to
    its input or its memory.

    >>> Every(8), Every(8) == Every(8)
    (Every(8), True)
    """

    allowed_side: ClassVar[ExchangeSide] = "either"  # of the exchange

    def init(self, layout: Layout, like: Tensor) -> Memory:
        """Fresh memory for vectors of `layout`, of the dtype and on the device of `like`."""
        return None

    def update(self, delta_N: Tensor, memory: Memory, ctx: StepContext) -> tuple[Tensor, Memory]:
        """The transformed update and the next memory; by default both as they are."""
        return delta_N, memory

    def bound(self, norm: float | None) -> float | None:
        """Largest L2 norm of the result for an input of at most `norm`; None if unknown."""
        return norm

    def narrow(self, layout: Layout) -> Layout:
        """The layout of the result, given that of the input."""
        return layout

    def efficiency(self) -> float:
        """Prior of the progress per sample relative to plain synchronous steps, in (0, 1]."""
        return 1.0

    def recovered_fraction(self, num_steps: int) -> float:
        """Prior of the share of the progress lost by local steps that this recovers, in [0, 1]."""
        return 0.0

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(format_arguments(self))})"


class LocalTransform(Transform):
    """A transform that says how members train between synchronisations; it stands first.

    >>> isinstance(Every(8), LocalTransform)
    True
    """


def format_arguments(transform: Any) -> list[str]:
    """The arguments as a person writes them: no defaults, and booleans by name.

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
    """Whether a value is a finite number; booleans are not.

    >>> is_number(0.7), is_number(True), is_number(float("nan"))
    (True, False, False)
    """
    return isinstance(value, int | float) and not isinstance(value, bool) and math.isfinite(value)


def is_count(value: object) -> bool:
    """Whether a value is a whole number of at least one.

    >>> is_count(1), is_count(0), is_count(2.0)
    (True, False, False)
    """
    return isinstance(value, int) and not isinstance(value, bool) and value >= 1


@dataclass(frozen=True)
class EfficiencyPrior:
    """Expected progress per sample of a strategy, relative to plain synchronous steps.

    efficiency = other · (w + (1 − w) · recovered)        w = 1 / (1 + cost · ln n / ln 3)

    During local steps members miss one another's gradients: a single member misses none, and one
    that has most of the batch misses few. So n is the effective number of members, 1 / Σ pᵢ² with
    pᵢ the share of member i in the batch.

    >>> prior = EfficiencyPrior(progress_cost=0.25, recovered_share=0.0, other_efficiency=1.0)
    >>> prior.efficiency(1.0), prior.efficiency(3.0)
    (1.0, 0.8)
    """

    progress_cost: float  # of local steps, for three members of equal share
    recovered_share: float  # of that cost, by the outer optimizer
    other_efficiency: float  # of all transforms but the local steps

    def efficiency(self, num_members: float = 3.0) -> float:
        """The efficiency with an effective number of members, in (0, 1]."""
        local_steps_efficiency = 1 / (1 + self.progress_cost * max(0.0, math.log(num_members, 3)))
        return self.other_efficiency * (
            local_steps_efficiency + (1 - local_steps_efficiency) * self.recovered_share
        )


@with_former_attributes
@dataclass(frozen=True, repr=False)
class Every(LocalTransform):
    """Take `num_steps` optimizer steps alone; the update is then `global − local` parameters.

    McMahan et al. 2017, Communication-Efficient Learning (FedAvg); Stich 2019, Local SGD. With
    `fragments`, one part of the parameters after the other is synchronised, every
    num_steps / fragments steps. With `overlap`, members take that many further steps during a
    synchronisation. Its result is then mixed with their local parameters: `mix` of the local ones,
    the rest of the result (Douillard et al. 2025, Streaming DiLoCo).

    >>> Every(100).efficiency() < Every(10).efficiency() < Every(1).efficiency()
    True
    >>> Every(100, fragments=4, overlap=5).steps_per_sync
    25
    """

    num_steps: int
    fragments: int = field(default=1, kw_only=True)
    overlap: int = field(default=0, kw_only=True)
    mix: float = field(default=0.5, kw_only=True)
    has_dynamic_steps: ClassVar[bool] = False  # whether slow members take fewer steps

    def __post_init__(self) -> None:
        if not is_count(self.num_steps):
            raise StrategyError(
                f"expected a whole number of local steps, at least one, found {self}; "
                "write Every(1), or leave it out to exchange gradients"
            )
        if not is_count(self.fragments) or self.num_steps % self.fragments:
            raise StrategyError(
                f"expected a number of fragments that divides the local steps, found {self}; "
                "write for example Every(100, fragments=4)"
            )
        if not (is_count(self.overlap + 1) and self.overlap < self.steps_per_sync):
            raise StrategyError(
                f"expected an overlap of 0 up to {self.steps_per_sync - 1} steps, since one "
                f"synchronisation ends before the next begins, found {self}; "
                "write a smaller overlap"
            )
        if not (is_number(self.mix) and 0 <= self.mix < 1):
            raise StrategyError(
                f"expected a mix of at least 0 and below 1, found {self}; write for example mix=0.5"
            )

    @property
    def steps_per_sync(self) -> int:
        """Optimizer steps between two synchronisations."""
        return self.num_steps // self.fragments

    def efficiency(self) -> float:
        """Prior for three members: 1 / (1 + cost) / (1 + 0.6·overlap/h).

        No outer optimizer recovers what a late result costs.
        """
        return self.overlap_efficiency() / (1 + self.progress_cost)

    @property
    def progress_cost(self) -> float:
        """What h local steps cost three members: 0.15 + 0.02·log2 h, + 0.05·log2 (h/32) if h > 32.

        Measured in steps to a held-out loss (docs/benchmarks.md): 2 to 32 local steps took 1.15
        to 1.3 times as many as synchronous gradients, with little growth in h. Beyond that,
        reported losses rise with log h, by 2.8 % at 25 and 9.4 % at 500 (ft-diloco, 51 M
        parameters), and a higher loss costs several times as much in samples.
        """
        doublings = math.log2(self.num_steps)
        long_interval_cost = LONG_INTERVAL_COST * max(0.0, doublings - FLAT_DOUBLINGS)
        return LOCAL_STEPS_COST + COST_PER_DOUBLING * doublings + long_interval_cost

    def overlap_efficiency(self) -> float:
        """Efficiency of applying a result `overlap` steps late."""
        return 1 / (1 + OVERLAP_COST * self.overlap / self.num_steps)


@dataclass(frozen=True, repr=False)
class DyLU(Every):
    """The fastest member takes `num_steps` steps, slower ones proportionally fewer of equal size.

    Dynamic local updates (Liu et al. 2024, Asynchronous Local-SGD Training for Language Modeling):
    all finish at about the same time. `Every` gives slow members smaller batches instead.

    >>> DyLU(32), DyLU(32).has_dynamic_steps
    (DyLU(32), True)
    """

    has_dynamic_steps: ClassVar[bool] = True


@dataclass(frozen=True, repr=False)
class Clip(Transform):
    """Scale an update down to an L2 norm of at most `norm`, keeping its direction.

    Pascanu et al. 2013, On the Difficulty of Training Recurrent Neural Networks.

    >>> import torch
    >>> from coterie.types import StepContext
    >>> Clip(1.0).update(torch.tensor([0.0, 4.0]), None, StepContext())[0]
    tensor([0., 1.])
    """

    norm: float

    def __post_init__(self) -> None:
        if not (is_number(self.norm) and self.norm > 0):
            raise StrategyError(
                f"expected a finite norm above zero, found {self}; write for example Clip(1.0)"
            )

    def update(self, delta_N: Tensor, memory: Memory, ctx: StepContext) -> tuple[Tensor, Memory]:
        """The update times min(1, norm / its own norm), as a new vector; NaN stays NaN."""
        # Squares of float32 values overflow above 1e19, so the norm is taken of scaled values.
        peak = delta_N.abs().amax().clamp_min(TINY)
        scale = self.norm / peak / (delta_N / peak).norm()
        return delta_N * scale.clamp_max(1.0), memory

    def bound(self, norm: float | None) -> float:
        """The smaller of the input's bound and the clip norm."""
        return self.norm if norm is None else min(norm, self.norm)


@dataclass(frozen=True, repr=False)
class Only(Transform):
    """Share the parameters whose names match a shell pattern; the others stay private.

    Collins et al. 2021, Exploiting Shared Representations (FedRep). The memory is the mask of the
    selected values. A pattern that matches nothing is a JobError of `init` and `narrow`.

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
                f"expected a pattern of parameter names, found {self}; "
                'write for example Only("trunk.*")'
            )

    def init(self, layout: Layout, like: Tensor) -> Tensor:
        """The mask of the selected values, of shape (N,) and dtype bool."""
        selected = frozenset(layout.select(self.pattern).names)
        mask_N = like.new_zeros(layout.size).bool()
        for name, where in layout.slices():
            mask_N[where] = name in selected
        return mask_N

    def update(self, delta_N: Tensor, memory: Memory, ctx: StepContext) -> tuple[Tensor, Memory]:
        """The selected K of N values, as a new vector."""
        return delta_N[cast("Tensor", memory)], memory

    def narrow(self, layout: Layout) -> Layout:
        """The shared part of the layout."""
        return layout.select(self.pattern)


def output_norm_bound(transforms: Sequence[Transform]) -> float | None:
    """The largest L2 norm that these transforms can produce; None if unknown.

    >>> output_norm_bound([Every(8), Clip(2.0)]), output_norm_bound([Every(8)])
    (2.0, None)
    """
    norm: float | None = None
    for transform in transforms:
        norm = transform.bound(norm)
    return norm


@dataclass(frozen=True, repr=False)
class Even(Transform):
    """Weight an update as if all members had taken equally many steps: · mean steps / own steps.

    Wang et al. 2020, Tackling the Objective Inconsistency Problem (FedNova), for a local optimizer
    without momentum: with momentum the paper divides by the 1-norm of its accumulation instead.

    >>> import torch
    >>> from coterie.types import StepContext
    >>> Even().update(torch.tensor([4.0]), None, StepContext(num_steps=8, mean_steps=6.0))[0]
    tensor([3.])
    """

    allowed_side: ClassVar[ExchangeSide] = "before"

    def update(self, delta_N: Tensor, memory: Memory, ctx: StepContext) -> tuple[Tensor, Memory]:
        """The update times mean_steps / num_steps, as a new vector."""
        # Without a step the update is zero, whatever the factor.
        return delta_N * (ctx.mean_steps / max(ctx.num_steps, 1)), memory

    def bound(self, norm: float | None) -> None:
        """Unknown: the factor depends on the steps of other members. Clip after it."""
        return


@dataclass(frozen=True, repr=False)
class Discount(Transform):
    """Scale down a stale update, by (1 + staleness)^−base.

    Xie et al. 2019, Asynchronous Federated Optimization (FedAsync), the polynomial form. The
    staleness is the number of updates applied since the member read the global parameters.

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
                f"expected a finite exponent above zero, found {self}; "
                "write for example Discount(0.5), or leave it out"
            )

    def update(self, delta_N: Tensor, memory: Memory, ctx: StepContext) -> tuple[Tensor, Memory]:
        """The update times (1 + staleness)^−base, as a new vector."""
        return delta_N * (1 + ctx.staleness) ** -self.base, memory


@dataclass(frozen=True, repr=False)
class Prox(LocalTransform):
    """Keep local parameters near the global ones: add mu·(local − global) to each local gradient.

    Li et al. 2020, Federated Optimization in Heterogeneous Networks (FedProx): the gradient of the
    penalty mu/2·‖local − global‖². The member adds it during its local steps, so the update passes
    unchanged. The paper tries 0.001, 0.01, 0.1 and 1.

    >>> Prox(0.1).mu
    0.1
    """

    mu: float

    def __post_init__(self) -> None:
        if not (is_number(self.mu) and self.mu > 0):
            raise StrategyError(
                f"expected a finite mu above zero, found {self}; "
                "write for example Prox(0.01), or leave it out"
            )
