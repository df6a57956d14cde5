"""The acceptance test never keeps a change that lowers held-out utility beyond its tolerance."""

from __future__ import annotations

import math
from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from torch import Tensor

from coterie.knowledge import (
    AcceptAll,
    AcceptanceTest,
    LossChange,
    ParameterChange,
    Student,
    StudentBatch,
)
from tests.knowledge.conftest import Make

SCORES = st.lists(st.floats(-5, 5, width=32), min_size=4, max_size=4).map(torch.tensor)


def harm(student: Student, batch: StudentBatch) -> Tensor:
    """A loss whose minimum predicts all classes equally."""
    return 50 * student.predictions(batch.inputs_B).square().mean()


def nothing(student: Student, batch: StudentBatch) -> Tensor:
    return batch.features_BD.sum() * 0


@given(SCORES, SCORES)
def test_without_tolerance_no_accepted_change_lowers_utility(before: Tensor, after: Tensor) -> None:
    verdict = AcceptanceTest(tolerance=0.0).judge(before, after)
    assert verdict.is_accepted == (float((after.double() - before.double()).mean()) >= 0)


@given(SCORES, SCORES, st.floats(0, 3))
def test_utility_may_fall_by_the_tolerated_standard_errors(
    before: Tensor, after: Tensor, tolerance: float
) -> None:
    verdict = AcceptanceTest(tolerance).judge(before, after)
    gained = (after.double() - before.double()).tolist()
    mean = math.fsum(gained) / 4
    spread = math.sqrt(math.fsum((g - mean) ** 2 for g in gained) / 3)
    assert verdict.error == pytest.approx(spread / 2, abs=1e-9)
    if abs(mean + tolerance * spread / 2) > 1e-6:
        assert verdict.is_accepted == (mean > -tolerance * spread / 2)


def test_non_finite_and_missing_scores_are_rejected() -> None:
    ones = torch.ones(2)
    assert "finite" in AcceptanceTest().judge(ones, torch.tensor([1.0, math.nan])).refusal
    assert "no held-out samples" in AcceptanceTest().judge(torch.ones(0), torch.ones(0)).refusal
    assert not AcceptAll().judge(ones, torch.tensor([1.0, math.inf])).is_accepted


@pytest.mark.parametrize("tolerance", [0.0, 1.0])
def test_worse_parameters_are_undone_and_better_ones_kept(make: Make, tolerance: float) -> None:
    ann, acceptance = make("ann", 30), AcceptanceTest(tolerance)
    here, before = ann.vector(), ann.held_out().mean()
    worse = acceptance.keep(ann, ParameterChange(-here))
    assert not worse.is_accepted
    assert worse.gain < 0
    assert torch.equal(ann.vector(), here)
    ann.place(-here)
    assert acceptance.keep(ann, ParameterChange(here)).is_accepted
    assert ann.held_out().mean() == before


def test_a_harmful_loss_is_removed_and_the_steps_without_it_count(make: Make) -> None:
    ann, alone = make("ann", 20), make("ann", 20)
    verdict = AcceptanceTest().keep(ann, LossChange("harm", harm, shows_after=10))
    for _ in range(10):
        alone.step()
    assert not verdict.is_accepted
    assert torch.equal(ann.vector(), alone.vector())
    for student in (ann, alone):
        student.step()
    assert torch.equal(ann.vector(), alone.vector())


def test_a_loss_of_zero_gains_nothing_and_is_kept(make: Make) -> None:
    ann = make("ann", 5)
    verdict = AcceptanceTest(tolerance=0.0).keep(ann, LossChange("nothing", nothing, shows_after=3))
    assert (verdict.gain, verdict.error, verdict.is_accepted) == (0.0, 0.0, True)
    assert ann.num_steps == 8


def test_a_non_finite_loss_is_rejected(make: Make) -> None:
    def broken(student: Student, batch: StudentBatch) -> Tensor:
        return batch.features_BD.sum() * math.nan

    ann = make("ann", 5)
    assert "loss is nan" in AcceptanceTest().keep(ann, LossChange("broken", broken)).refusal
    assert math.isfinite(ann.step())


def test_a_change_that_raises_is_rejected_and_undone(
    make: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    def raising(*_: Any) -> Tensor:
        raise IndexError("no such class")

    ann, alone = make("ann", 5), make("ann", 10)
    assert (
        AcceptanceTest().keep(ann, LossChange("raising", raising)).refusal
        == "IndexError: no such class"
    )
    assert torch.equal(ann.vector(), alone.vector())
    here = ann.vector()
    monkeypatch.setattr(ann, "held_out", lambda: raising() if ann.vector()[0] else torch.ones(2))
    ann.place(0 * here)
    assert AcceptanceTest().keep(ann, ParameterChange(here)).refusal == "IndexError: no such class"
    assert not ann.vector().any()


def test_accept_all_keeps_a_change_that_the_test_rejects(make: Make) -> None:
    ann: Any = make("ann", 30)
    there = -ann.vector()
    assert AcceptAll().keep(ann, ParameterChange(there)).is_accepted
    assert torch.equal(ann.vector(), there)
