"""Class means as knowledge updates."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor

from coterie.combine import class_means
from coterie.errors import KnowledgeUpdateError
from coterie.knowledge import Evidence, KnowledgeUpdate, Student, StudentBatch
from coterie.knowledge.prototype_sharing import (
    PrototypeSharing,
    compute_class_means,
    merge_means,
    reorder_means,
)
from tests.knowledge.conftest import Make, samples


def batch(student: Student) -> StudentBatch:
    inputs, targets = student.examples()
    return StudentBatch(inputs, targets, student.features(inputs))


def pulled(student: Student, updates: list[KnowledgeUpdate], weights: list[float]) -> Tensor:
    return PrototypeSharing().integrate(updates, weights, student).term(student, batch(student))


def test_merged_prototypes_are_class_means_of_the_pooled_samples(make: Make) -> None:
    data = [samples(seed, each) for seed, each in ((1, 4), (2, 6), (3, 2))]
    members = [make(name, train=it) for name, it in zip(("ann", "bob", "cid"), data, strict=True)]
    updates = [KnowledgeUpdate.from_bytes(PrototypeSharing().teach(m).to_bytes()) for m in members]
    found, known = merge_means([reorder_means(update, members[0].classes) for update in updates])
    pooled = torch.cat([inputs for inputs, _ in data])
    targets = torch.cat([targets for _, targets in data])
    with torch.no_grad():
        wanted, _ = class_means(members[0].features(pooled), targets, 3)
    assert bool(known.all())
    assert torch.allclose(found, wanted, atol=1e-6)


def test_the_loss_is_the_squared_distance_to_the_merged_means(make: Make) -> None:
    ann, bob = make("ann"), make("bob")
    update = PrototypeSharing().teach(bob)
    means, _ = merge_means([compute_class_means(ann), reorder_means(update, ann.classes)])
    features, targets = ann.features(ann.examples()[0]), ann.examples()[1]
    wanted = (features - means[targets]).square().mean()
    assert torch.allclose(pulled(ann, [update], [12.0]), wanted, atol=1e-6)


def test_classes_are_matched_by_name(make: Make) -> None:
    ann = make("ann")
    bob = make("bob", classes=("blue", "violet", "red"))
    mean, count = reorder_means(PrototypeSharing().teach(bob), ann.classes)
    theirs, _ = compute_class_means(bob)
    assert torch.equal(mean[0], theirs[2])
    assert torch.equal(mean[2], theirs[0])
    assert count.tolist() == [4, 0, 4]
    stranger = make("cid", classes=("one", "two", "three"))
    with pytest.raises(KnowledgeUpdateError, match="cid and ann have no class in common"):
        PrototypeSharing().check(PrototypeSharing().teach(stranger), ann)


def test_a_class_that_no_teacher_has_keeps_its_own_mean(make: Make) -> None:
    ann, bob = make("ann"), make("bob", classes=("violet", "white", "red"))
    update = PrototypeSharing().teach(bob)
    PrototypeSharing().check(update, ann)
    assert bool(pulled(ann, [update], [12.0]).isfinite())


def test_rotated_means_of_another_width_count_as_the_originals(make: Make) -> None:
    ann, bob = make("ann"), make("bob", 20)
    same = PrototypeSharing().teach(bob)
    wide = make("wide", width=12)
    turn, _ = torch.linalg.qr(torch.randn(12, 8, generator=torch.Generator().manual_seed(0)))
    ann.place(bob.vector())
    own, _ = compute_class_means(ann)
    arrays = {"means": 3 * own @ turn.T + 1, "counts": same.arrays["counts"]}
    told = KnowledgeUpdate("wide", "t", "prototypes", 0, arrays, same.evidence, classes=ann.classes)
    mine = KnowledgeUpdate(
        "bob", "t", "prototypes", 0, {**arrays, "means": own}, same.evidence, classes=ann.classes
    )
    assert torch.allclose(pulled(ann, [told], [12.0]), pulled(ann, [mine], [12.0]), atol=1e-5)
    true = PrototypeSharing().teach(wide)
    PrototypeSharing().check(true, ann)
    assert pulled(ann, [true], [12.0]).item() > 0


def test_another_width_needs_two_common_classes(make: Make) -> None:
    ann, wide = make("ann"), make("wide", width=12, classes=("red", "pink", "grey"))
    with pytest.raises(
        KnowledgeUpdateError, match="Aligning features needs at least two classes in common"
    ):
        pulled(ann, [PrototypeSharing().teach(wide)], [12.0])


def test_exaggerated_counts_do_not_change_the_weight(make: Make) -> None:
    ann, bob = make("ann"), make("bob")
    true = PrototypeSharing().teach(bob)
    boast = KnowledgeUpdate(
        "bob",
        "colours",
        "prototypes",
        0,
        {"means": true.arrays["means"], "counts": true.arrays["counts"] * 1e9},
        true.evidence,
        classes=true.classes,
    )
    assert torch.allclose(pulled(ann, [boast], [12.0]), pulled(ann, [true], [12.0]), atol=1e-5)


@pytest.mark.parametrize(
    ("arrays", "words"),
    [
        ({"means": torch.ones(3)}, r"The update from eve needs means of shape \(classes"),
        (
            {"means": torch.ones(2, 8), "counts": torch.ones(3)},
            "mean and a count for each of 3 distinct classes, but has 2",
        ),
        (
            {"means": torch.ones(3, 8), "counts": -torch.ones(3)},
            "The update from eve has negative counts",
        ),
    ],
)
def test_updates_without_one_row_per_class_are_refused(
    make: Make, arrays: dict[str, Tensor], words: str
) -> None:
    ann = make("ann")
    update = KnowledgeUpdate("eve", "t", "prototypes", 0, arrays, Evidence(1), classes=ann.classes)
    with pytest.raises(KnowledgeUpdateError, match=words):
        PrototypeSharing().check(update, ann)
