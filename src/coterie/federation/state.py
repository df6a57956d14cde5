"""The state that a federation carries from one round to the next.

Shape suffixes: N shared values, P the parameters among them.
"""

from __future__ import annotations

from dataclasses import astuple, dataclass, field
from typing import Any

from torch import Tensor

from coterie.federation.roster import Reputation
from coterie.training.serialization import pack_state, unpack_state


@dataclass
class FederationState:
    """The state after `round` rounds, from which a run resumes bit for bit.

    >>> import torch
    >>> state = FederationState(torch.ones(1), reputations={"ann": Reputation(strikes=2)})
    >>> FederationState.from_bytes(state.to_bytes()) == state
    True
    """

    values_N: Tensor
    round: int = 0
    outer_memory: Any = None
    control_P: Tensor | None = None  # SCAFFOLD's mean change in one local step
    # By guest: its last round that counted, and the factor by which that update was clipped.
    counted: dict[str, tuple[int, float]] = field(default_factory=dict)
    # By guest: the sizes of its newest update. The caps are medians of these.
    sizes: dict[str, tuple[float, int, float]] = field(default_factory=dict)
    size_lrs: dict[str, float] = field(default_factory=dict)  # the scheduled rates behind `sizes`
    reputations: dict[str, Reputation] = field(default_factory=dict)  # only of refused guests

    def to_bytes(self) -> bytes:
        """Serialise the state in the safetensors format."""
        reputations = {name: astuple(each) for name, each in self.reputations.items()}
        return pack_state({**vars(self), "reputations": reputations})

    @classmethod
    def from_bytes(cls, data: bytes) -> FederationState:
        """Read what `to_bytes` wrote."""
        fields = unpack_state(data)
        reputations = {name: Reputation(*each) for name, each in fields["reputations"].items()}
        return cls(**{**fields, "reputations": reputations})
