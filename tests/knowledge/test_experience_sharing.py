"""Sharing samples and transitions."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import pytest
import torch
from torch import Tensor

from coterie.errors import KnowledgeUpdateError
from coterie.knowledge import (
    AcceptAll,
    Evidence,
    ExchangeSettings,
    KnowledgeExchange,
    KnowledgeUpdate,
    ToyStudent,
)
from coterie.knowledge.experience_sharing import (
    SampleSharing,
    TransitionSharing,
    draw_balanced,
    select_top_priority,
)
from tests.knowledge.conftest import NUM_INPUTS, Make


def test_shared_samples_are_balanced_over_classes(make: Make) -> None:
    targets = torch.tensor([0] * 9 + [1] * 2 + [2] * 5)
    chosen = draw_balanced(targets, 9, seed=3)
    assert targets[chosen].bincount().tolist() == [4, 2, 3] or sorted(
        targets[chosen].bincount().tolist()
    ) == [2, 3, 4]
    assert len(set(draw_balanced(targets, 99, seed=0).tolist())) == 16
    ann = make("ann", each=4)
    update = SampleSharing(6).teach(ann)
    assert update.arrays["targets"].bincount().tolist() == [2, 2, 2]


def test_shared_samples_help_a_student_with_few(make: Make) -> None:
    bob = make("bob", each=20)
    update = SampleSharing(60).teach(bob)
    gains = []
    for name in ("ann", "cid", "dan"):
        scores = []
        for updates in ([], [update]):
            student = make(name, each=1)
            if updates:
                SampleSharing().check(update, student)
                SampleSharing().integrate(updates, [12.0], student).apply(student)
            for _ in range(40):
                student.step()
            scores.append(float(student.held_out().mean()))
        gains.append(scores[1] - scores[0])
    assert min(gains) > 0


def test_samples_are_matched_by_class_name_and_checked(make: Make) -> None:
    ann = make("ann", each=2)
    turned = make("bob", classes=("blue", "pink", "red"))
    update = SampleSharing().teach(turned)
    SampleSharing().check(update, ann)
    strangers = SampleSharing().teach(make("cid", classes=("x", "y", "z")))
    with pytest.raises(KnowledgeUpdateError, match="cid sent no samples of any class that ann has"):
        SampleSharing().check(strangers, ann)
    shape = KnowledgeUpdate(
        "eve",
        "t",
        "samples",
        0,
        {"inputs": torch.ones(2, 9), "targets": torch.tensor([0, 1])},
        Evidence(2),
        classes=ann.classes,
    )
    with pytest.raises(
        KnowledgeUpdateError, match=r"The samples from eve are \(9,\) torch\.float32"
    ):
        SampleSharing().check(shape, ann)
    wrong = KnowledgeUpdate(
        "eve",
        "t",
        "samples",
        0,
        {"inputs": torch.ones(2, NUM_INPUTS), "targets": torch.tensor([0, 7])},
        Evidence(2),
        classes=ann.classes,
    )
    with pytest.raises(KnowledgeUpdateError, match="or targets outside its 3 classes"):
        SampleSharing().check(wrong, ann)


class ReplayToyStudent(ToyStudent):
    """A student that also keeps transitions."""

    def __init__(self, *given: Any) -> None:
        super().__init__(*given)
        self.kept: dict[str, Tensor] = {
            "state": torch.zeros(0, dtype=torch.long),
            "reward": torch.zeros(0),
            "priority": torch.zeros(0),
        }

    def transitions(self) -> Mapping[str, Tensor]:
        return self.kept

    def absorb(self, transitions: Mapping[str, Tensor]) -> None:
        self.kept = {name: torch.cat([self.kept[name], transitions[name]]) for name in self.kept}


def replay_student(make: Make, name: str, num: int) -> ReplayToyStudent:
    student = ReplayToyStudent(name, make(name).course)
    surprise = torch.rand(num, generator=torch.Generator().manual_seed(num))
    student.absorb({"state": torch.arange(num), "reward": torch.ones(num), "priority": surprise})
    return student


def test_transitions_of_the_highest_priority_are_shared(make: Make) -> None:
    ann, bob = replay_student(make, "ann", 10), replay_student(make, "bob", 50)
    teacher = KnowledgeExchange(bob, [TransitionSharing(part=0.2)])
    student = KnowledgeExchange(ann, [TransitionSharing()], ExchangeSettings(AcceptAll()))
    updates, _ = teacher.teach()
    events = student.learn(updates)
    assert [event.kind for event in events] == ["lesson_taken"]
    assert len(ann.kept["state"]) == 20
    best = set(bob.kept["priority"].sort(descending=True).indices[:10].tolist())
    assert set(ann.kept["state"][10:].tolist()) == best
    assert student.learn([]) == []


def test_transitions_of_other_shapes_are_refused(make: Make) -> None:
    ann = replay_student(make, "ann", 10)
    arrays = {"state": torch.ones(3), "reward": torch.ones(3), "priority": torch.ones(3)}
    update = KnowledgeUpdate("eve", "t", "transitions", 0, arrays, Evidence(3))
    with pytest.raises(
        KnowledgeUpdateError, match=r"state is \(\(\), torch\.float32\) instead of \(\(\)"
    ):
        TransitionSharing().check(update, ann)
    uneven = {**ann.kept, "reward": torch.ones(2)}
    with pytest.raises(KnowledgeUpdateError, match="The arrays from eve have different lengths"):
        TransitionSharing().check(
            KnowledgeUpdate("eve", "t", "transitions", 0, uneven, Evidence(3)), ann
        )
    with pytest.raises(
        KnowledgeUpdateError, match="bob is of type ToyStudent, which does not keep transitions"
    ):
        TransitionSharing().teach(make("bob"))
    with pytest.raises(
        KnowledgeUpdateError, match="new has no transitions with a priority to share"
    ):
        TransitionSharing().teach(replay_student(make, "new", 0))


def test_equal_priorities_keep_their_order() -> None:
    arrays = {"x": torch.arange(4), "priority": torch.tensor([1.0, 2.0, 1.0, 2.0])}
    assert select_top_priority(arrays, 3)["x"].tolist() == [1, 3, 0]
