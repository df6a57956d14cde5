"""The asynchronous exchange: a server holds the global parameters, and members do not wait.

Legend of shape suffixes: N values of a vector, K of those that are shared.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar

from coterie.errors import StrategyError, TrainingError
from coterie.former_names import with_former_arguments
from coterie.sync.collective_ops import Collective
from coterie.sync.exchange import (
    Exchange,
    LinkSpeed,
    Payload,
    Reduce,
    RoundContext,
    SyncResult,
    TransportKind,
    sort_by_member,
)
from coterie.sync.transforms import Memory, Transform, apply_transforms, is_count, is_number
from coterie.types import StepContext

if TYPE_CHECKING:
    from torch import Tensor

    from coterie.types import Message

LATE_RESULT_EFFICIENCY = 0.9  # prior, beside the same outer optimizer without a delay


@dataclass(frozen=True, repr=False)
class Push(Exchange):
    """Apply each member's update to the server's parameters on arrival, and return these.

    Xie et al. 2019, Asynchronous Federated Optimization; Ho et al. 2013, Stale Synchronous
    Parallel. An update that started from parameters more than `max_staleness` updates old is
    rejected, and its samples are learned again. The server applies the transforms that follow,
    such as Discount and an outer optimizer.

    >>> Push(max_staleness=16), Push().asynchronous
    (Push(max_staleness=16), True)
    """

    max_staleness: int = field(default=64, kw_only=True)
    transport: ClassVar[TransportKind] = "server"  # type: ignore[misc]
    asynchronous: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if not is_count(self.max_staleness):
            raise StrategyError(
                f"expected a max_staleness of at least one update, found {self}; "
                f"write for example {type(self).__name__}(max_staleness=16)"
            )

    def combine(self, messages: Sequence[Message]) -> list[Tensor]:
        """Each update as it is: updates that arrive together are applied one after the other."""
        sort_by_member(messages)
        return [message.payload for message in messages]

    def synchronize(
        self, own_message: Message, memory: Memory, context: RoundContext
    ) -> Collective[SyncResult]:
        """Raise TrainingError: members synchronise with the server only."""
        yield from ()  # a generator without requests
        raise TrainingError(
            "expected a server to push to, found a peer-to-peer synchronisation; write Reduce()"
        )

    @with_former_arguments
    def price_at(self, payload: Payload, num_members: int, link_speed: LinkSpeed) -> float:
        """Up and down over the member's own link; no other member waits for it."""
        return 2 * (link_speed.latency_s + payload.num_bytes / link_speed.bytes_per_s)


@dataclass(frozen=True, repr=False)
class Merge(Push):
    """A server merges the updates of a fragment, weighted by the samples that each has learned.

    Douillard et al. 2026, Decoupled DiLoCo for Resilient Distributed Pre-training. A turn closes
    once `quorum` members have brought theirs and the grace window is over, or as soon as nobody is
    missing. The window is the part `grace` of the time in which no member needs the result yet.
    An update that comes later is added on arrival.

    >>> Merge(quorum=2), Merge().asynchronous
    (Merge(quorum=2), True)
    """

    quorum: int = field(default=1, kw_only=True)
    grace: float = field(default=0.8, kw_only=True)
    merges_fragments: ClassVar[bool] = True

    def __post_init__(self) -> None:
        super().__post_init__()
        if not is_count(self.quorum):
            raise StrategyError(
                f"expected a quorum of at least one member, found {self}; "
                "write for example Merge(quorum=2)"
            )
        if not (is_number(self.grace) and 0 <= self.grace <= 1):
            raise StrategyError(
                f"expected a grace of 0 to 1, a part of the time that members can spare, found "
                f"{self}; write for example Merge(grace=0.5)"
            )

    def combine(self, messages: Sequence[Message]) -> list[Tensor]:
        """The weighted mean, once for each message."""
        return Reduce().combine(messages)

    def efficiency(self) -> float:
        """Prior of applying each result a round late."""
        return LATE_RESULT_EFFICIENCY

    def closes_at_s(
        self, arrivals: Sequence[tuple[float, float]], num_missing: int
    ) -> float | None:
        """When a turn closes, by the time and the slack of each arrival; None without a quorum.

        `num_missing` members may still come. Without any, there is no reason to wait.

        >>> merge, arrivals = Merge(quorum=2, grace=0.5), [(10.0, 4.0), (11.0, 8.0)]
        >>> merge.closes_at_s(arrivals, 1), merge.closes_at_s(arrivals, 0)
        (12.0, 11.0)
        >>> merge.closes_at_s(arrivals[:1], 2) is None
        True
        """
        if not num_missing:
            return max(at_s for at_s, _ in arrivals)
        if len(arrivals) < self.quorum:
            return None
        return min(at_s + self.grace * slack_s for at_s, slack_s in arrivals)


def partial_step(
    transforms: Sequence[Transform], mean_F: Tensor, memory: tuple[Memory, ...], share: float
) -> tuple[Tensor, tuple[Memory, ...]]:
    """The part `share` of an outer step, and of its change to the memory.

    Members with a third of the samples take a third of a step. Else the outer learning rate and
    momentum would grow with the number of merges into which a turn happens to fall apart.

    >>> import torch
    >>> from coterie.sync.outer_optimizers import Outer
    >>> partial_step([Outer(1.0, 0.5)], torch.tensor([4.0]), (torch.tensor([0.0]),), 0.25)
    (tensor([1.]), (tensor([1.]),))
    """
    step_F, after = apply_transforms(transforms, mean_F, memory, StepContext())
    pairs = zip(memory, after, strict=True)
    return step_F * share, tuple(_between(old, new, share) for old, new in pairs)


def _between(old: Memory, new: Memory, share: float) -> Memory:
    if isinstance(old, tuple) and isinstance(new, tuple):
        return tuple(_between(*pair, share) for pair in zip(old, new, strict=True))
    if old is None or new is None or isinstance(old, tuple) or isinstance(new, tuple):
        return new
    return old.lerp(new, share)
