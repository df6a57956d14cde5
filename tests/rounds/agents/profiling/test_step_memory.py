"""The memory of a step is estimated without allocating it."""

from __future__ import annotations

import math

import pytest
import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from coterie.cluster.transport.control.messages import ProbeSteps, StepProfile
from coterie.rounds.agents.profiling.speed import OVERHEAD_FACTOR, UNCHECKED_FRACTION, probe_steps
from coterie.rounds.agents.profiling.step_memory import step_bytes
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner
from tests.rounds.agents.conftest import run_on_virtual_clock

IMAGES = TensorDataset(torch.randn(40, 3, 16, 16), torch.zeros(40, dtype=torch.long))


class Halts(nn.Module):
    """A model whose forward pass depends on values."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Linear(3 * 16 * 16, 2)

    def forward(self, images: Tensor) -> Tensor:
        out: Tensor = self.body(images.flatten(1))
        return out if out.sum().item() > 0 else -out


def perceptron() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(768, 256), nn.ReLU(), nn.Linear(256, 2))


def convolutions() -> nn.Module:
    body = (nn.Conv2d(3, 8, 3, padding=1), nn.BatchNorm2d(8), nn.ReLU(), nn.MaxPool2d(2))
    return nn.Sequential(*body, nn.Dropout(), nn.Flatten(), nn.Linear(512, 2))


def learner(model: type[nn.Module] | object) -> ModelLearner:
    task = Supervised("t", model, IMAGES, IMAGES)  # type: ignore[arg-type]
    return ModelLearner(LearnerSetup(task, lambda parameters: torch.optim.Adam(parameters)))


def probe(mine: ModelLearner, free_bytes: float = math.inf) -> StepProfile:
    probed = run_on_virtual_clock(
        probe_steps(mine, ProbeSteps(batch_sizes=(4, 32), seconds=0.0), free_bytes),
        lambda sizes: 0.01,
    )
    assert isinstance(probed, StepProfile)
    return probed


@pytest.mark.slow
@pytest.mark.parametrize("model", [perceptron, convolutions])
def test_a_sample_takes_one_to_three_times_what_it_saves(model: object) -> None:
    mine = learner(model)
    _, per_sample = step_bytes(mine, (4_000, 16_000))
    kept = probe(mine)
    assert kept.bytes_per_sample <= per_sample <= 3 * kept.bytes_per_sample


def test_estimating_huge_batches_changes_nothing() -> None:
    mine = learner(convolutions)
    weights, dice = mine.weights(), torch.get_rng_state()
    _, per_sample = step_bytes(mine, (10**6, 10**9))
    assert 1e12 < 1e9 * per_sample < 1e15
    assert all(torch.equal(weights[name], value) for name, value in mine.weights().items())
    assert torch.equal(torch.get_rng_state(), dice)
    assert all(p.grad is None for p in mine.model.parameters())


@pytest.mark.slow
def test_a_batch_that_does_not_fit_is_not_tried() -> None:
    mine = learner(convolutions)
    _, per_sample = step_bytes(mine, (4_000, 16_000))
    probed = probe(mine, free_bytes=20 * OVERHEAD_FACTOR * per_sample)
    small, most = sorted({size for size, _ in probed.timings})
    assert small == 4 < most <= 0.8 * 20
    assert probed.bytes_per_sample == pytest.approx(OVERHEAD_FACTOR * per_sample, rel=0.3)
    assert probed.warning == ""


def test_a_model_that_depends_on_values_is_measured_in_real_steps() -> None:
    mine = learner(Halts)
    usual = probe(mine)
    crowded = probe(mine, free_bytes=usual.fixed_bytes / UNCHECKED_FRACTION)
    assert {size for size, _ in crowded.timings} == {4, 32}
    assert crowded.bytes_per_sample == usual.bytes_per_sample > 0
    assert "The model cannot run on tensors without values" in crowded.warning
    assert usual.warning == ""


@pytest.mark.slow
def test_the_estimate_has_room_for_gradients_however_large_the_batches() -> None:
    pairs = TensorDataset(torch.zeros(4, 100), torch.zeros(4, dtype=torch.long))
    task = Supervised(
        "t", lambda: nn.Sequential(*(nn.Linear(100, 100) for _ in range(30))), pairs, pairs
    )
    mine = ModelLearner(LearnerSetup(task, torch.optim.AdamW))
    fixed_bytes, _ = step_bytes(mine, (10_000, 40_000))
    assert fixed_bytes == pytest.approx(16 * mine.layout.size, rel=0.05)
