"""Tests the analysis of the knowledge-transfer benchmark."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.knowledge.analysis import (
    Curve,
    gain,
    largest_gap,
    pairs_right,
    same_groups,
    sooner,
    tuned,
    worst_gain,
)

parts = st.floats(0.0, 1.0)
looks = st.lists(st.tuples(parts, parts), min_size=1, max_size=8)


def curve(looks: list[tuple[float, ...]], pace_s: float = 1.0, num_bytes: int = 0) -> Curve:
    every = range(1, len(looks) + 1)
    return Curve(
        tuple(10 * i for i in every), tuple(pace_s * i for i in every), tuple(looks), num_bytes
    )


@given(looks, st.integers(0, 10**9))
def test_a_curve_is_read_as_it_was_written(told: list[tuple[float, ...]], num_bytes: int) -> None:
    before = curve(told, num_bytes=num_bytes)
    assert Curve.read(before.write()) == before


@given(looks)
def test_learners_gain_nothing_over_themselves_and_are_as_soon(
    told: list[tuple[float, ...]],
) -> None:
    one = curve(told)
    assert gain(one, one) == 0.0
    assert worst_gain(one, one) == 0.0
    assert sooner(one, one, 1.0) == sooner(one, one) == (1.0, 1.0)


@given(looks, looks)
def test_the_task_that_gained_least_gained_no_more_than_the_mean(
    told: list[tuple[float, ...]], other: list[tuple[float, ...]]
) -> None:
    assert worst_gain(curve(told), curve(other)) <= gain(curve(told), curve(other)) + 1e-6


@given(looks, looks)
def test_a_lower_level_is_never_reached_later(
    told: list[tuple[float, ...]], other: list[tuple[float, ...]]
) -> None:
    level = curve(other).best()
    whole, nearly = curve(told).first(level), curve(told).first(0.99 * level)
    assert whole is None or (nearly is not None and nearly <= whole)


def test_time_is_steps_and_what_they_cost() -> None:
    slow = curve([(0.1,), (0.2,), (0.4,), (0.4,)], pace_s=1.0)
    soon = curve([(0.4,), (0.6,)], pace_s=1.5)
    assert sooner(soon, slow, 1.0) == (pytest.approx(1 / 3), pytest.approx(0.5))
    assert sooner(slow, soon, 1.0) is None


def test_learners_alone_are_judged_by_the_best_of_their_rates() -> None:
    arms = {"alone": curve([(0.3,)]), "alone, fast": curve([(0.4,)]), "x": curve([(0.9,)])}
    assert tuned(arms).best() == 0.4


members = st.lists(st.sampled_from("abcdef"), min_size=2, max_size=6, unique=True)


@given(members, st.data())
def test_groups_are_the_same_exactly_where_every_pair_is_right(
    names: list[str], data: st.DataObject
) -> None:
    def drawn() -> list[list[str]]:
        groups: dict[int, list[str]] = {}
        for name in names:
            groups.setdefault(data.draw(st.integers(0, 2)), []).append(name)
        return list(groups.values())

    one, other = drawn(), drawn()
    assert same_groups(one, other) == (pairs_right(one, other) == 1.0)


@given(st.lists(st.integers(0, 1), min_size=3, max_size=7).filter(lambda told: len({*told}) == 2))
def test_the_largest_gap_parts_who_is_near_from_who_is_far(camps: list[int]) -> None:
    names = [f"m{i}" for i in range(len(camps))]
    likeness = {
        a: {
            b: 0.8 + 0.01 * (i + j) if camps[i] == camps[j] else 0.01 * (i + j)
            for j, b in enumerate(names)
        }
        for i, a in enumerate(names)
    }
    true = [[n for n, camp in zip(names, camps, strict=True) if camp == which] for which in (0, 1)]
    assert same_groups(largest_gap(likeness), true)
