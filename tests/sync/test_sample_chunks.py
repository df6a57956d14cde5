"""Agents that receive their data keep fixed chunks, and are dealt the positions of those."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.leases import (
    MAX_CHUNKS,
    chunk_spans,
    count_positions,
    epoch_order,
    intersect_spans,
    subtract_spans,
)
from coterie.sync.sample_chunks import assign_chunks, deal

spans_of = st.lists(st.tuples(st.integers(0, 30), st.integers(0, 30)), max_size=5)


def positions(spans):
    return [at for span in spans for at in range(*span)]


def single(numbers):
    return [(at, at + 1) for at in numbers]


@given(spans_of, spans_of)
def test_spans_are_subtracted_and_intersected_like_lists(spans, others):
    removed = set(positions(others))
    common = intersect_spans(spans, single(removed))
    assert positions(common) == [at for at in positions(spans) if at in removed]
    rest = subtract_spans(spans, others)
    assert positions(rest) == [at for at in positions(spans) if at not in removed]


@pytest.mark.parametrize("num_train", [1, 255, 257, 1_000, 5_121])
def test_chunks_keep_their_samples_while_the_order_changes(num_train):
    def chunks(epoch):
        order = epoch_order(num_train, 7, epoch, (), 2)
        assert sorted(order) == list(range(num_train))
        return [set(order[slice(*span)]) for span in chunk_spans(num_train, 7, epoch, 2)]

    assert chunks(2) == chunks(3) == chunks(9)
    third, fourth = (epoch_order(num_train, 7, epoch, (), 2) for epoch in (3, 4))
    assert num_train == 1 or np.mean(third == fourth) < 0.05


@pytest.mark.parametrize("epoch", [0, 1, 2])
def test_an_anchor_changes_no_epoch_that_has_begun(epoch):
    assert np.array_equal(epoch_order(999, 7, epoch, (), 2), epoch_order(999, 7, epoch))


@given(st.lists(st.dictionaries(st.sampled_from("bcde"), st.integers(1, 32), min_size=1)))
def test_a_chunk_has_one_owner_and_each_agent_gets_about_enough(plans):
    kept = {}
    for shares in plans:
        kept = assign_chunks(kept, shares, 128, MAX_CHUNKS)
        owned = [chunk for own in kept.values() for chunk in own]
        assert len(owned) == len(set(owned))
        for name, share in shares.items():
            assert len(kept[name]) >= 0.9 * MAX_CHUNKS * share / 128 - 1


def test_small_changes_of_the_shares_move_no_chunk():
    kept = assign_chunks({}, dict.fromkeys("bcd", 32), 128, MAX_CHUNKS)
    assert assign_chunks(kept, {"b": 34, "c": 29, "d": 33}, 128, MAX_CHUNKS) == kept


@given(st.data(), st.sets(st.integers(0, 59)), st.permutations(range(60)))
def test_a_deal_gives_each_agent_its_number_and_its_own_positions_first(data, pool, order):
    kept = {"b": single(order[:20]), "c": single(order[20:35])}
    first, second, third = sorted(data.draw(st.integers(0, len(pool))) for _ in range(3))
    sizes = {"a": first, "b": second - first, "c": third - second}
    num_saved = dict.fromkeys(kept, (len(pool) - third) // 2)
    dealt = deal(single(sorted(pool)), sizes, kept, num_saved)
    everything = positions(sum(dealt.values(), ()))
    assert len(everything) == len(pool.intersection(everything)) == third
    assert {name: count_positions(spans) for name, spans in dealt.items()} == sizes
    for name, spans in kept.items():
        own = [at for at in positions(spans) if at in pool][: sizes[name]]
        assert positions(dealt[name])[: len(own)] == own
