"""All that a federation carries from one round to the next.

Legend: N shared values, P the parameters among them.
"""

from __future__ import annotations

from dataclasses import astuple, dataclass, field
from typing import Any

from torch import Tensor

from coterie.federation.roster import Reputation
from coterie.training.serialization import pack_state, unpack_state


@dataclass
class FederationState:
    """The state after `round` rounds; a run that resumes from it goes on bit for bit.

    >>> import torch
    >>> state = FederationState(torch.ones(1), reputations={"ann": Reputation(strikes=2)})
    >>> FederationState.from_bytes(state.to_bytes()) == state
    True
    """

    values_N: Tensor
    round: int = 0
    outer_memory: Any = None
    control_P: Tensor | None = None  # of SCAFFOLD: the mean movement of guests in a local step
    # By guest: its last round that counted, and the factor by which that update was clipped.
    counted: dict[str, tuple[int, float]] = field(default_factory=dict)
    # By guest: the sizes of its newest update. Each has one vote on what is usual.
    sizes: dict[str, tuple[float, int, float]] = field(default_factory=dict)
    size_lrs: dict[str, float] = field(default_factory=dict)  # the scheduled rates behind `sizes`
    reputations: dict[str, Reputation] = field(default_factory=dict)  # of those ever refused

    def to_bytes(self) -> bytes:
        """The state as a safetensors file."""
        reputations = {name: astuple(each) for name, each in self.reputations.items()}
        return pack_state({**vars(self), "reputations": reputations})

    @classmethod
    def from_bytes(cls, data: bytes) -> FederationState:
        """Read what `to_bytes` wrote."""
        fields = unpack_state(data)
        reputations = {name: Reputation(*each) for name, each in fields["reputations"].items()}
        return cls(**{**fields, "reputations": reputations})
