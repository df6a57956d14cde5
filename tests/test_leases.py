from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.errors import CheckpointError
from coterie.leases import (
    EpochPart,
    Lease,
    apportion,
    clip_spans,
    count_positions,
    cut_block,
    cut_round,
    epoch_progress,
    have_distinct_owners,
    merge_spans,
    samples_per_member,
    split_spans,
    split_spans_evenly,
)

Spans = list[tuple[int, int]]
shares = st.dictionaries(st.sampled_from("abcdef"), st.integers(0, 40), min_size=1).filter(
    lambda parts: sum(parts.values()) > 0
)


@st.composite
def spans(draw: st.DrawFn) -> Spans:
    cuts = sorted(draw(st.sets(st.integers(0, 300), max_size=12)))
    return list(zip(cuts[::2], cuts[1::2], strict=False))


def positions(found: Spans | tuple[tuple[int, int], ...]) -> list[int]:
    return [position for start, stop in found for position in range(start, stop)]


@given(spans(), st.integers(0, 400))
def test_taking_splits_and_loses_nothing(given_spans: Spans, num: int) -> None:
    taken, left = split_spans(given_spans, num)
    assert count_positions(taken) == min(num, count_positions(given_spans))
    assert positions(taken) + positions(left) == positions(given_spans)


@given(spans(), st.randoms())
def test_merging_keeps_positions_and_closes_gaps(given_spans: Spans, random: object) -> None:
    pieces = [(p, p + 1) for p in positions(given_spans)]
    random.shuffle(pieces)  # type: ignore[attr-defined]
    merged = merge_spans(pieces)
    assert positions(merged) == positions(given_spans)
    assert all(a[1] < b[0] for a, b in pairwise(merged))


@given(st.integers(0, 10_000), shares)
def test_parts_add_up_and_are_within_one_of_their_due(total: int, weights: dict[str, int]) -> None:
    parts = apportion(total, weights)
    assert sum(parts.values()) == total
    whole = sum(weights.values())
    assert all(abs(parts[name] - total * w / whole) < 1 for name, w in weights.items())


@given(spans(), shares)
def test_a_round_gives_each_position_one_owner(given_spans: Spans, parts: dict[str, int]) -> None:
    leases = cut_round(given_spans, parts)
    owned = [position for lease in leases.values() for position in positions(lease.spans)]
    assert sorted(owned) == positions(given_spans)
    assert leases.keys() == parts.keys()


@given(spans(), shares, st.integers(1, 5))
def test_a_block_is_full_rounds_and_a_shorter_last(
    given_spans: Spans, parts: dict[str, int], every: int
) -> None:
    rounds = cut_block(given_spans, parts, every)
    sizes = [sum(lease.num_samples for lease in leases.values()) for leases in rounds]
    assert sum(sizes) == count_positions(given_spans)
    full = every * sum(parts.values())
    is_spared = len(sizes) > 1 and sizes[-2] < full
    assert not is_spared or sizes[-1] == 2 < sizes[-2]  # else one sample would be left
    assert all(size == full for size in sizes[: -2 if is_spared else -1])
    assert full < 3 or sizes[-1:] != [1] or len(sizes) == 1
    for leases in rounds[: -2 if is_spared else -1]:
        assert all(leases[m].num_samples == every * share for m, share in parts.items())
        assert all(leases[m].num_steps == every for m, share in parts.items() if share)


@given(
    st.integers(2, 300), st.dictionaries(st.sampled_from("abcdef"), st.integers(3, 40), min_size=1)
)
def test_who_is_asked_for_several_never_learns_a_single_sample(
    total: int, shares: dict[str, int]
) -> None:
    total = min(total, sum(shares.values()))
    parts = samples_per_member(total, shares)
    assert sum(parts.values()) == total
    assert all(num != 1 and num <= shares[name] for name, num in parts.items())


@given(st.integers(2, 200), st.integers(3, 20))
def test_no_step_of_a_walk_is_on_a_single_sample(num: int, batch: int) -> None:
    lease = Lease(((0, num),), batch)
    sizes = [lease.samples_in_step(step) for step in range(lease.num_steps)]
    assert sum(sizes) == num
    assert all(1 < size <= batch for size in sizes)
    assert len(sizes) == -(-num // batch)
    assert lease.samples_in_step(lease.num_steps) == 0


def test_a_checkpoint_of_another_dataset_is_refused() -> None:
    with pytest.raises(CheckpointError, match=r"trained on 9 samples, but the dataset has 10"):
        epoch_progress({"num_train": 9, "num_epochs": 0, "free": {}}, 10)


def test_an_epoch_with_nothing_left_is_not_open() -> None:
    meta = {"num_train": 9, "num_epochs": 3, "free": {"3": [[4, 4]], "4": [[0, 2], [2, 9]]}}
    assert epoch_progress(meta, 9) == (3, {4: ((0, 9),)})


# Parts of an epoch, and who owns them

SIZES = st.lists(st.integers(1, 40), min_size=1, max_size=4)


@st.composite
def owned(draw: st.DrawFn) -> tuple[list[EpochPart], dict[str, int]]:
    stop, parts = 0, []
    for size in draw(SIZES):
        stop += size
        owners = draw(st.sets(st.sampled_from("abc"), min_size=1))
        parts.append(EpochPart(stop, {name: draw(st.integers(1, 9)) for name in sorted(owners)}))
    return parts, {name: draw(st.integers(0, 5)) for name in "ab"} | {"c": draw(st.integers(1, 5))}


@given(owned(), st.integers(1, 4), st.integers(0, 60))
def test_positions_in_parts_have_one_owner_each_who_owns_their_part(
    made: tuple[list[EpochPart], dict[str, int]], every: int, start: int
) -> None:
    parts, shares = made
    stop = parts[-1].stop
    spans = ((min(start, stop - 1), stop),)
    rounds = cut_block(spans, shares, every, parts=parts)
    leases = [(name, lease) for leases in rounds for name, lease in leases.items()]
    assert merge_spans([span for _, lease in leases for span in lease.spans]) == spans
    assert sum(lease.num_samples for _, lease in leases) == count_positions(spans)
    for name, lease in leases:
        assert lease.part_stops == tuple(part.stop for part in parts)
        assert lease.num_steps <= every
        begin = 0
        for part in parts:
            if clip_spans(lease.spans, begin, part.stop):
                assert name in part.shares
            begin = part.stop
    whole = sum(shares.values()) * every
    assert all(sum(k.num_samples for k in r.values()) == whole for r in rounds[:-1])


def test_every_step_has_as_large_a_part_of_each_task_and_of_each_owner() -> None:
    parts = [EpochPart(400, {"a": 1}), EpochPart(600, {"b": 3, "a": 1}), EpochPart(1000, {"c": 1})]
    rounds = cut_block([(0, 1000)], {"a": 45, "b": 15, "c": 40}, 2, parts=parts)
    assert len(rounds) == 5
    for leases in rounds:
        assert {n: (k.num_samples, k.num_steps) for n, k in leases.items()} == {
            "a": (90, 2),
            "b": (30, 2),
            "c": (80, 2),
        }
        first = clip_spans(leases["a"].spans[:2], 0, 400)
        assert count_positions(first) == 40  # a step has both of its tasks


@given(owned(), st.integers(0, 200))
def test_what_is_taken_evenly_is_taken_once_and_of_all_parts_alike(
    made: tuple[list[EpochPart], dict[str, int]], num: int
) -> None:
    parts, stop = made[0], made[0][-1].stop
    taken, left = split_spans_evenly([(0, stop)], num, parts)
    assert merge_spans((*taken, *left)) == ((0, stop),)
    assert count_positions(taken) == min(num, stop)
    begin = 0
    for part in parts:
        fair = (part.stop - begin) * min(num, stop) / stop
        assert abs(count_positions(clip_spans(taken, begin, part.stop)) - fair) < 1
        begin = part.stop


def test_parts_are_owned_apart_where_owners_differ_and_not_where_only_their_shares_do() -> None:
    assert have_distinct_owners([EpochPart(1, {"a": 1}), EpochPart(2, {"b": 1})])
    assert not have_distinct_owners([EpochPart(1, {"a": 1, "b": 0}), EpochPart(2, {"a": 3})])
    assert not have_distinct_owners([])
