"""A learner follows the rules of Apple's and Intel's GPUs. tests/gpu covers CUDA."""

from __future__ import annotations

import pytest
import torch
from torch import Tensor, nn, optim
from torch.utils.data import TensorDataset

from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.training.serialization import copy_to_cpu
from tests.support.stand_in_gpu import stand_in_gpu

INPUTS = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
PAIRS = TensorDataset(INPUTS, torch.arange(24) % 3)
WEIGHTS = torch.tensor([1.0, 2.0, 3.0])


def model() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), nn.LayerNorm(8), nn.Dropout(0.1), nn.Linear(8, 3))


TASK = Supervised("t", model, PAIRS, PAIRS, loss=nn.CrossEntropyLoss(weight=WEIGHTS))


def learner(device: str) -> ModelLearner:
    return ModelLearner(LearnerSetup(TASK, optim.AdamW, device=device))


def learn(taught: ModelLearner, *firsts: int) -> Tensor:
    for first in firsts:
        taught.step(range(first, first + 4))
    return taught.vector()


@pytest.mark.parametrize("pair", [("cuda", "mps"), ("mps", "cuda"), ("xpu", "mps")])
def test_a_state_moves_between_kinds_of_accelerators(pair: tuple[str, str]) -> None:
    with stand_in_gpu(pair[0]):
        learn(first := learner(pair[0]), 0)
        state = copy_to_cpu(first.weights()), copy_to_cpu(first.private_state())
        expected_N = learn(first, 4)
    with stand_in_gpu(pair[1]):
        (second := learner(pair[1])).restore(*state)
        assert torch.equal(learn(second, 4), expected_N)


def test_a_float64_model_stays_on_the_cpu_of_a_mac() -> None:
    pairs = TensorDataset(INPUTS.double(), PAIRS.tensors[1])
    task = Supervised("t", lambda: model().double(), pairs, pairs)
    with stand_in_gpu("mps"):
        taught = ModelLearner(LearnerSetup(task, optim.AdamW, device="mps"))
        assert (learn(taught, 0).dtype, taught.setup.device) == (torch.float64, "cpu")
