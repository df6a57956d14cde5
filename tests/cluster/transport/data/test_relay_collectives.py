"""Collective operations over messages, which are transferred in memory here.

Legend: N values of a vector, M members.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import torch

from coterie.cluster.transport.control.channel import Inbox
from coterie.cluster.transport.control.messages import Membership
from coterie.cluster.transport.data.relay import RelayCollectives
from coterie.errors import Aborted, TrainingError

NAMES = ("ann", "bob", "cid")
DEADLINE_S = 30.0  # bounds a test that hangs; none waits for it otherwise
ROWS_MN = torch.randn(3, 7, generator=torch.Generator().manual_seed(0))
NEWS = Membership(version=9, members=("ann",), at_once=True)


class InstantTransport(RelayCollectives):
    """A transport that delivers messages at once."""

    def __init__(self, me: str, others: dict[str, InstantTransport]) -> None:
        self.inbox = Inbox()
        super().__init__(me, self.inbox)
        self._others = others
        self.sent: list[tuple[str, str, int]] = []

    def send_message(self, to: str, channel: str, data: Any) -> None:
        self.sent.append((to, channel, len(data)))
        other = self._others[to]
        with other._lock:
            other._incoming.deliver(self.me, channel, bytes(data))
        other.inbox.notify()


Each = Callable[[Callable[[InstantTransport, int], Any]], list[Any]]


@pytest.fixture
def transports() -> Iterator[dict[str, InstantTransport]]:
    made: dict[str, InstantTransport] = {}
    made.update({name: InstantTransport(name, made) for name in NAMES})
    yield made
    for transport in made.values():
        for end in (transport._wakeup_reader, transport._wakeup_writer):
            end.close()


@pytest.fixture
def each(transports: dict[str, InstantTransport]) -> Iterator[Each]:
    """Calls a function with each member and its rank, all at once; returns the results."""
    with ThreadPoolExecutor(len(NAMES)) as crew:

        def act_on_all(act: Callable[[InstantTransport, int], Any]) -> list[Any]:
            begun = [
                crew.submit(act, transport, rank)
                for rank, transport in enumerate(transports.values())
            ]
            return [future.result(DEADLINE_S) for future in begun]

        act_on_all(lambda transport, _: transport.form(1, NAMES, DEADLINE_S))
        yield act_on_all


def test_all_reduce_sums_in_the_groups_order(each: Each) -> None:
    wanted_N = ROWS_MN[0] + ROWS_MN[1] + ROWS_MN[2]
    for total_N in each(lambda transport, rank: transport.all_reduce(ROWS_MN[rank].clone())):
        assert torch.equal(total_N, wanted_N)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.int64, torch.uint8])
def test_all_gather_keeps_the_groups_order(each: Each, dtype: torch.dtype) -> None:
    rows = [(100 * row_N.abs()).to(dtype) for row_N in ROWS_MN]
    for received in each(lambda transport, rank: transport.all_gather(rows[rank])):
        assert [(r.dtype, r.tolist()) for r in received] == [(dtype, r.tolist()) for r in rows]


def test_some_members_can_synchronise_among_themselves(each: Each) -> None:
    some = ("ann", "cid")

    def act(transport: InstantTransport, rank: int) -> Any:
        return transport.all_reduce(ROWS_MN[rank], some) if transport.me in some else None

    ann, bob, cid = each(act)
    assert bob is None
    assert torch.equal(ann, ROWS_MN[0] + ROWS_MN[2])
    assert torch.equal(ann, cid)


def test_all_to_all_sends_part_j_to_member_j(each: Each) -> None:
    """Parts for one member have equal lengths; those for others may be longer."""
    parts = [[torch.full((to + 1,), 10.0 * rank + to) for to in range(3)] for rank in range(3)]
    for to, received in enumerate(each(lambda transport, rank: transport.all_to_all(parts[rank]))):
        assert [part.tolist() for part in received] == [
            [10.0 * r + to] * (to + 1) for r in range(3)
        ]


def test_members_can_exchange_vectors_in_a_ring(each: Each) -> None:
    def act(transport: InstantTransport, rank: int) -> Any:
        return transport.send_receive(NAMES[(rank + 1) % 3], NAMES[rank - 1], ROWS_MN[rank])

    for rank, received_N in enumerate(each(act)):
        assert torch.equal(received_N, ROWS_MN[rank - 1])


def test_a_member_may_run_ahead(transports: dict[str, InstantTransport], each: Each) -> None:
    """Messages are numbered, and wait for the operation to which they belong."""
    ann, bob = transports["ann"], transports["bob"]
    for value in range(5):
        ann.send("bob", torch.tensor([float(value)]))
    taken = [bob.receive("ann", torch.zeros(1)).item() for _ in range(5)]
    assert taken == [0.0, 1.0, 2.0, 3.0, 4.0]


def test_only_the_bytes_of_the_vector_are_sent(
    transports: dict[str, InstantTransport], each: Each
) -> None:
    transports["ann"].sent.clear()
    each(lambda transport, rank: transport.all_gather(ROWS_MN[rank]))
    carried = [(to, num_bytes) for to, _, num_bytes in transports["ann"].sent]
    assert carried == [(name, ROWS_MN[0].nbytes) for name in NAMES]


def test_a_vector_of_another_length_is_refused(
    transports: dict[str, InstantTransport], each: Each
) -> None:
    transports["ann"].send("bob", torch.ones(3))
    with pytest.raises(TrainingError, match="ann sent 12 bytes instead of 8"):
        transports["bob"].receive("ann", torch.zeros(2))


def test_messages_of_an_earlier_group_are_ignored(
    transports: dict[str, InstantTransport], each: Each
) -> None:
    transports["ann"].send("bob", torch.tensor([7.0]))  # not received in group 1
    each(lambda transport, _: transport.form(2, NAMES, DEADLINE_S))
    transports["ann"].send("bob", torch.tensor([8.0]))
    assert transports["bob"].receive("ann", torch.zeros(1)).item() == 8.0


def test_a_group_with_different_members_is_aborted(transports: dict[str, InstantTransport]) -> None:
    member_lists = {"ann": ("ann", "bob"), "bob": ("bob", "ann")}
    with ThreadPoolExecutor(2) as crew:
        begun = [
            crew.submit(transports[n].form, 1, names, DEADLINE_S)
            for n, names in member_lists.items()
        ]
        for future in begun:
            with pytest.raises(Aborted, match="has other agents in group 1"):
                future.result(DEADLINE_S)


def test_collective_operations_need_a_group(transports: dict[str, InstantTransport]) -> None:
    with pytest.raises(Aborted, match="no group"):
        transports["ann"].all_reduce(torch.ones(1))


def test_an_urgent_message_aborts_the_wait(
    transports: dict[str, InstantTransport], each: Each
) -> None:
    transports["ann"].inbox.put(NEWS)
    with pytest.raises(Aborted, match="the membership has changed"):
        transports["ann"].all_gather(torch.ones(1))
