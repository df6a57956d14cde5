"""Softmax classifiers that train through prototypes, and the test of whether a task is one."""

from __future__ import annotations

import functools
from typing import Any

import pytest
import safetensors.torch
import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from coterie.combine import class_means
from coterie.errors import KnowledgeUpdateError
from coterie.knowledge.nearest_mean import leave_one_out_logits, linear_head
from coterie.separate.agents.classifier import inspect_classifier
from coterie.separate.agents.prototype_student import PrototypeStudent
from coterie.separate.agents.task_learner import StudentSettings, TaskStudent
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup

INPUTS = torch.randn(12, 4, generator=torch.Generator().manual_seed(0))
LABELS = torch.arange(12) % 3


def net(*last: nn.Module, bias: bool = True) -> nn.Module:
    layers = nn.Linear(4, 6), nn.BatchNorm1d(6), nn.ReLU(), nn.Dropout(0.1), nn.Linear(6, 4, bias)
    return nn.Sequential(*layers, *last)


class Misnamed(nn.Module):
    """Its head is neither called `head` nor registered last."""

    def __init__(self, has_shortcut: bool = False) -> None:
        super().__init__()
        self.body = nn.Linear(6, 4)
        self.head = nn.Linear(4, 6)
        self.has_shortcut = has_shortcut

    def forward(self, inputs: Tensor) -> Tensor:
        return self.body(input=self.head(inputs).relu()) + self.has_shortcut * inputs


def setup(model: Any = net, labels: Tensor = LABELS, **options: Any) -> LearnerSetup:
    samples = TensorDataset(INPUTS[torch.arange(len(labels)) % len(INPUTS)], labels)
    task = Supervised("ann", model, samples, samples, **options)
    return LearnerSetup(task, functools.partial(torch.optim.Adam, lr=0.01))


def student() -> PrototypeStudent:
    learner = PrototypeStudent(
        setup(), StudentSettings("ann", "ann", 4), inspect_classifier(setup())
    )
    learner.uses_prototypes = True
    return learner


@pytest.mark.parametrize(
    ("options", "head"),
    [
        ({"model": Misnamed}, "body"),
        ({"model": lambda: net(nn.LogSoftmax(1)), "loss": F.nll_loss}, "4"),
        ({"loss": nn.CrossEntropyLoss()}, "4"),
    ],
)
def test_the_head_is_the_layer_whose_outputs_are_the_logits(options: Any, head: str) -> None:
    assert inspect_classifier(setup(**options)).head_name == head


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ({"model": lambda: Misnamed(has_shortcut=True)}, "not the plain cross-entropy"),
        ({"model": lambda: net(nn.Softmax(1))}, "not the plain cross-entropy"),
        ({"loss": nn.CrossEntropyLoss(label_smoothing=0.05)}, "not the plain cross-entropy"),
        ({"loss": nn.CrossEntropyLoss(torch.arange(1.0, 5))}, "not the plain cross-entropy"),
        ({"model": lambda: net(bias=False)}, "no trainable weight and bias"),
        ({"model": lambda: nn.Linear(4, 3)}, "nothing but the last layer"),
        ({"model": lambda: nn.BatchNorm1d(4)}, "does not end in a linear layer"),
        ({"labels": LABELS.float()}, "not one class index"),
        ({"labels": torch.tensor([0, 0, 1])}, "a class with only one sample"),
        ({"labels": torch.arange(102) % 2}, "more than 50 samples per class"),
        ({"model": lambda: nn.Linear(5, 3)}, "it cannot be tested: RuntimeError"),
    ],
)
def test_other_tasks_are_refused_with_a_reason(options: Any, reason: str) -> None:
    with pytest.raises(KnowledgeUpdateError, match=reason):
        inspect_classifier(setup(**options))


def test_a_sample_is_compared_with_the_means_of_the_other_samples() -> None:
    logits, _ = leave_one_out_logits(INPUTS, LABELS)
    distances = (INPUTS[0] - class_means(INPUTS[1:], LABELS[1:], 3)[0]).square().sum(1)
    assert torch.allclose(logits[0] / logits[0, 0], distances / distances[0], atol=1e-5)


def test_the_head_prefers_frequent_classes_and_never_predicts_absent_ones() -> None:
    weight, bias = linear_head(torch.tensor([[1.0], [1.0], [3.0]]), torch.tensor([0, 0, 2]), 3)
    probabilities = (2 * weight[:, 0] + bias).softmax(0)
    assert probabilities.tolist() == pytest.approx([2 / 3, 0, 1 / 3], abs=1e-4)


def test_the_saved_model_is_the_users_own_and_predicts_the_nearest_mean() -> None:
    learner = student()
    for _ in range(5):
        learner.step()
    model = net().eval()
    model.load_state_dict(safetensors.torch.load(learner.files()["ann/model.safetensors"]))
    features = model[:-1](INPUTS)
    nearest = torch.cdist(features, class_means(features, LABELS, 3)[0]).argmin(1)
    assert torch.equal(model(INPUTS).argmax(1), nearest)
    loss = F.cross_entropy(model(INPUTS), LABELS).item()
    assert learner.score()["test_loss"] == pytest.approx(loss, rel=1e-4)


def test_it_resumes_through_prototypes_bit_for_bit() -> None:
    first = student()
    second = student()
    second.uses_prototypes = False
    for _ in range(4):
        first.step()
    second.resume(first.files())
    assert [second.step() for _ in range(4)] == [first.step() for _ in range(4)]
    assert second.files() == first.files()


def test_a_learner_resumes_late_in_an_epoch_that_has_become_shorter() -> None:
    second = TaskStudent(setup(Misnamed), StudentSettings("ann", "ann", 4, held_out_fraction=0.5))
    first = TaskStudent(setup(Misnamed), StudentSettings("ann", "ann", 4))
    for _ in range(2):
        first.step()
    second.resume(first.files())
    second.step()
    assert second.data_epoch == 1
