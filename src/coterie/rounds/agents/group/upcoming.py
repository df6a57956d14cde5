"""Lists the batches that an agent will probably train on next, so that they are read ahead."""

from __future__ import annotations

from collections.abc import Iterator

from coterie.cluster.transport.control.messages import Block
from coterie.rounds.agents.group.member import GroupMember


def upcoming_batches(member: GroupMember, block: Block) -> Iterator[list[int]]:
    """Yield the agent's batches of this block, and then those of the blocks that have arrived."""
    yield from _batches_of(member, block)
    yield from _batches_after(member, block)


def _batches_after(member: GroupMember, block: Block) -> Iterator[list[int]]:
    """Yield the agent's batches in the later blocks that it has already received."""
    for order in [*member.backlog, *member.get_waiting_orders()]:
        if isinstance(order, Block) and order.first_round > block.first_round:
            yield from _batches_of(member, order)


def _batches_of(member: GroupMember, block: Block) -> Iterator[list[int]]:
    for leases in block.rounds:
        if (lease := leases.get(member.name)) is not None:
            yield from member.sample_order.batches(block.data_epoch, lease)
