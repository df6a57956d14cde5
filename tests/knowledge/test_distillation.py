"""Distillation of labels and features on shared inputs."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from coterie.errors import KnowledgeUpdateError
from coterie.knowledge import Evidence, KnowledgeUpdate, StudentBatch, ToyStudent, TransferMethod
from coterie.knowledge.distillation import FeatureDistillation, LabelDistillation, SharedInputs
from tests.knowledge.conftest import NUM_INPUTS, Make, samples

POOL = SharedInputs(samples(99, 10)[0])
PLAIN = LabelDistillation(POOL, scale=1.0, power=1.0, batch=30)


def slope(student: ToyStudent, method: TransferMethod, updates: list[KnowledgeUpdate]) -> Tensor:
    """The gradient of the loss that updates add to the student's."""
    inputs, targets = student.examples()
    change = method.integrate(updates, [12.0] * len(updates), student)
    loss = change.term(student, StudentBatch(inputs, targets, student.features(inputs)))  # type: ignore[union-attr]
    parameters = list(student.model.parameters())
    parts = torch.autograd.grad(loss, parameters, materialize_grads=True)
    return torch.cat([part.reshape(-1) for part in parts])


def test_a_teacher_that_agrees_changes_nothing(make: Make) -> None:
    ann, twin = make("ann", 20), make("ann", 20)
    assert slope(ann, PLAIN, [PLAIN.teach(twin)]).abs().max() < 1e-6
    assert (
        slope(ann, FeatureDistillation(POOL), [FeatureDistillation(POOL).teach(twin)]).abs().max()
        < 0.02
    )
    assert slope(ann, PLAIN, [PLAIN.teach(make("bob", 20))]).abs().max() > 1e-3


def test_labels_are_the_sharpened_mean_of_predictions(make: Make) -> None:
    ann, bob, labels = make("ann", 10), make("bob", 30), LabelDistillation(POOL, batch=30)
    update = KnowledgeUpdate.from_bytes(labels.teach(bob).to_bytes())
    change = labels.integrate([update], [24.0], ann)
    with torch.no_grad():
        mine, theirs = (torch.softmax(1.5 * p.predictions(POOL.inputs_U), 1) for p in (ann, bob))
        mean = (12 * mine + 24 * theirs) / 36
        soft = mean**2 / (mean**2).sum(1, keepdim=True)
        wanted = -(soft * torch.log_softmax(1.5 * ann.predictions(POOL.inputs_U), 1)).sum(1).mean()
        found = change.term(ann, StudentBatch(torch.ones(0), torch.ones(0), torch.ones(0)))
    assert torch.allclose(found, wanted, atol=1e-6)


def test_classes_are_matched_by_name_and_none_may_be_missing(make: Make) -> None:
    ann = make("ann", 20)
    turned = make("ann", 20, classes=("green", "blue", "red"))
    update = PLAIN.teach(turned)
    PLAIN.check(update, ann)
    with torch.no_grad():
        told = turned.predictions(POOL.inputs_U)[:, [2, 0, 1]]
    same = KnowledgeUpdate(
        "x", "t", "labels", 0, {"logits": told}, Evidence(12), POOL.digest, ann.classes
    )
    assert torch.allclose(slope(ann, PLAIN, [update]), slope(ann, PLAIN, [same]), atol=1e-6)
    with pytest.raises(
        KnowledgeUpdateError, match="The update from bob has no logits for the class red of ann"
    ):
        PLAIN.check(PLAIN.teach(make("bob", classes=("green", "blue", "pink"))), ann)


@pytest.mark.parametrize(
    "method", [LabelDistillation(POOL), FeatureDistillation(POOL)], ids=["labels", "hints"]
)
def test_a_student_without_samples_learns_from_teachers_of_any_width(
    make: Make, method: LabelDistillation | FeatureDistillation
) -> None:
    teacher = make("wide", 80, width=12, each=20)
    empty = (torch.zeros(0, NUM_INPUTS), torch.zeros(0, dtype=torch.long))
    new = make("new", train=empty, held_out=samples(5, 20))
    update = method.teach(teacher)
    method.check(update, new)
    before = new.held_out().mean()
    method.integrate([update], [1.0], new).apply(new)
    losses = [new.step() for _ in range(60)]
    assert sum(losses[-10:]) < sum(losses[:10])
    if isinstance(method, LabelDistillation):
        assert new.held_out().mean() > before + 0.3


def test_updates_about_other_inputs_or_of_other_shapes_are_refused(make: Make) -> None:
    ann, bob = make("ann"), make("bob")
    other = SharedInputs(POOL.inputs_U + 1)
    with pytest.raises(
        KnowledgeUpdateError, match=f"refers to the shared inputs .*, not {POOL.digest}"
    ):
        PLAIN.check(LabelDistillation(other).teach(bob), ann)
    few = KnowledgeUpdate(
        "eve", "t", "hints", 0, {"features": torch.ones(2, 3)}, Evidence(1), POOL.digest
    )
    with pytest.raises(
        KnowledgeUpdateError, match=r"features from eve must have the shape \(30, …\), not \(2"
    ):
        FeatureDistillation(POOL).check(few, ann)
    with pytest.raises(KnowledgeUpdateError, match="The pool of shared inputs is empty"):
        SharedInputs(torch.zeros(0, 2))


def test_features_learn_to_predict_the_teachers_features(make: Make) -> None:
    wide, hints = (
        make("wide", 60, width=12, each=30),
        FeatureDistillation(POOL, weight=5.0, batch=30),
    )
    update = hints.teach(wide)
    errors = []
    for update_from in ([], [update]):
        ann = make("ann")
        for each in update_from:
            hints.integrate([each], [1.0], ann).apply(ann)
        for _ in range(60):
            ann.step()
        nothing = StudentBatch(torch.ones(0), torch.ones(0), torch.ones(0))
        errors.append(hints.integrate([update], [1.0], ann).term(ann, nothing).item())
    assert errors[1] < 0.7 * errors[0]
