"""The collective operations that an exchange requests from its transport.

A `Collective` is a generator of these requests. It neither sends nor waits, so the same code runs
in memory, over a network and in virtual time. All agents must request the same operations in the
same order. The shape suffix N stands for the values of a vector.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar

if TYPE_CHECKING:
    from torch import Tensor


@dataclass(frozen=True)
class AllReduce:
    """Sum the vectors of all agents."""

    vector_N: Tensor
    among: tuple[str, ...] = ()  # agents that take part, in the group's order; empty for all


@dataclass(frozen=True)
class AllGather:
    """Gather every agent's vector in the group's order. All have the same length and dtype."""

    vector_N: Tensor
    among: tuple[str, ...] = ()


@dataclass(frozen=True)
class AllToAll:
    """Send part j to agent j, and receive the parts for this agent in the group's order.

    All parts for one agent have the same length. Their dtype is uint8 or that of the parameters.
    """

    parts: tuple[Tensor, ...]
    among: tuple[str, ...] = ()


@dataclass(frozen=True)
class SendRecv:
    """Send a vector to one agent while receiving one of the same length from another."""

    to: str
    origin: str
    vector_N: Tensor


CollectiveOp = AllReduce | AllGather | AllToAll | SendRecv  # `isinstance` rejects a `type` alias.
T = TypeVar("T")
Collective = Generator[CollectiveOp, Any, T]
