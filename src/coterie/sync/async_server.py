"""The asynchronous exchange: a server holds the global parameters, and members do not wait.

Legend of shape suffixes: N values of a vector, K of those that are shared.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar

from coterie.errors import StrategyError, TrainingError
from coterie.sync.collective_ops import Collective
from coterie.sync.exchange import Exchange, LinkSpeed, TransportKind, sort_by_member
from coterie.sync.former_names import accepts_former
from coterie.sync.round_context import Payload, RoundContext, SyncResult
from coterie.sync.transforms import Memory, is_count

if TYPE_CHECKING:
    from torch import Tensor

    from coterie.types import Message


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

    def meet(self, messages: Sequence[Message]) -> list[Tensor]:
        """Each update as it is: updates that arrive together are applied one after the other."""
        sort_by_member(messages)
        return [message.payload for message in messages]

    @accepts_former(mine="own_message", room="context")
    def talk(
        self, own_message: Message, memory: Memory, context: RoundContext
    ) -> Collective[SyncResult]:
        """Raise TrainingError: members synchronise with the server only."""
        yield from ()  # a generator without requests
        raise TrainingError(
            "expected a server to push to, found a peer-to-peer synchronisation; write Reduce()"
        )

    @accepts_former(pace="link_speed")
    def price_at(self, payload: Payload, num_members: int, link_speed: LinkSpeed) -> float:
        """Up and down over the member's own link; no other member waits for it."""
        return 2 * (link_speed.latency_s + payload.num_bytes / link_speed.bytes_per_s)
