from __future__ import annotations

import functools
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from coterie.errors import CheckpointError, JobError, KnowledgeUpdateError, TrainingError
from coterie.knowledge import (
    AcceptanceTest,
    KnowledgeExchange,
    MemoryUpdateStore,
    ParameterFusion,
    cross_loss_row,
)
from coterie.knowledge import PrototypeSharing as Means
from coterie.knowledge.student import Student, StudentBatch
from coterie.separate.agents.task_adapter import split_held_out
from coterie.separate.agents.task_learner import StudentSettings, TaskStudent
from coterie.tasks.prototypes import Prototypes
from coterie.tasks.supervised import Supervised
from coterie.tasks.unsupervised.autoencoder import Autoencoder
from coterie.training.learner import LearnerSetup


def net() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Dropout(0.2), nn.Linear(6, 2))


def samples(num: int = 40) -> TensorDataset:
    inputs = torch.randn(num, 4, generator=torch.Generator().manual_seed(0))
    return TensorDataset(inputs, (inputs.sum(1) > 0).long())


def student(
    name: str = "greek", held_out: float = 0.0, model: Any = net, **about: Any
) -> TaskStudent:
    task = Supervised("script", model, samples(), samples())
    setup = LearnerSetup(task, functools.partial(torch.optim.Adam, lr=0.01))
    return TaskStudent(
        setup, StudentSettings(name, "script", 8, held_out_fraction=held_out, **about)
    )


def test_it_implements_the_student_protocol() -> None:
    learner: Student = student()
    assert learner.layout.names == ("trunk.0.weight", "trunk.0.bias", "head.weight", "head.bias")
    assert learner.classes == ("script/0", "script/1")
    assert learner.features(torch.zeros(3, 4)).shape == (3, 6)
    assert learner.predictions(torch.zeros(3, 4)).shape == (3, 2)
    assert learner.num_samples == 40


def test_a_module_called_head_is_the_head_and_names_of_a_trunk_stay() -> None:
    class Named(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.head, self.trunk = nn.Linear(6, 2), nn.Linear(4, 6)

        def forward(self, inputs: Tensor) -> Tensor:
            return self.head(self.trunk(inputs))

    learner = student(model=Named)
    assert learner.layout.names == ("head.weight", "head.bias", "trunk.weight", "trunk.bias")


def test_each_sample_is_learned_once_in_an_epoch_and_learners_begin_alike() -> None:
    one, other = student(), student("greek-2")
    assert torch.equal(one.vector(), other.vector())
    for _ in range(5):
        one.step()
    assert (one.data_epoch, one.position, one.num_samples_seen) == (1, 0, 40)
    assert one.num_epochs == 1.0


def test_held_out_samples_are_not_learned() -> None:
    learner = student(held_out=0.25)
    assert (learner.num_samples, learner.held_out().shape) == (30, (10,))
    held = {tuple(x.tolist()) for x in samples().tensors[0]} - {
        tuple(x.tolist()) for x in learner.examples()[0]
    }
    assert len(held) == 10
    assert student().held_out().numel() == 0


def test_a_snapshot_and_its_files_resume_exactly() -> None:
    first = student(held_out=0.2)
    for _ in range(7):
        first.step()
    kept, files = first.snapshot(), first.files()
    ahead = [first.step() for _ in range(9)]
    first.restore(kept)
    assert [first.step() for _ in range(9)] == ahead
    second = student(held_out=0.2)
    second.resume(files)
    assert [second.step() for _ in range(9)] == ahead
    assert torch.equal(first.vector(), second.vector())


def test_files_of_another_are_refused() -> None:
    with pytest.raises(CheckpointError, match="saved model or state of greek is missing"):
        student().resume(student("latin").files())


def test_auxiliary_losses_are_added_and_removed() -> None:
    learner, seen = student(), []

    def pull(student: Student, batch: StudentBatch) -> Tensor:
        seen.append((student.name, batch.features_BD.shape, batch.features_BD.requires_grad))
        return batch.features_BD.square().mean()

    learner.attend("pull", pull)
    learner.step()
    learner.attend("pull", None)
    learner.step()
    assert seen == [("greek", (8, 6), True)]


def test_evaluation_changes_nothing() -> None:
    looked, plain = student(held_out=0.2), student(held_out=0.2)
    with torch.no_grad():
        looked.features(torch.zeros(2, 4))
        looked.predictions(torch.zeros(2, 4))
    looked.held_out()
    looked.score()
    assert looked.model.training
    assert [looked.step() for _ in range(3)] == [plain.step() for _ in range(3)]


def assert_learns_from_an_update(
    teacher: KnowledgeExchange, learner: KnowledgeExchange, store: MemoryUpdateStore
) -> None:
    for _ in range(30):
        teacher.student.step()
    teacher.meet(store)
    before = learner.student.held_out().mean()
    [event, *_] = learner.meet(store)
    assert event.kind == "lesson_taken"
    assert learner.student.held_out().mean() > before


def test_a_knowledge_exchange_updates_it() -> None:
    store, names = MemoryUpdateStore(), ("greek", "latin")
    studies = [
        KnowledgeExchange(student(name, held_out=0.2), [ParameterFusion(part="*")])
        for name in names
    ]
    assert_learns_from_an_update(*studies, store)
    assert isinstance(studies[1].rules.gate, AcceptanceTest)


def test_a_head_may_be_called_by_keyword_or_not_at_all() -> None:
    class Odd(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.body, self.head, self.other = nn.Linear(4, 6), nn.Linear(6, 2), nn.Linear(6, 2)

        def forward(self, inputs: Tensor) -> Tensor:
            logits: Tensor = self.head(input=self.body(inputs))
            return logits

    learner = student(model=Odd)
    assert learner.features(torch.zeros(3, 4)).shape == (3, 6)

    class Spare(Odd):
        def forward(self, inputs: Tensor) -> Tensor:
            logits: Tensor = self.other(self.body(inputs))
            return logits

    learner = student(model=Spare)
    with pytest.raises(
        KnowledgeUpdateError, match="The model of script never calls its head, head"
    ):
        learner.features(torch.zeros(3, 4))
    learner.attend("labels", lambda student, batch: student.predictions(batch.inputs_B).sum() * 0)
    learner.step()  # a loss that needs no features


def test_other_kinds_of_tasks_and_samples_are_refused() -> None:
    task = Autoencoder("a", net, samples(), samples())
    with pytest.raises(JobError, match="type Autoencoder cannot be one of several"):
        TaskStudent(LearnerSetup(task, torch.optim.Adam), StudentSettings("a", "a", 8))
    named = [({"x": torch.zeros(4)}, 0)] * 4

    def predict(model: nn.Module, batch: Any) -> tuple[Tensor, Tensor]:
        return model(batch[0]["x"]), batch[1]

    odd = Supervised("odd", net, named, named, predict=predict)
    learner = TaskStudent(LearnerSetup(odd, torch.optim.Adam), StudentSettings("odd", "odd", 2))
    learner.step()
    with pytest.raises(TrainingError, match="needs samples of \\(input, target\\) tensors"):
        learner.examples()


def drawings(labels: tuple[int, ...] = (3, 5, 8), num: int = 5, seed: int = 0) -> TensorDataset:
    """Few samples of classes that are far apart."""
    drawn = torch.Generator().manual_seed(seed)
    class_indices = torch.arange(len(labels)).repeat_interleave(num)
    inputs = 2 * torch.eye(len(labels), 6)[class_indices] + torch.randn(
        len(class_indices), 6, generator=drawn
    )
    return TensorDataset(inputs, torch.tensor(labels)[class_indices])


def trunk() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 4))


def nearest(name: str, seed: int = 0, num: int = 5, **about: Any) -> TaskStudent:
    task = Prototypes(name, trunk, drawings(num=num, seed=seed), drawings(seed=9), ways=3, shots=2)
    setup = LearnerSetup(task, functools.partial(torch.optim.Adam, lr=0.01))
    return TaskStudent(setup, StudentSettings(name, name, 6, **{"held_out_fraction": 0.2, **about}))


def test_a_student_of_prototypes_predicts_by_class_means() -> None:
    learner: Student = nearest("kata")
    assert set(learner.layout.names) == set(learner.layout.select("trunk.*").names)
    assert learner.classes == ("kata/3", "kata/5", "kata/8")
    inputs, class_indices = learner.examples()
    assert (learner.num_samples, learner.held_out().shape) == (12, (3,))  # one of each class
    assert class_indices.bincount().tolist() == [4, 4, 4]
    assert learner.features(inputs).shape == (12, 4)
    means = torch.stack([learner.features(inputs[class_indices == c]).mean(0) for c in range(3)])
    predicted = learner.predictions(inputs).argmax(1)
    assert torch.equal(predicted, torch.cdist(learner.features(inputs), means).argmin(1))
    held = {tuple(x.tolist()) for x in drawings().tensors[0]} - {tuple(x.tolist()) for x in inputs}
    assert len(held) == 3
    assert float(learner.loss(inputs, class_indices).detach()) > 0


def test_prototypes_hold_out_samples_but_keep_two_of_each_class() -> None:
    learner = nearest("kata")
    seen: list[Tensor] = []
    learner.attend(
        "look", lambda student, batch: seen.append(batch.inputs_B) or batch.targets_B.sum()
    )
    for _ in range(20):
        learner.step()
    learned = {tuple(x.tolist()) for x in learner.examples()[0]}
    assert {tuple(x.tolist()) for x in torch.cat(seen)} == learned
    assert nearest("kata", num=2).held_out().numel() == 0
    assert nearest("kata", held_out_fraction=0.0).num_samples == 15


def test_prototypes_resume_elsewhere_bit_for_bit() -> None:
    first, second = nearest("kata"), nearest("kata")
    for _ in range(5):
        first.step()
    second.resume(first.files())
    assert [second.step() for _ in range(9)] == [first.step() for _ in range(9)]
    assert torch.equal(first.held_out(), second.held_out())


def test_prototypes_of_other_classes_fuse_parameters() -> None:
    store, names = MemoryUpdateStore(), ("kata", "hira")
    studies = [
        KnowledgeExchange(nearest(name, seed), [ParameterFusion()])
        for seed, name in enumerate(names)
    ]
    assert_learns_from_an_update(*studies, store)
    row = cross_loss_row(studies[1].student, [ParameterFusion(part="*").teach(studies[0].student)])
    assert row["kata"][0] > 0  # by its own means, whatever the teacher's classes are


def test_prototypes_teach_the_means_of_classes_that_others_have_too() -> None:
    store, called = MemoryUpdateStore(), ("a", "b", "c")
    studies = [
        KnowledgeExchange(nearest(name, seed, class_names=called), [Means()])
        for seed, name in enumerate("xy")
    ]
    for study in studies:
        study.student.step()
    studies[0].meet(store)
    assert {event.kind for event in studies[1].meet(store)} <= {"lesson_taken", "lesson_refused"}
    stranger = KnowledgeExchange(nearest("z"), [Means()])
    assert "and z have no class in common" in stranger.meet(store)[0].reason
    with pytest.raises(JobError, match="The task z has 3 labels, but `classes` names"):
        _ = nearest("z", class_names=("a", "b")).classes


def test_examples_are_where_the_model_is() -> None:
    learner, other = student(), student("latin")
    update = Means().teach(other)
    assert learner.classes
    learner.model.to("meta")
    inputs_B, class_indices_B = learner.examples()
    assert (inputs_B.device.type, class_indices_B.device.type) == ("meta", "meta")
    Means().integrate([update], [1.0], learner)  # of two devices torch would not take the sum


@pytest.mark.parametrize("kind", [Supervised, Prototypes])
def test_duplicates_stay_on_one_side_of_the_split(kind: Any) -> None:
    copies = TensorDataset(*samples()[torch.arange(120) % 40])
    setup = LearnerSetup(kind("a", net, copies, copies), torch.optim.Adam)
    settings = StudentSettings("a", "a", 8, held_out_fraction=0.25, keeps_duplicates=True)
    inputs, _ = TaskStudent(setup, settings).adapter.examples(120)
    assert 90 <= len(inputs) == 3 * len(inputs.unique(dim=0)) <= 96


def test_without_duplicates_the_split_is_that_of_stored_runs() -> None:
    order = np.random.default_rng(5).permutation(20).tolist()
    assert split_held_out([0] * 20, 0.2, 5, 1) == (order[:4], order[4:])


def test_duplicates_of_different_classes_are_trained_on() -> None:
    first_N = np.array([0, 1, 2, 0, 1, 1])
    assert split_held_out([0, 0, 0, 1, 1, 1], 0.5, 0, 2, first_N)[0] == [2]
