"""Plans count weights in 8 or 4 bits as the kernels hold and read them."""

from dataclasses import replace

import pytest

from coterie.split.planning.memory import fits_whole
from coterie.split.planning.plan import plan_split
from tests.support.split_plans import BLOCK, CHAT, MODEL, machines


def test_fewer_bits_fit_into_less_memory():
    fits = [fits_whole(MODEL, replace(CHAT, bits=bits), 2_500_000_000) for bits in (16, 8, 4)]
    assert fits == [False, False, True]


def test_only_integers_are_faster_than_16_bits():
    works = replace(CHAT, bits=4, uses_integers=False), CHAT, replace(CHAT, bits=4)
    expanded, plain, rounded = (plan_split(MODEL, w, machines(16)).tokens_per_s for w in works)
    assert expanded < plain < rounded


def test_files_that_hold_integers_are_planned_like_rounded_weights():
    block, ends = (
        replace(part, packed_params=part.params, packed_bytes=int(1.0625 * part.params))
        for part in (BLOCK, MODEL.ends)
    )
    size = replace(MODEL, blocks=(block,) * 24, ends=ends, has_integers=True)
    stored = plan_split(size, CHAT, machines(64))
    rounded = plan_split(MODEL, replace(CHAT, bits=8), machines(64))
    assert stored.tokens_per_s == pytest.approx(rounded.tokens_per_s)
    assert stored.stages[0].peak_bytes == pytest.approx(rounded.stages[0].peak_bytes)
