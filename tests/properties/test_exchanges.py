"""Properties of all exchanges: add new ones to EXCHANGES.

Legend of shape suffixes: N values of the update, M members.
"""

from __future__ import annotations

import dataclasses
import itertools
import math
from collections.abc import Sequence

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.errors import TrainingError
from coterie.sync.aggregation import (
    AggregationRule,
    CentredClip,
    Kin,
    Krum,
    Mean,
    Median,
    MultiKrum,
    TrimmedMean,
)
from coterie.sync.async_server import Merge, Push
from coterie.sync.exchange import Exchange, Payload, Reduce
from coterie.sync.gossip import GRAPHS, Gossip, NeighbourExchange, Pairs
from coterie.sync.recipes import TRANSFORMS
from coterie.types import Message
from coterie.world import Link

RULES: list[AggregationRule] = [
    Mean(),
    Median(),
    TrimmedMean(0),
    TrimmedMean(),
    TrimmedMean(2),
    Krum(0),
    Krum(),
    MultiKrum(),
    MultiKrum(0, keep=2),
    CentredClip(),
    CentredClip(0.5, num_steps=1),
    Kin(),
]
REDUCES = [
    *map(Reduce, RULES),
    Reduce(weighted=False),
    Reduce(Median(), weighted=False),
    Reduce(weighted="score"),
    Reduce(transport="server", quorum=2),
]
NEIGHBOUR_EXCHANGES: list[Exchange] = [*map(Gossip, GRAPHS), Pairs(), Pairs(0.25)]
EXCHANGES: list[Exchange] = [*REDUCES, *NEIGHBOUR_EXCHANGES, Push(), Merge()]
LINEAR = [each for each in EXCHANGES if each.linear]
WEIGHTED = [each for each in REDUCES if each.weighted]  # those that read the weights
NAMES = ("ann", "bob", "cy", "dee", "eva")
ROWS_MN = torch.randn(5, 34, generator=torch.Generator().manual_seed(0))
WEIGHTS = (7.0, 1.0, 3.0, 0.1, 2.0)
MESSAGES = [Message(*m) for m in zip(NAMES, ROWS_MN, WEIGHTS, strict=True)]

every_exchange = pytest.mark.parametrize("exchange", EXCHANGES, ids=repr)
every_weighted = pytest.mark.parametrize("exchange", WEIGHTED, ids=repr)


def results_of(exchange: Exchange, messages: Sequence[Message]) -> dict[str, torch.Tensor]:
    results = exchange.combine(messages)
    return {message.member: row_N for message, row_N in zip(messages, results, strict=True)}


def test_all_exchanges_and_rules_are_tested_here() -> None:
    kinds = [kind for kind in TRANSFORMS.values() if isinstance(kind, type)]
    assert {w for w in kinds if issubclass(w, Exchange)} == set(map(type, EXCHANGES))
    assert {w for w in kinds if issubclass(w, AggregationRule)} == set(map(type, RULES))


@every_exchange
def test_the_order_of_messages_changes_no_bit(exchange: Exchange) -> None:
    expected = results_of(exchange, MESSAGES)
    for arrived in itertools.islice(itertools.permutations(MESSAGES), 0, None, 7):
        found = results_of(exchange, arrived)
        assert all(torch.equal(found[name], expected[name]) for name in NAMES)


@pytest.mark.parametrize("exchange", REDUCES, ids=repr)
def test_names_change_rounding_only(exchange: Exchange) -> None:
    renamed = [
        dataclasses.replace(message, member=name)
        for message, name in zip(MESSAGES, reversed(NAMES), strict=True)
    ]
    found, expected = exchange.combine(renamed), exchange.combine(MESSAGES)
    torch.testing.assert_close(torch.stack(found), torch.stack(expected))


@pytest.mark.parametrize("exchange", [e for e in EXCHANGES if not isinstance(e, Pairs)], ids=repr)
def test_equal_updates_stay_equal(exchange: Exchange) -> None:
    same = [dataclasses.replace(message, payload=ROWS_MN[0]) for message in MESSAGES]
    for row_N in exchange.combine(same):
        torch.testing.assert_close(row_N, ROWS_MN[0])


@pytest.mark.parametrize("exchange", NEIGHBOUR_EXCHANGES, ids=repr)
@pytest.mark.parametrize("num", [1, 2, 3, 4, 5])
@pytest.mark.parametrize("number", [1, 2, 3, 7])
def test_the_mean_over_members_is_preserved(
    exchange: NeighbourExchange, num: int, number: int
) -> None:
    mixed_MN = torch.stack(exchange.synchronize_round(MESSAGES[:num], number))
    payload_N = ROWS_MN[:num].mean(0)
    wanted_N = payload_N[:17] if isinstance(exchange, Pairs) else payload_N
    torch.testing.assert_close(mixed_MN.mean(0), wanted_N, rtol=1e-5, atol=1e-6)


@pytest.mark.parametrize("exchange", [Pairs(), Pairs(1.0)], ids=repr)
def test_pairs_with_equal_parameters_keep_their_update(exchange: Exchange) -> None:
    same = [dataclasses.replace(message, payload=ROWS_MN[0]) for message in MESSAGES]
    for row_N in exchange.combine(same):
        torch.testing.assert_close(row_N, ROWS_MN[0][:17])


@pytest.mark.parametrize("exchange", LINEAR, ids=repr)
@pytest.mark.parametrize("factor", [-2.0, 0.0, 1024.0])
def test_linear_exchanges_are_homogeneous(exchange: Exchange, factor: float) -> None:
    scaled = [dataclasses.replace(m, payload=factor * m.payload) for m in MESSAGES]
    for found_N, row_N in zip(exchange.combine(scaled), exchange.combine(MESSAGES), strict=True):
        assert torch.equal(found_N, factor * row_N)


@pytest.mark.parametrize("exchange", LINEAR, ids=repr)
def test_linear_exchanges_are_additive(exchange: Exchange) -> None:
    other_MN = torch.randn(5, 34, generator=torch.Generator().manual_seed(1))
    others = [
        dataclasses.replace(message, payload=row_N)
        for message, row_N in zip(MESSAGES, other_MN, strict=True)
    ]
    both = [
        dataclasses.replace(message, payload=message.payload + row_N)
        for message, row_N in zip(MESSAGES, other_MN, strict=True)
    ]
    results = zip(
        exchange.combine(both), exchange.combine(MESSAGES), exchange.combine(others), strict=True
    )
    for both_N, one_N, other_N in results:
        torch.testing.assert_close(both_N, one_N + other_N, rtol=1e-5, atol=1e-5)


@every_exchange
@pytest.mark.parametrize("num", [1, 2, 4, 5])
def test_every_member_gets_a_row(exchange: Exchange, num: int) -> None:
    if num < exchange.required_members():
        return
    rows = exchange.combine(MESSAGES[:num])
    assert len(rows) == num
    assert len({row_N.shape for row_N in rows}) == 1


@every_exchange
def test_exchanges_with_consensus_give_one_result(exchange: Exchange) -> None:
    first_N, *others = exchange.combine(MESSAGES)
    if type(exchange) is Push:
        return  # each synchronises with the server alone
    if exchange == Gossip("complete"):
        return  # equal except for rounding: each sum starts with the own row
    assert all(torch.equal(first_N, other_N) for other_N in others) == exchange.has_consensus


@every_exchange
def test_messages_are_not_modified(exchange: Exchange) -> None:
    before_MN = ROWS_MN.clone()
    exchange.combine(MESSAGES)
    assert torch.equal(ROWS_MN, before_MN)


@every_exchange
def test_doubled_weights_change_nothing(exchange: Exchange) -> None:
    doubled = [dataclasses.replace(message, weight=2 * message.weight) for message in MESSAGES]
    for found_N, row_N in zip(exchange.combine(doubled), exchange.combine(MESSAGES), strict=True):
        assert torch.equal(found_N, row_N)


@pytest.mark.parametrize("exchange", REDUCES, ids=repr)
@pytest.mark.parametrize("value", [1e30, math.nan, math.inf])
def test_rows_of_weight_zero_change_nothing(exchange: Exchange, value: float) -> None:
    idle = Message("abe", torch.full((34,), value), 0.0)
    assert torch.equal(exchange.combine([*MESSAGES, idle])[0], exchange.combine(MESSAGES)[0])


@every_weighted
@pytest.mark.parametrize("weight", [math.nan, -1.0, math.inf])
def test_invalid_weights_are_rejected(exchange: Exchange, weight: float) -> None:
    broken = dataclasses.replace(MESSAGES[0], weight=weight)
    with pytest.raises(TrainingError, match="finite and at least 0"):
        exchange.combine([broken, *MESSAGES[1:]])


@every_weighted
def test_a_round_without_samples_is_rejected(exchange: Exchange) -> None:
    with pytest.raises(TrainingError, match="no rows to aggregate"):
        exchange.combine([dataclasses.replace(message, weight=0.0) for message in MESSAGES])


@every_exchange
def test_two_messages_of_one_member_are_rejected(exchange: Exchange) -> None:
    with pytest.raises(TrainingError, match="Several messages came from ann"):
        exchange.combine([*MESSAGES, MESSAGES[0]])


@pytest.mark.parametrize("exchange", [e for e in REDUCES if e.required_members() > 3], ids=repr)
def test_a_round_of_too_few_members_is_rejected(exchange: Exchange) -> None:
    with pytest.raises(TrainingError, match=f"At least {exchange.required_members()} rows"):
        exchange.combine(MESSAGES[: exchange.required_members() - 1])


ROBUST = [Median(), TrimmedMean(1), TrimmedMean(2), Krum(1), MultiKrum(1), CentredClip()]


@pytest.mark.parametrize("rule", ROBUST, ids=repr)
@pytest.mark.parametrize("faulty", range(5))
@pytest.mark.parametrize("value", [1e6, -1e30])
def test_one_arbitrary_row_of_five_does_not_move_a_robust_rule_outside_the_others(
    rule: AggregationRule, faulty: int, value: float
) -> None:
    messages = [
        dataclasses.replace(m, payload=torch.full((34,), value) if i == faulty else m.payload)
        for i, m in enumerate(MESSAGES)
    ]
    other_MN = torch.stack([row_N for i, row_N in enumerate(ROWS_MN) if i != faulty])
    found_N = Reduce(rule, weighted=False).combine(messages)[0]
    slack = 6 * float(other_MN.norm(dim=1).max()) if isinstance(rule, CentredClip) else 0.0
    assert (found_N <= other_MN.amax(0) + slack + 1e-6).all()
    assert (found_N >= other_MN.amin(0) - slack - 1e-6).all()


@pytest.mark.parametrize("rule", [Mean(), Kin()], ids=repr)
def test_one_arbitrary_row_of_five_can_move_other_rules_anywhere(rule: AggregationRule) -> None:
    faulty = dataclasses.replace(MESSAGES[0], payload=1e6 * ROWS_MN[1])
    found_N = Reduce(rule, weighted=False).combine([faulty, *MESSAGES[1:]])[0]
    assert found_N.abs().max() > 1e3


sizes = st.integers(1, 10**10)
bandwidths = st.floats(1.0, 1e12)
latencies = st.floats(0.0, 10.0)
members = st.integers(1, 64)


def ring(num_members: int, latency_s: float, bytes_per_s: float) -> list[Link]:
    ends = zip(range(num_members), range(1, num_members), strict=False)
    return [Link(str(a), str(b), latency_s, bytes_per_s) for a, b in ends]


@given(sizes, sizes, st.booleans(), members, latencies, bandwidths)
@settings(deadline=None)
def test_price_grows_with_bytes(
    less: int,
    more: int,
    summable: bool,
    num_members: int,
    latency_s: float,
    bytes_per_s: float,
) -> None:
    less, more = sorted((less, more))
    links = ring(num_members, latency_s, bytes_per_s)
    for exchange in EXCHANGES:
        low = exchange.price(Payload(less, summable), num_members, links)
        high = exchange.price(Payload(more, summable), num_members, links)
        assert 0 <= low <= high, exchange


@given(sizes, st.booleans(), members, latencies, bandwidths, bandwidths)
@settings(deadline=None)
def test_price_falls_with_bandwidth(
    num_bytes: int,
    summable: bool,
    num_members: int,
    latency_s: float,
    slow: float,
    fast: float,
) -> None:
    slow, fast = sorted((slow, fast))
    payload = Payload(num_bytes, summable)
    slow_links, fast_links = (ring(num_members, latency_s, rate) for rate in (slow, fast))
    for exchange in EXCHANGES:
        slow_s = exchange.price(payload, num_members, slow_links)
        fast_s = exchange.price(payload, num_members, fast_links)
        assert fast_s <= slow_s, exchange
        assert num_members == 1 or slow_s > 0, exchange
