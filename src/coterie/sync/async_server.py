"""Asynchronous exchanges, in which a server holds the global parameters and agents do not wait.

With `Merge`, a turn is the synchronisation of one fragment. Turns count from 1 and visit the
fragments in order. The shape suffix F stands for the values of a fragment.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar

from coterie.errors import StrategyError, TrainingError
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

LATE_RESULT_EFFICIENCY = 0.9  # an estimate, relative to applying results without a delay


@dataclass(frozen=True, repr=False)
class Push(Exchange):
    """Send each update to a server, which applies it on arrival and returns its parameters.

    This is asynchronous SGD with bounded staleness (Ho et al. 2013; Xie et al. 2019). The server
    applies the transforms that follow, such as `Discount` and the outer optimizer.

    Args:
        max_staleness: An update is rejected if the server has applied more than this many others
            since the agent read the parameters. Its samples are then trained on again.

    Raises:
        StrategyError: If `max_staleness` is not a positive integer.

    >>> Push(max_staleness=16), Push().asynchronous
    (Push(max_staleness=16), True)
    """

    max_staleness: int = field(default=64, kw_only=True)
    transport: ClassVar[TransportKind] = "server"  # type: ignore[misc]
    asynchronous: ClassVar[bool] = True

    def __post_init__(self) -> None:
        if not is_count(self.max_staleness):
            raise StrategyError(
                f"In {self}, `max_staleness` must be a positive integer, as in "
                f"{type(self).__name__}(max_staleness=16)."
            )

    def combine(self, messages: Sequence[Message]) -> list[Tensor]:
        """Return each update unchanged, because the server applies them one after the other."""
        sort_by_member(messages)
        return [message.payload for message in messages]

    def synchronize(
        self, own_message: Message, memory: Memory, context: RoundContext
    ) -> Collective[SyncResult]:
        """Raise TrainingError, because agents exchange only with the server."""
        yield from ()  # a generator without requests
        raise TrainingError(
            "This exchange needs a parameter server. Use Reduce() to synchronise peer to peer."
        )

    def price_at(self, payload: Payload, num_members: int, link_speed: LinkSpeed) -> float:
        """Predict the time of an upload and a download over the agent's own link."""
        return 2 * (link_speed.latency_s + payload.num_bytes / link_speed.bytes_per_s)


@dataclass(frozen=True, repr=False)
class Merge(Push):
    """Merge fragments on a server while the agents keep training, as in Decoupled DiLoCo.

    A turn closes when a quorum has sent its updates and the grace window has passed, or as soon as
    all agents have sent theirs. A later update is added when it arrives. Updates are weighted by
    their samples (Douillard et al. 2026).

    Args:
        max_staleness: The largest number of merges that an update may lag behind.
        quorum: The number of updates that a turn waits for.
        grace: The length of the grace window, as a fraction of the time until an agent needs the
            result.

    Raises:
        StrategyError: If an argument is out of range.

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
                f"The quorum in {self} must be a positive integer, as in Merge(quorum=2)."
            )
        if not (is_number(self.grace) and 0 <= self.grace <= 1):
            raise StrategyError(
                f"The grace in {self} must be a fraction between 0 and 1, as in Merge(grace=0.5)."
            )

    def combine(self, messages: Sequence[Message]) -> list[Tensor]:
        return Reduce().combine(messages)

    def efficiency(self) -> float:
        return LATE_RESULT_EFFICIENCY

    def closes_at_s(
        self, arrivals: Sequence[tuple[float, float]], num_missing: int
    ) -> float | None:
        """Return the time at which a turn closes, or None if it has no quorum yet.

        Args:
            arrivals: For each update, its arrival time and the seconds that its agent can wait.
            num_missing: The number of agents whose updates may still arrive.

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
    """Take the fraction `share` of an outer step, and change the memory by the same fraction.

    Agents with a third of the samples take a third of a step. Else the outer learning rate and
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
