"""Steps as rows, and back."""

from __future__ import annotations

import pytest

from coterie.agents.separate.acting.step_rows import rows_of, steps_of

SHAPE = (1_000_000, 6)
SLIP, GOAL = (999_999, 5, -0.5, 0, False), (999_999, 5, 1.0, 999_998, True)


@pytest.mark.parametrize(("steps", "num_rows"), [([], 0), ([GOAL, *[SLIP] * 600, GOAL], 4)])
def test_merging_loses_no_step_and_no_error(steps, num_rows):
    rows = rows_of(steps, [-1.0] * len(steps), SHAPE)
    assert len(rows["moves"]) == num_rows
    assert rows["priority"].sum() == len(steps)
    assert sorted(steps_of(rows, SHAPE)) == sorted(steps)


def test_outcomes_of_one_choice_take_turns():
    rows = rows_of([SLIP] * 4 + [GOAL] * 2, [1.0] * 6, SHAPE)
    assert list(steps_of(rows, SHAPE)) == [SLIP, GOAL, SLIP] * 2
