"""Candidates are unique, no longer than a data epoch, and offered only where they can win."""

from __future__ import annotations

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.planner.candidates import MAX_LOCAL_STEPS, candidate_strategies
from coterie.sync.parser import parse
from coterie.world import Device, Link, World


def world(num: int = 3, slowest: float = 1.0, slow_link: float = 1e9, **fields: int) -> World:
    """Equal devices, but the last one is `slowest` times slower and has a link of its own speed."""
    names = [f"d{i:02}" for i in range(num)]
    sample_s = dict.fromkeys(names, 0.001) | {names[-1]: 0.001 * slowest}
    links = tuple(
        Link(a, b, 1e-4, slow_link if b == names[-1] else 1e9)
        for i, a in enumerate(names)
        for b in names[i + 1 :]
    )
    devices = tuple(Device(name, 0.001, sample_s[name], 512) for name in names)
    return World(
        devices,
        links,
        **{"batch": 128, "num_train": 100_000, "allows_timed": False, "trades_quality": True}
        | fields,
    )


def expressions(offered: World) -> str:
    return " ".join(map(repr, candidate_strategies(offered)))


@given(st.integers(1, 300), st.integers(1, 100_000))
def test_no_candidate_is_offered_twice_or_outlasts_a_data_epoch(batch: int, num: int) -> None:
    offered = candidate_strategies(World((), (), batch, num))
    assert len(set(offered)) == len(offered) <= 100
    assert max(s.steps_per_sync for s in offered) <= min(MAX_LOCAL_STEPS, math.ceil(num / batch))


def test_local_steps_double_up_to_an_epoch() -> None:
    assert max(s.steps_per_sync for s in candidate_strategies(world(num_train=10**9))) == 512
    plain = [
        s
        for s in candidate_strategies(world(num_train=128 * 40))
        if not s.overlap and s.pack is None
    ]
    assert [s.steps_per_sync for s in plain if not s.momentum] == [1, 2, 4, 8, 16, 32, 40]
    assert [s.steps_per_sync for s in plain if s.momentum] == [2, 4, 8, 16, 32, 40]
    in_short_epochs = candidate_strategies(world(num_train=100, allows_timed=True))
    assert {s.steps_per_sync for s in in_short_epochs if not s.is_timed} == {1}
    assert max(s.steps_per_sync for s in in_short_epochs if s.is_timed) == 512


@given(st.integers(1, 300), st.integers(1, 1000))
def test_an_optimizer_that_needs_local_steps_always_has_candidates(batch: int, num: int) -> None:
    strategies = candidate_strategies(World((), (), batch, num), needs_local_steps=True)
    assert any(not s.momentum and s.pack is None for s in strategies)
    assert all(strategy.has_local_steps for strategy in strategies)
    assert max(s.steps_per_sync for s in strategies) <= math.ceil(num / batch)


@pytest.mark.parametrize(
    ("transform", "suitable", "other"),
    [
        ("DyLU", world(slowest=8), world()),
        ("Pairs", world(num=16), world(num=8)),
        ("Islands", world(slow_link=1e7), world()),
    ],
)
def test_some_transforms_are_offered_only_where_they_may_pay(
    transform: str, suitable: World, other: World
) -> None:
    assert transform in expressions(suitable)
    assert transform not in expressions(other)


def test_every_candidate_can_be_parsed_and_needs_no_server() -> None:
    for strategy in candidate_strategies(world(num=16, slowest=8, slow_link=1e7)):
        assert parse(repr(strategy)) == strategy
        assert strategy.exchange.transport == "peer-to-peer"
        assert not strategy.exchange.asynchronous


def test_groups_that_share_gradients_are_not_offered_where_steps_must_be_local():
    strategies = candidate_strategies(world(slow_link=1e7), needs_local_steps=True)
    assert {strategy.worker_grouping for strategy in strategies} == {None}
