"""Layers are measured as stages of a pipeline, where the model is a chain."""

from __future__ import annotations

import functools
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from coterie.rounds.agents.profiling import layer_costs
from coterie.rounds.agents.profiling.layer_costs import MAX_LAYERS, layer_names, measure_layers
from coterie.tasks import Autoencoder, Clusters, Contrastive
from coterie.tasks.supervised import Supervised
from coterie.tasks.unsupervised.clusters import KMeans
from coterie.training.learner import LearnerSetup, ModelLearner
from tests.rounds.agents.conftest import run_on_virtual_clock
from tests.support.layer_costs import PAIRS, ROWS, body, learner, measured


class Branches(nn.Module):
    """It cannot be traced: what runs depends on the data."""

    def __init__(self) -> None:
        super().__init__()
        self.a, self.b = nn.Linear(8, 8), nn.Linear(8, 8)

    def forward(self, value: Tensor) -> Tensor:
        out: Tensor = self.b(value) if value.sum() > 0 else self.b(self.a(value))
        return out


@pytest.fixture(autouse=True)
def _small_models_count(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layer_costs, "MIN_MODEL_BYTES", 0)


def test_each_layer_is_reported_with_its_bytes() -> None:
    first, second = measured(learner(body))
    assert (first[0], second[0]) == ("0.0", "1")
    assert (first[2], second[2]) == (4 * (8 * 16 + 16), 4 * (16 * 4 + 4))
    assert (first[4], second[4]) == (4 * 16, 4 / 4)  # of a sample; the last hands on a loss
    assert first[3] >= 4 * (8 + 16)  # its inputs and what ReLU left


def test_forward_and_backward_are_timed_for_each_layer() -> None:
    # After a warm-up, of two layers: forward 0, forward 1, backward 1, backward 0; and again.
    first, second = measured(learner(body), lambda at: (1.0, 2.0, 4.0, 8.0)[(at - 1) % 4])
    assert (first[1], second[1]) == (9 / 4, 6 / 4)


def test_the_gradients_are_those_of_the_whole_model() -> None:
    plain = nn.Sequential(nn.Linear(8, 16), nn.ReLU(inplace=True), nn.Linear(16, 4))
    mine = learner(lambda: plain)
    measured(mine)
    found = [p.grad.clone() / (1 + layer_costs.NUM_PASSES) for p in plain.parameters()]  # type: ignore[union-attr]
    mine.gradient([0, 1, 2, 3])
    for grad, parameter in zip(found, plain.parameters(), strict=True):
        torch.testing.assert_close(grad, parameter.grad)


def test_many_layers_are_measured_in_groups() -> None:
    names = layer_names(nn.Sequential(*(nn.Linear(2, 2) for _ in range(100))))
    assert len(names) == MAX_LAYERS
    assert names[0] == "0"


def test_a_model_that_is_no_chain_has_no_layers() -> None:
    assert measured(learner(Branches)) == ()
    assert measured(learner(lambda: nn.Linear(8, 4))) == ()


def test_an_optimizer_with_a_closure_learns_in_no_pipeline() -> None:
    assert measured(learner(body, torch.optim.LBFGS)) == ()


@pytest.mark.parametrize(
    "task",
    [
        Supervised("t", body, PAIRS, PAIRS, predict=lambda model, data: (model(data[0]), data[1])),
        Supervised("t", body, PAIRS, PAIRS, loss=lambda predictions, targets: 1 / 0),
        Supervised("t", lambda: nn.Sequential(body(), nn.BatchNorm1d(4)), PAIRS, PAIRS),
    ],
    ids=["its own prediction", "a loss that fails", "a norm over the batch"],
)
def test_a_model_that_a_pipeline_would_change_is_not_measured(task: Supervised) -> None:
    assert measured(ModelLearner(LearnerSetup(task, lambda ps: torch.optim.SGD(ps, lr=0.1)))) == ()


def test_a_small_model_is_not_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(layer_costs, "MIN_MODEL_BYTES", 1 << 20)
    assert measured(learner(body)) == ()


def test_the_stages_of_a_requested_pipeline_are_always_measured(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(layer_costs, "MIN_MODEL_BYTES", 1 << 20)
    deep = learner(lambda: nn.Sequential(*(nn.Linear(8, 8) for _ in range(4))))
    first, second = run_on_virtual_clock(measure_layers(deep, [0, 1], ("3",)), lambda _: 1.0)
    assert (first[0], second[0]) == ("0", "3")
    assert first[2] == 3 * second[2]


def test_an_autoencoder_s_layers_are_those_of_a_pipeline() -> None:
    task = Autoencoder("t", lambda: nn.Sequential(nn.Linear(8, 3), nn.Linear(3, 8)), ROWS, ROWS)
    mine = ModelLearner(LearnerSetup(task, lambda parameters: torch.optim.SGD(parameters, lr=0.1)))
    assert [figures[0] for figures in measured(mine)] == ["0", "1"]
    found = [p.grad.clone() / (1 + layer_costs.NUM_PASSES) for p in mine.model.parameters()]  # type: ignore[union-attr]
    mine.gradient([0, 1, 2, 3])
    for grad, parameter in zip(found, mine.model.parameters(), strict=True):
        torch.testing.assert_close(grad, parameter.grad)


@pytest.mark.parametrize(
    "task",
    [
        Contrastive("t", body, ROWS, ROWS),
        Clusters("t", functools.partial(KMeans, num=2), ROWS, ROWS),
    ],
    ids=["contrastive", "clusters"],
)
def test_tasks_without_layers_or_with_coupled_samples_are_not_measured(task: Any) -> None:
    assert measured(ModelLearner(LearnerSetup(task, lambda ps: torch.optim.SGD(ps, lr=0.1)))) == ()
