"""Reduce, and the cost of exchanges."""

from __future__ import annotations

import pytest
import torch

from coterie.errors import JobError, StrategyError, TrainingError
from coterie.sync.aggregation import Krum, Mean, Median
from coterie.sync.exchange import LinkSpeed, Payload, Reduce
from coterie.types import Message
from coterie.world import Link

DENSE, PACKED = Payload(900, summable=True), Payload(900, summable=False)
TRIANGLE = (Link("a", "b", 0.1, 300.0), Link("b", "c", 0.2, 100.0), Link("a", "c", 0.1, 200.0))


def messages(*weights: float) -> list[Message]:
    return [Message(f"m{i}", torch.full((2,), float(i)), w) for i, w in enumerate(weights)]


def test_reduce_weights_by_samples() -> None:
    assert Reduce().combine(messages(1, 3))[0].tolist() == [0.75, 0.75]


def test_reduce_can_weight_members_equally() -> None:
    assert Reduce(weighted=False).combine(messages(1, 3))[0].tolist() == [0.5, 0.5]


def test_reduce_rejects_two_messages_of_one_member() -> None:
    twice = [Message("a", torch.ones(1), 1), Message("a", torch.zeros(1), 1)]
    with pytest.raises(TrainingError, match="Several messages came from a"):
        Reduce().combine(twice)


def test_reduce_rejects_an_empty_round() -> None:
    with pytest.raises(TrainingError, match="no rows to aggregate"):
        Reduce().combine([])


@pytest.mark.parametrize("rule", [1, False, Median, "Median()"])
def test_reduce_rejects_what_is_no_aggregation_rule(rule: object) -> None:
    with pytest.raises(StrategyError, match="is not an aggregation rule"):
        Reduce(rule)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"weighted": 1}, "`weighted` must be True, False"),
        ({"weighted": "samples"}, "`weighted` must be True, False"),
        ({"transport": "sea"}, '`transport` must be "peer-to-peer" or "server"'),
        ({"quorum": 2}, "needs a parameter server"),
        ({"quorum": -1, "transport": "server"}, "quorum in .* must be a positive integer"),
        ({"quorum": 1.0, "transport": "server"}, "quorum in .* must be a positive integer"),
    ],
)
def test_reduce_rejects_invalid_arguments(arguments: dict[str, object], message: str) -> None:
    with pytest.raises(StrategyError, match=message):
        Reduce(**arguments)  # type: ignore[arg-type]


def test_min_members_follow_from_the_rule_and_the_quorum() -> None:
    assert Reduce().required_members() == 1
    assert Reduce(Krum(2)).required_members() == 7
    assert Reduce(transport="server", quorum=4).required_members() == 4


def test_only_a_mean_is_linear_and_bounded() -> None:
    assert (Reduce(Mean()).linear, Reduce(Mean()).bound(2.0)) == (True, 2.0)
    assert (Reduce(Median()).linear, Reduce(Median()).bound(2.0)) == (False, None)


def test_a_member_without_samples_has_no_weight() -> None:
    assert [Reduce().weigh(w) for w in (0.0, 0.5, 7.0)] == [0.0, 0.5, 7.0]
    assert [Reduce(weighted=False).weigh(w) for w in (0.0, 0.5, 7.0)] == [0.0, 1.0, 1.0]
    assert Reduce(weighted="score").weigh(0.25) == 0.25


def test_an_all_reduce_is_as_fast_as_its_slowest_link() -> None:
    assert Reduce().price(DENSE, 3, TRIANGLE) == pytest.approx(2 * 0.2 + 4 / 3 * 10)


def test_a_small_all_reduce_takes_one_latency_in_a_group_of_any_size() -> None:
    link_speed, small = LinkSpeed(latency_s=0.075, bytes_per_s=1e12), Payload(4, summable=True)
    assert [Reduce().price_at(small, n, link_speed) for n in (2, 64)] == pytest.approx([0.075] * 2)


def test_packets_are_gathered() -> None:
    assert Reduce().price(PACKED, 3, TRIANGLE) == pytest.approx(0.2 + 2 * 10)


def test_divisible_packets_are_exchanged_in_parts() -> None:
    cut = Payload(900, summable=False, divisible=True)
    assert Reduce().price(cut, 3, TRIANGLE) == Reduce().price(DENSE, 3, TRIANGLE)
    assert Reduce().price(cut, 2, TRIANGLE[:1]) == Reduce().price(PACKED, 2, TRIANGLE[:1])


def test_a_sketch_pays_the_latency_of_each_all_reduce() -> None:
    once, thrice = (Payload(900, summable=True, num_sums=num) for num in (1, 3))
    more_s = Reduce().price(thrice, 3, TRIANGLE) - Reduce().price(once, 3, TRIANGLE)
    assert more_s == pytest.approx(2 * 2 * 0.2)


@pytest.mark.parametrize(
    ("payload", "passes"),
    [(PACKED, (1, 5)), (Payload(900, False, True), (1.2, 2.2)), (DENSE, (1, 1))],
    ids=["gathered", "in parts", "summed"],
)
def test_unpacked_values_when_gathered_and_in_parts(
    payload: Payload, passes: tuple[float, float]
) -> None:
    assert Reduce().codec_passes(payload, 5) == pytest.approx(passes)
    assert Reduce().codec_passes(payload, 1) == (0, 0)


def test_with_a_server_payloads_travel_up_and_down() -> None:
    assert Reduce(transport="server").price(DENSE, 3, TRIANGLE) == pytest.approx(2 * (0.2 + 9))


@pytest.mark.parametrize("payload", [DENSE, PACKED])
def test_one_member_alone_costs_nothing(payload: Payload) -> None:
    assert Reduce().price(payload, 1, ()) == 0.0


@pytest.mark.parametrize(("links", "found"), [((), "only 0 of"), (TRIANGLE[:1], r"\(a, b\)")])
def test_a_member_without_a_link_is_rejected(links: tuple[Link, ...], found: str) -> None:
    with pytest.raises(JobError, match=found):
        Reduce().price(DENSE, 3, links)


def test_a_link_without_bandwidth_is_rejected() -> None:
    with pytest.raises(JobError, match="between a and b"):
        Reduce().price(DENSE, 2, [Link("a", "b", 0.1, 0.0)])
