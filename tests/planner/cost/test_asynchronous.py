"""Predictions for members that synchronise with a server at their own pace."""

from __future__ import annotations

from dataclasses import replace

import pytest

from coterie.planner.cost.goodput import predict
from coterie.planner.decide import decide
from coterie.sync.parser import parse
from coterie.types import Layout
from coterie.world import Device, Link, Option, World

LAYOUT = Layout(tuple("uvwx"), ((1_000,),) * 4)  # 16 kB
SHARES = dict.fromkeys("abc", 8)


def world(of_a: float, of_others: float, latency_s: float = 0.0) -> World:
    """Three devices with steps of 1 s, and the bytes a second of their links."""
    speeds = {"ab": of_a, "ac": of_a, "bc": of_others}
    links = tuple(Link(*pair, latency_s, speed) for pair, speed in speeds.items())
    return World(tuple(Device(name, 0.0, 0.125) for name in "abc"), links, 24, 24 * 1_024)


def predicted(where: World, text: str) -> Option:
    return predict(where, LAYOUT, parse(text), SHARES)


def test_a_slow_link_delays_its_own_member_only() -> None:
    option = predicted(world(4_000, 1e9), "asynchronous(8)")
    assert option.throughput_per_s == pytest.approx(64 / (8 + 8) + 2 * 64 / 8, rel=0.01)


def test_members_take_turns_on_the_link_of_the_server_until_it_is_full() -> None:
    assert predicted(world(8_000, 8_000), "asynchronous(8)").round_s == pytest.approx(12, rel=0.01)
    assert predicted(world(1_000, 1_000), "asynchronous(8)").round_s == pytest.approx(48, rel=0.01)


def test_a_member_alone_still_pays_for_its_way_to_the_server() -> None:
    decision = decide(world(8_000, 8_000), LAYOUT, 1, "", [parse("asynchronous(8)")])
    (alone,) = (option for option in decision.rejected if len(option.shares) == 1)
    assert alone.exchange_s == pytest.approx(4, rel=0.01)


@pytest.mark.parametrize(("latency_s", "round_s"), [(3.0, 2.0), (8.0, 4.0)])
def test_fragments_hide_a_round_trip_of_up_to_all_local_steps(
    latency_s: float, round_s: float
) -> None:
    option = predicted(world(1e9, 1e9, latency_s), "decoupled-diloco(8)")
    assert option.round_s == pytest.approx(round_s, rel=0.01)
    assert option.round_s - option.exchange_s + option.hidden_s == pytest.approx(2.0)


def test_auto_takes_decoupled_diloco_only_where_waiting_for_a_server_costs_more() -> None:
    def chosen(latency_s: float, must_wait: bool = False) -> str:
        where = replace(world(1e9, 1e9, latency_s), cut_off=(("a", "b"),), num_train=24 * 64)
        where = replace(where, trades_quality=True)
        return decide(where, LAYOUT, 1, "", must_wait=must_wait).chosen.strategy

    assert "Merge" in chosen(16.0)
    assert "Merge" not in chosen(0.01)
    assert "Merge" not in chosen(16.0, must_wait=True)
