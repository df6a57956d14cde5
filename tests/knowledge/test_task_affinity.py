"""Affinity between students with equal classes and with permuted ones."""

from __future__ import annotations

from typing import Any

import pytest
import torch

from coterie.errors import JobError
from coterie.knowledge import ParameterFusion, ToyStudent
from coterie.knowledge.acceptance import calibrated_log_likelihood
from coterie.knowledge.affinity_graph import AffinityGraph, build_affinity_graph
from coterie.knowledge.task_affinity import (
    RIDGE_SCALE,
    cross_loss,
    cross_loss_row,
    linear_probe_loss,
    look_ahead,
)
from tests.knowledge.conftest import Make

NAMES = ("ann", "bob", "cid", "dan")


def sizes(found: AffinityGraph) -> list[int]:
    return [len(group) for group in found.groups()]


def members(make: Make, turns: tuple[int, ...], steps: int = 40) -> list[ToyStudent]:
    return [make(name, steps, turn=turn, each=8) for name, turn in zip(NAMES, turns, strict=False)]


def test_two_opposed_groups_are_found(make: Make) -> None:
    found = cross_loss(members(make, (0, 1, 0, 1)))
    assert found.groups() == (("ann", "cid"), ("bob", "dan"))


def test_related_students_form_one_group_and_unrelated_ones_none(make: Make) -> None:
    assert sizes(cross_loss(members(make, (0, 0, 0, 0)))) == [4]
    assert sizes(cross_loss(members(make, (0, 1, 2)))) == [1, 1, 1]


def test_rows_measured_from_updates_equal_the_whole_graph(make: Make) -> None:
    everyone = members(make, (0, 1, 0, 1))
    together = cross_loss(everyone)
    whole = ParameterFusion(part="*")
    updates = [whole.teach(each) for each in everyone]
    before = [each.vector() for each in everyone]
    rows = {each.name: cross_loss_row(each, updates) for each in everyone}
    apart = build_affinity_graph("cross loss", rows)
    assert torch.allclose(torch.tensor(apart.help_MM), torch.tensor(together.help_MM), atol=1e-5)
    for each, vector in zip(everyone, before, strict=True):
        assert torch.equal(each.vector(), vector)


def test_other_shapes_and_missing_classes_are_unknown(make: Make) -> None:
    ann, wide = make("ann", 30), make("wide", 30, width=9)
    other = make("cid", 30, classes=("red", "green", "pink"))
    whole = ParameterFusion(part="*")
    assert set(cross_loss_row(ann, [whole.teach(wide)])) == {"ann"}
    found = cross_loss([ann, wide, other])
    where = found.names.index
    assert found.help_MM[where("wide")][where("ann")] > 0
    assert found.help_MM[where("cid")][where("ann")] != found.help_MM[where("cid")][where("ann")]


def test_untrained_students_and_those_without_samples_cannot_measure(make: Make) -> None:
    ann, new = make("ann", 30), make("new")
    new.place(torch.zeros_like(new.vector()))
    found = cross_loss([ann, new])
    assert found.groups() == (("ann",), ("new",)) or found.groups() == (("new",), ("ann",))
    empty = make("empty", train=tuple(part[:0] for part in ann.course.train))
    with pytest.raises(JobError, match="empty has no samples on which to measure the other"):
        cross_loss([ann, empty])


def test_look_ahead_measures_gains_and_changes_no_student(
    make: Make,
) -> None:
    everyone = members(make, (0, 0, 1), steps=20)
    eve = everyone[2]
    eve.place(-20 * eve.vector())
    before = [(each.vector(), each.num_steps) for each in everyone]
    found = look_ahead(everyone, ParameterFusion(part="*"), num_steps=1)
    ann, bob, cid = (found.names.index(name) for name in NAMES[:3])
    assert found.help_MM[cid][ann] < 0 > found.help_MM[cid][bob]
    assert found.help_MM[bob][ann] > found.help_MM[cid][ann]
    for each, (vector, steps) in zip(everyone, before, strict=True):
        assert torch.equal(each.vector(), vector)
        assert each.num_steps == steps


def test_models_of_another_shape_are_measured_by_classes_or_features(
    make: Make,
) -> None:
    ann, whole = make("ann", 40, each=20), ParameterFusion(part="*")

    def known(**changes: Any) -> float:
        wide = make("wide", 40, each=20, width=9, **changes)
        row = cross_loss_row(ann, [whole.teach(wide)], lambda name: make(name, width=9, **changes))
        return row["wide"][0]

    assert known(turn=1) < 0 < known()
    assert known(classes=("one", "two", "three")) > 0
    assert set(cross_loss_row(ann, [whole.teach(make("wide", 9, width=9))], make)) == {"ann"}


@pytest.mark.parametrize("width", [3, 20])
def test_the_linear_probe_equals_one_ridge_regression_for_each_held_out_sample(
    width: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("coterie.knowledge.task_affinity.RIDGE_PENALTIES", (0.3,))
    features = torch.randn(9, width, generator=torch.Generator().manual_seed(0)).double()
    targets = torch.arange(9) % 3
    penalty = 0.3 * (features - features.mean(0)).square().sum(1).mean()
    predictions = []
    for index in range(9):
        others = torch.arange(9) != index
        inputs = features - features[others].mean(0)
        outputs = torch.eye(3).double()[targets[others]]
        covariance = inputs[others].T @ inputs[others] + penalty * torch.eye(width)
        weight = torch.linalg.solve(covariance, inputs[others].T @ outputs)
        predictions.append(inputs[index] @ weight + outputs.mean(0))
    expected = -calibrated_log_likelihood(RIDGE_SCALE * torch.stack(predictions), targets)
    assert torch.allclose(linear_probe_loss(features, 5 * targets + 1), expected, atol=1e-5)
    assert linear_probe_loss(0 * features, targets).isfinite().all()
