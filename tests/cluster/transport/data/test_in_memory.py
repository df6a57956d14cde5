"""Collective operations in memory, which are the reference for all transports.

Legend: N values of a vector, M members.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import Any

import pytest
import torch
from torch import Tensor

from coterie.cluster.transport.data.in_memory import MemoryTransport, PendingCollective
from coterie.sync.codecs import Int8, TopK
from coterie.sync.collective_ops import AllGather, AllReduce, AllToAll
from coterie.sync.exchange import Reduce
from coterie.sync.strategy import Strategy, chain
from coterie.types import Layout, Message, StepContext

NAMES = ("ann", "bob", "cy")
ROWS_MN = torch.randn(3, 50, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
ROWS = dict(zip(NAMES, ROWS_MN, strict=True))
WEIGHTS = {"ann": 5.0, "bob": 1.0, "cy": 10.0}
ORDERS = list(itertools.permutations(NAMES))

every_rule = pytest.mark.parametrize("rule", [Reduce(), Reduce(weighted=False)], ids=repr)


def transport_of(*members: str, group_version: int = 1) -> MemoryTransport:
    transport = MemoryTransport()
    transport.add_group(group_version, members)
    return transport


def run(op: str, order: Sequence[str] = NAMES, rows: dict[str, Tensor] = ROWS) -> dict[str, Any]:
    """The results of an operation that members call in a given order."""
    transport = transport_of(*NAMES)
    *early, last = order
    for name in early:
        assert transport.submit(name, PendingCollective(1, op, rows[name])) is None, (
            "not all are there yet"
        )
    results = transport.submit(last, PendingCollective(1, op, rows[last]))
    assert results is not None
    return results


def tensors(result: Any) -> list[Tensor]:
    return result if isinstance(result, list) else [result]


def same(left: dict[str, Any], right: dict[str, Any]) -> bool:
    pairs = [
        pair
        for name in left
        for pair in zip(tensors(left[name]), tensors(right[name]), strict=True)
    ]
    return left.keys() == right.keys() and all(torch.equal(a, b) for a, b in pairs)


def messages() -> Iterator[Message]:
    return (Message(name, ROWS[name], WEIGHTS[name]) for name in NAMES)


def test_all_reduce_gives_each_member_the_sum() -> None:
    for total_N in run("total").values():
        torch.testing.assert_close(total_N, ROWS_MN.sum(0), rtol=0, atol=1e-14)


def test_all_gather_gives_each_member_all_rows_in_order() -> None:
    results = run("gather")
    assert tuple(results) == NAMES
    assert same(results, {name: list(ROWS_MN) for name in NAMES})


@pytest.mark.parametrize("op", ["total", "gather"])
def test_results_do_not_depend_on_the_order_of_calls(op: str) -> None:
    float32 = {name: row_N.float() for name, row_N in ROWS.items()}
    assert all(same(run(op, order, float32), run(op, rows=float32)) for order in ORDERS)


def call_of(operation: Any) -> PendingCollective:
    """A collective operation as a member's call."""
    match operation:
        case AllReduce(vector_N, among):
            return PendingCollective(1, "total", vector_N, among)
        case AllGather(vector_N, among):
            return PendingCollective(1, "gather", vector_N, among)
        case AllToAll(parts, among):
            return PendingCollective(1, "shuffle", among=among, parts=parts)
    raise AssertionError(operation)


def run_strategy(strategy: Strategy) -> dict[str, Tensor]:
    """Each member's result of a round of a strategy."""
    layout, ctx, protocols = Layout(("w",), ((50,),)), StepContext(round=1), {}
    memory = strategy.init(layout, ROWS_MN[0])
    for name, row_N in ROWS.items():
        payload, _ = strategy.encode(row_N, row_N, memory, layout, ctx)
        context = strategy.round_context(name, NAMES, WEIGHTS, row_N, layout, ctx)
        protocols[name] = strategy.synchronize(
            Message(name, payload, WEIGHTS[name]), memory, context, layout
        )
    transport, operations, outcome = (
        transport_of(*NAMES),
        {name: next(protocol) for name, protocol in protocols.items()},
        {},
    )
    while operations:
        results = [
            transport.submit(name, call_of(operation)) for name, operation in operations.items()
        ][-1]
        assert results is not None
        for name in tuple(operations):
            try:
                operations[name] = protocols[name].send(results[name])
            except StopIteration as end:
                outcome[name] = end.value[0].vector_K
                del operations[name]
    return outcome


@every_rule
@pytest.mark.parametrize("packs", [(), (Int8(block=16),), (TopK(0.5),)], ids=repr)
def test_a_collective_protocol_equals_its_aggregation_rule(
    rule: Reduce, packs: tuple[Any, ...]
) -> None:
    """Exactly where nothing is compressed twice."""
    strategy, layout, ctx = chain(*packs, rule), Layout(("w",), ((50,),)), StepContext(round=1)
    memory = strategy.init(layout, ROWS_MN[0])
    packets = {n: strategy.encode(r, r, memory, layout, ctx)[0] for n, r in ROWS.items()}
    rows = {name: strategy.decode(packets[name], ROWS[name], ctx) for name in NAMES}
    expected_N, *_ = rule.combine([Message(n, rows[n], WEIGHTS[n]) for n in NAMES])
    found = run_strategy(strategy)
    assert same(found, dict.fromkeys(NAMES, found["ann"]))
    loss = 2 * ROWS_MN.abs().max().item() / 127 if packs else 1e-14
    torch.testing.assert_close(found["ann"], expected_N, rtol=0, atol=loss)


def test_all_to_all_sends_part_j_to_member_j() -> None:
    transport = transport_of(*NAMES)
    parts = {n: tuple(torch.tensor([10 * i + j]) for j in range(3)) for i, n in enumerate(NAMES)}
    for name in NAMES:
        results = transport.submit(name, PendingCollective(1, "shuffle", parts=parts[name]))
    assert results is not None
    assert [part.item() for part in results["bob"]] == [1, 11, 21]


def test_all_members_send_and_receive_at_once() -> None:
    transport, next_one = (
        transport_of(*NAMES),
        dict(zip(NAMES, (*NAMES[1:], NAMES[0]), strict=True)),
    )
    before = {after: name for name, after in next_one.items()}
    for name in NAMES:
        results = transport.submit(
            name, PendingCollective(1, "swap", ROWS[name], to=next_one[name], origin=before[name])
        )
    assert results is not None
    assert all(torch.equal(results[name], ROWS[before[name]]) for name in NAMES)


def test_some_members_can_synchronise_without_the_others() -> None:
    transport, some = transport_of(*NAMES), ("ann", "cy")
    assert transport.submit("bob", PendingCollective(1, "total", torch.ones(1))) is None
    assert transport.submit("cy", PendingCollective(1, "total", torch.ones(1), among=some)) is None
    results = transport.submit("ann", PendingCollective(1, "total", torch.ones(1), among=some))
    assert results is not None
    assert {name: total.item() for name, total in results.items()} == {"ann": 2.0, "cy": 2.0}


@pytest.mark.parametrize("op", ["total", "gather", "pass:ann:bob"])
def test_results_share_no_memory(op: str) -> None:
    transport = transport_of("ann", "bob")
    mine = {name: torch.ones(3) for name in ("ann", "bob")}
    transport.submit("ann", PendingCollective(1, op, mine["ann"]))
    results = transport.submit("bob", PendingCollective(1, op, mine["bob"]))
    assert results is not None
    expected = [vector_N.clone() for vector_N in tensors(results["bob"])]
    for vector_N in tensors(results["ann"]):
        vector_N.zero_()
    assert all(map(torch.equal, tensors(results["bob"]), expected))
    assert all(torch.equal(vector_N, torch.ones(3)) for vector_N in mine.values())


@pytest.mark.parametrize("first", ["ann", "bob"])
def test_a_vector_is_sent_to_one_member_only(first: str) -> None:
    transport, op = transport_of(*NAMES), "pass:ann:bob"
    vectors = {"ann": torch.arange(3.0), "bob": torch.zeros(3)}
    (second,) = vectors.keys() - {first}
    assert transport.submit(first, PendingCollective(1, op, vectors[first])) is None
    results = transport.submit(second, PendingCollective(1, op, vectors[second]))
    assert results is not None
    assert results.keys() == {"ann", "bob"}
    assert torch.equal(results["bob"], vectors["ann"])


def test_opposite_directions_are_separate_operations() -> None:
    transport = transport_of("ann", "bob")
    assert transport.submit("ann", PendingCollective(1, "pass:ann:bob", torch.ones(1))) is None
    assert transport.submit("bob", PendingCollective(1, "pass:bob:ann", torch.ones(1))) is None


def test_a_group_is_formed_when_all_members_have_called() -> None:
    transport = transport_of("ann", "bob")
    assert transport.submit("bob", PendingCollective(1, "form")) is None
    assert transport.submit("ann", PendingCollective(1, "form")) == {"ann": None, "bob": None}


def test_a_single_member_gets_its_result_at_once() -> None:
    results = transport_of("ann").submit("ann", PendingCollective(1, "total", torch.ones(2)))
    assert results is not None
    assert torch.equal(results["ann"], torch.ones(2))


def test_group_versions_are_separate() -> None:
    transport = transport_of("ann", "bob")
    transport.add_group(2, ("ann", "bob"))
    assert transport.submit("ann", PendingCollective(1, "total", torch.ones(1))) is None
    assert transport.submit("bob", PendingCollective(2, "total", torch.ones(1))) is None
    assert transport.submit("bob", PendingCollective(1, "total", torch.ones(1))) is not None


def test_a_withdrawn_call_does_not_count() -> None:
    transport = transport_of("ann", "bob")
    transport.submit("ann", PendingCollective(1, "total", torch.tensor([100.0])))
    transport.withdraw("ann")
    assert transport.submit("bob", PendingCollective(1, "total", torch.tensor([1.0]))) is None
    results = transport.submit("ann", PendingCollective(1, "total", torch.tensor([2.0])))
    assert results is not None
    assert results["bob"].tolist() == [3.0]


def test_withdrawing_affects_only_the_own_call() -> None:
    transport = transport_of("ann", "bob")
    transport.submit("ann", PendingCollective(1, "total", torch.tensor([1.0])))
    transport.withdraw("bob")
    assert transport.submit("bob", PendingCollective(1, "total", torch.tensor([2.0]))) is not None


def test_consecutive_operations_are_separate() -> None:
    transport = transport_of(*NAMES)
    for number, order in enumerate(ORDERS):
        results = [
            transport.submit(name, PendingCollective(1, "total", torch.tensor(10 * number)))
            for name in order
        ]
        assert results == [None, None, dict.fromkeys(NAMES, 30 * number)]
