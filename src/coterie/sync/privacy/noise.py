"""The `Noise` transform, which hides each agent's contribution to a strategy.

This is only the mechanism. The ε and δ that a run spends are not computed.
Shape suffixes: N values of the update.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, cast

from coterie.errors import StrategyError
from coterie.sync.transforms import Memory, Transform, is_count, is_number

if TYPE_CHECKING:
    import torch
    from torch import Tensor

    from coterie.types import StepContext


@dataclass(frozen=True, repr=False)
class Noise(Transform):
    """Add Gaussian noise, scaled to the largest change that one agent can cause.

    Before the exchange, each agent adds noise of standard deviation z·C to its own update, where z
    is the multiplier and C the clipping norm. After an unweighted mean of n updates, z·C/n
    suffices. That assumes that an agent that leaves sends zeros, and that the divisor n is public.
    Other aggregation rules have no known bound. See McMahan et al. 2018, Learning Differentially
    Private Recurrent Language Models.

    The strategy passes C to `initial_memory`. The generator must be freshly seeded by the operating
    system and kept secret. Floating-point noise still leaks in its lowest bits (Mironov 2012).

    Args:
        multiplier: The noise multiplier z.

    Raises:
        StrategyError: If the multiplier is not finite and positive.

    >>> import torch
    >>> Noise(1.1), Noise(2.0).noise_std(3.0), Noise(2.0).noise_std(3.0, num_members=4)
    (Noise(1.1), 6.0, 1.5)
    >>> Noise(1.0).add_noise(torch.zeros(3), 0.0, torch.Generator())
    tensor([0., 0., 0.])
    """

    multiplier: float

    def __post_init__(self) -> None:
        if not (is_number(self.multiplier) and self.multiplier > 0):
            raise StrategyError(
                f"The multiplier of {self} must be finite and above zero. Write, for example, "
                "Noise(1.1)."
            )

    def noise_std(self, norm: float | None, num_members: int = 1) -> float:
        """Return the standard deviation for one update, or for a mean of `num_members` updates.

        Raises StrategyError when the norm is unknown, or not finite and above zero.
        """
        if not (is_number(norm) and cast("float", norm) > 0):
            raise StrategyError(
                f"{self} needs a bound on each agent's update, but the bound is {norm}. Put a "
                "transform such as Clip(1.0) before it, with nothing in between that raises the "
                "norm."
            )
        if not is_count(num_members):
            raise StrategyError(
                f"Noise needs a mean of at least one agent, not {num_members}. Pass the number of "
                "agents whose updates were added."
            )
        return self.multiplier * cast("float", norm) / num_members

    def add_noise(self, delta_N: Tensor, std: float, generator: torch.Generator) -> Tensor:
        """Return a new vector with Gaussian noise of standard deviation `std` added."""
        float64 = delta_N[:0].double().dtype  # its distribution has longer tails than float32
        noise_N = delta_N.new_empty(delta_N.shape, dtype=float64, device=generator.device)
        noise_N.normal_(0.0, std, generator=generator)
        return (noise_N.to(delta_N.device) + delta_N).to(delta_N.dtype)

    def initial_memory(self, norm: float | None, like: Tensor, *, of_mean: bool) -> Memory:
        """Return the memory for `update`: the norm bound, and whether it applies to a mean.

        Raises StrategyError when the norm is unknown, or not finite and above zero.
        """
        self.noise_std(norm)
        return like.new_tensor([cast("float", norm), of_mean], dtype=like[:0].double().dtype)

    def update(self, delta_N: Tensor, memory: Memory, ctx: StepContext) -> tuple[Tensor, Memory]:
        """Add the noise, or raise StrategyError if the norm bound or the generator is missing."""
        if memory is None or ctx.generator is None:
            missing = "clip norm in its memory" if memory is None else "generator"
            raise StrategyError(
                f"{self} has no {missing}. Put it after a Clip in a chain, and pass it a "
                "generator of its own."
            )
        norm, of_mean = cast("Tensor", memory).tolist()
        std = self.noise_std(norm, ctx.num_members if of_mean else 1)
        return self.add_noise(delta_N, std, ctx.generator), memory

    def bound(self, norm: float | None) -> None:
        """Return None, because Gaussian noise is unbounded."""
        return
