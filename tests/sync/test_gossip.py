"""Exchanges without consensus."""

from __future__ import annotations

import pytest
import torch

from coterie.errors import StrategyError
from coterie.sync.collective_ops import SendRecv
from coterie.sync.exchange import Payload, RoundContext
from coterie.sync.gossip import GRAPHS, Gossip, NeighbourExchange, Pairs
from coterie.types import Layout, Message, StepContext
from coterie.world import Link

EXCHANGES: list[NeighbourExchange] = [*map(Gossip, GRAPHS), Pairs()]


def test_peers_are_the_neighbours_in_the_graph() -> None:
    assert Gossip("ring").peer_offsets(5, 1) == (1, 4)
    assert Gossip("ring").peer_offsets(2, 1) == (1,)
    assert Gossip("complete").peer_offsets(4, 3) == (1, 2, 3)
    assert [Gossip("exponential").peer_offsets(6, number) for number in (1, 2, 3, 4)] == [
        (1,),
        (2,),
        (4,),
        (1,),
    ]
    assert Pairs().peer_offsets(7, 3) == (1,)


@pytest.mark.parametrize("exchange", EXCHANGES, ids=repr)
@pytest.mark.parametrize("num", [1, 2, 3, 4, 5, 8, 9])
def test_peers_are_distinct_others(exchange: NeighbourExchange, num: int) -> None:
    for number in range(1, 9):
        shifts = exchange.peer_offsets(num, number)
        assert len({shift % num for shift in shifts}) == len(shifts)
        assert all(shift % num for shift in shifts)
        assert bool(shifts) == (num > 1)


@pytest.mark.parametrize("exchange", EXCHANGES, ids=repr)
def test_the_order_does_not_depend_on_the_input_order(exchange: NeighbourExchange) -> None:
    names = ["m3", "m0", "m2", "m1"]
    for number in (1, 2, 7):
        assert sorted(exchange.member_order(names, number)) == sorted(names)
        assert exchange.member_order(names, number) == exchange.member_order(names[::-1], number)


def test_pairs_change_between_rounds() -> None:
    names = [f"m{i}" for i in range(6)]
    assert len({tuple(Pairs().member_order(names, number)) for number in range(1, 20)}) > 10


def test_landing_leads_to_the_mixture() -> None:
    global_params, update = torch.tensor([5.0]), torch.tensor([2.0])
    payload = Gossip().to_payload(update, global_params)
    assert payload.tolist() == [3.0]
    assert Gossip().to_update(payload, global_params).tolist() == [2.0]


def test_pairs_apply_their_mean_update_and_approach_their_mean_parameters() -> None:
    mine, other = (
        Pairs().to_payload(torch.tensor([update]), torch.tensor([global_params]))
        for update, global_params in ((1.0, 10.0), (3.0, 4.0))
    )
    assert Pairs(0.5).mix(mine, [other]).tolist() == [2.0 + 0.5 * (10.0 - 7.0)]
    assert Pairs(1.0).mix(mine, [other]).tolist() == [2.0 + 1.0 * (10.0 - 7.0)]


def test_payloads_of_pairs_have_twice_the_size() -> None:
    layout = Layout(("a", "b"), ((2,), (3,)))
    shown = Pairs().payload_layout(layout)
    assert (shown.size, len(set(shown.names))) == (10, 4)


def test_peers_without_a_contribution_are_ignored() -> None:
    context = RoundContext(
        "a", ("a", "b"), {"a": 1.0, "b": 1.0}, torch.zeros(1), None, StepContext(round=1)
    )
    collective = Gossip("ring").synchronize(Message("a", torch.tensor([4.0]), 1.0), None, context)
    request = next(collective)
    assert isinstance(request, SendRecv)
    assert (request.to, request.origin, request.vector_N.tolist()) == ("b", "b", [4.0, 1.0])
    with pytest.raises(StopIteration) as end:
        collective.send(torch.tensor([torch.nan, 0.0]))
    assert end.value.value.vector_K.tolist() == [4.0]
    assert end.value.value.weights == {"a": 1.0, "b": 0.0}


@pytest.mark.parametrize(
    ("exchange", "num_peers"),
    [(Gossip("exponential"), 1), (Gossip("ring"), 2), (Gossip("complete"), 3), (Pairs(), 1)],
    ids=repr,
)
def test_cost_grows_with_the_number_of_peers(exchange: NeighbourExchange, num_peers: int) -> None:
    links = [Link("a", b, 0.5, 100.0) for b in "bcd"]
    assert exchange.price(Payload(50, summable=False), 4, links) == pytest.approx(num_peers * 1.0)
    assert exchange.price(Payload(50, summable=False), 1, []) == 0.0


@pytest.mark.parametrize("pull", [0.0, -0.5, 1.5, True, "1"])
def test_invalid_pull_is_rejected(pull: object) -> None:
    with pytest.raises(StrategyError, match="must be above 0 and at most 1"):
        Pairs(pull)  # type: ignore[arg-type]
