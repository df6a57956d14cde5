"""Tasks are assigned to few owners, by their shares and to the present ones first."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.config.job import CallableRef, Job, TaskSpec
from coterie.config.task_specs import MultiSpec
from coterie.errors import JobError, StrategyError
from coterie.planner.deterministic import check_owner_strategy
from coterie.rounds.coordinator.owners import (
    SHARE_SLACK,
    OwnerPreference,
    assign_tasks,
    check_sources,
)
from coterie.sync.parser import parse
from tests.support.refusals import refusal

SHARES = st.dictionaries(st.sampled_from("abcde"), st.integers(1, 50), min_size=1)
SIZES = st.lists(st.integers(1, 500), min_size=1, max_size=6)


def sizes_of(parts: Any) -> list[dict[str, int]]:
    return [dict(part.shares) for part in parts]


@given(SIZES, SHARES)
def test_every_sample_has_an_owner_and_members_have_about_their_shares(
    sizes: list[int], shares: dict[str, int]
) -> None:
    parts = assign_tasks(sizes, shares, [OwnerPreference()] * len(sizes), sorted(shares))
    stop = 0
    for part, size in zip(parts, sizes, strict=True):
        stop += size
        assert (part.stop, sum(part.shares.values())) == (stop, size)
        assert all(num > 0 for num in part.shares.values())
    for name, share in shares.items():
        fair = sum(sizes) * share / sum(shares.values())
        assert sum(part.shares.get(name, 0) for part in parts) <= (1 + SHARE_SLACK) * fair + 2
    num_cuts = sum(len(part.shares) - 1 for part in parts)
    assert num_cuts < len(shares)


@given(SIZES, SHARES)
def test_owners_keep_their_tasks_while_shares_stay(
    sizes: list[int], shares: dict[str, int]
) -> None:
    order = sorted(shares)
    first = assign_tasks(sizes, shares, [OwnerPreference()] * len(sizes), order)
    wishes = [OwnerPreference(before=tuple(part.shares)) for part in first]
    again = assign_tasks(sizes, shares, wishes, order[::-1])
    moved = sum(
        num
        for old, new in zip(first, again, strict=True)
        for name, num in new.shares.items()
        if name not in old.shares
    )
    assert moved <= SHARE_SLACK * sum(sizes)


def test_the_highest_priority_goes_to_the_first_member() -> None:
    sizes, shares = [30, 30, 30], {"a": 1, "b": 1, "c": 1}
    for number in range(3):
        wishes = [OwnerPreference(priority=2.0 if at == number else 1.0) for at in range(3)]
        parts = assign_tasks(sizes, shares, wishes, ["c", "a", "b"])
        assert sizes_of(parts)[number] == {"c": 30}


def test_tasks_that_nearly_fit_are_not_split() -> None:
    parts = assign_tasks(
        [100, 100, 100], {"a": 34, "b": 33, "c": 35}, [OwnerPreference()] * 3, ["a", "b", "c"]
    )
    assert sorted(tuple(owners) for owners in sizes_of(parts)) == [("a",), ("b",), ("c",)]


def test_a_large_task_is_split_and_a_small_one_is_not() -> None:
    assert sizes_of(
        assign_tasks([90, 10], {"a": 2, "b": 2}, [OwnerPreference()] * 2, ["a", "b"])
    ) == [
        {"a": 50, "b": 40},
        {"b": 10},
    ]


def test_named_owners_share_a_task_by_speed() -> None:
    shares = {"a": 3, "b": 1}
    wishes = [
        OwnerPreference(wanted=("a", "b")),
        OwnerPreference(wanted=("b",)),
        OwnerPreference(wanted=("gone",)),
    ]
    parts = sizes_of(assign_tasks([40, 20, 20], shares, wishes, ["a", "b"]))
    assert parts == [{"a": 30, "b": 10}, {"b": 20}, {"a": 20}]
    idle = sizes_of(
        assign_tasks([10], {"a": 1, "b": 0}, [OwnerPreference(wanted=("b",))], ["a", "b"])
    )
    assert idle == [{"b": 10}]


def job(**given: Any) -> Job:
    ref = CallableRef(call="m:x")
    part = TaskSpec(model=ref, train=ref, test=ref)
    place = given.pop("place", "auto")
    spec = MultiSpec(trunk=ref, tasks={"one": part, "two": part}, place=place)
    fields: dict[str, Any] = {"name": "x", "batch": 8, "until": {"epochs": 1.0}, **given}
    return Job(task=spec, optimizer=ref, **fields)


@pytest.mark.parametrize(
    ("sentence", "found"),
    [
        ("asynchronous(8)", refusal("place/asynchronous")),
        ("chain(Timed(8), Reduce(), Outer(1.0))", refusal("timed/place")),
        (
            'chain(Every(2), Only("trunk.*"), Clip(1.0), Noise(1.0), Reduce(weighted=False), '
            "Outer(1.0))",
            refusal("place/noise"),
        ),
        (
            'chain(Every(2), Islands((("a", "b"), ("c",))), Only("trunk.*"), Reduce(), Outer(1.0))',
            refusal("place/groups"),
        ),
    ],
)
def test_a_strategy_that_does_not_send_heads_to_all_is_refused(sentence: str, found: str) -> None:
    with pytest.raises(StrategyError, match=found):
        check_owner_strategy(job(), parse(sentence))
    check_owner_strategy(job(place="everywhere"), parse(sentence))


def test_equal_shares_are_no_baseline_of_tasks_with_owners() -> None:
    with pytest.raises(JobError, match=refusal("place/equal")):
        check_owner_strategy(job(baselines=["equal"]), parse("chain(Reduce())"))


@pytest.mark.parametrize(
    "sources",
    [
        (),
        ((("one",), 4), (("one",), 4)),
        ((("one",), 4), (("two",), 3)),
        ((("one", "three"), 8),),
    ],
)
def test_an_agent_with_other_samples_is_refused(sources: Any) -> None:
    with pytest.raises(JobError, match=r"has 8 samples of one, two, but an agent has the data"):
        check_sources(job(), sources, 8)
    check_sources(job(), ((("two",), 4), (("one",), 4)), 8)
    check_sources(job(), ((("one",), 8),), 8)  # the other task is left out
