"""What a member contributes to one round, and the synchronisation that is still to come.

Legend: N trainable parameters, P private values.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from coterie.types import StepContext


@dataclass
class RoundWork:
    """What a member computed in one round, as its report adds it up."""

    round: int
    num_samples: int = 0
    num_steps: int = 0
    loss_sum: float = 0.0
    compute_s: float = 0.0
    exchange_s: float = 0.0  # packing and waiting for others, beside computing
    missed_step_reason: str = ""  # why its fast-link group took a step without it


@dataclass(frozen=True)
class Contribution:
    """What a member brings to one round; kept until it is committed, even if members leave."""

    work: RoundWork
    weight: float  # 0 where it was skipped
    update_N: Tensor  # its gradient, or global − local parameters; see `is_packed_only`
    payload: Tensor
    memory: tuple[Any, ...]
    ctx: StepContext
    sample_weights: Mapping[str, float]  # of all members that have samples in the round
    skip_reason: str = ""  # why it contributes nothing
    private_P: Tensor | None = None  # see `private_parameters`
    missing: tuple[str, ...] = ()  # shared parameters without a gradient on this member
    is_packed_only: bool = False  # whether `update_N` is a shape without memory, beside a packet

    @property
    def round(self) -> int:
        """The number of its round."""
        return self.work.round

    def weights(self, cohort: tuple[str, ...]) -> dict[str, float]:
        """The weight of each of these members, by its samples."""
        return {name: self.sample_weights[name] for name in cohort}


@dataclass
class PendingSync:
    """A synchronisation that this member has a contribution to, and that is not committed."""

    contribution: Contribution
    collective: Any = None  # its handle, where it runs in the background
    next_round: int = 0  # the round that is computed meanwhile
    is_dropped: bool = False  # whether it was given up without being committed
