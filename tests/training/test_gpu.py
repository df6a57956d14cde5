"""A learner computes the same on a GPU, here one made of main memory, and leaves nothing behind."""

from __future__ import annotations

import math
from collections.abc import Iterator
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn, optim
from torch.utils.data import TensorDataset

from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.training.serialization import copy_to_cpu
from coterie.types import Batch
from tests.support.stand_in_gpu import GpuTensor, stand_in_gpu

INPUTS = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
PAIRS = TensorDataset(INPUTS, torch.arange(24) % 3)
WEIGHTS = torch.tensor([1.0, 2.0, 3.0])


def model() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), nn.LayerNorm(8), nn.Dropout(0.1), nn.Linear(8, 3))


TASK = Supervised("t", model, PAIRS, PAIRS, loss=nn.CrossEntropyLoss(weight=WEIGHTS))
OPTIMIZERS: dict[str, Any] = {
    "sgd": partial(optim.SGD, lr=0.1, momentum=0.9),
    "adam": optim.AdamW,
    "adagrad": partial(optim.Adagrad, lr=0.1),
    "lbfgs": partial(optim.LBFGS, max_iter=2),
}


@pytest.fixture(autouse=True)
def _gpu() -> Iterator[None]:
    with stand_in_gpu():
        yield


def learner(device: str, optimizer: str = "adam") -> ModelLearner:
    return ModelLearner(LearnerSetup(TASK, OPTIMIZERS[optimizer], device=device))


def learn(taught: ModelLearner, *firsts: int) -> Tensor:
    for first in firsts:
        taught.step(range(first, first + 4))
    return taught.vector()


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_steps_are_those_of_the_cpu(optimizer: str) -> None:
    learned = [learn(learner(device, optimizer), 0, 4, 8) for device in ("cpu", "cuda")]
    assert torch.equal(*learned)


def test_gradients_stay_on_the_gpu_and_parameters_come_as_copies() -> None:
    taught = learner("cuda")
    _, gradient_N = taught.gradient(range(8))
    sent_N, parts = taught.next_send_buffer(), list[Tensor]()
    taught.stream_gradient(range(8), sent_N, 1.0, parts.append)
    taught.apply_gradient(gradient_N)
    assert all(isinstance(each, GpuTensor) for each in (gradient_N, sent_N, *parts))
    assert type(taught.vector()) is Tensor
    taught.apply_gradient(gradient_N.cpu())  # as a transform of main memory returns it


@pytest.mark.parametrize("pair", [("cpu", "cuda"), ("cuda", "cpu")])
@pytest.mark.parametrize("optimizer", ["adam", "adagrad"])
def test_a_state_goes_on_on_another_device(pair: tuple[str, str], optimizer: str) -> None:
    first, second = (learner(device, optimizer) for device in pair)
    learn(first, 0, 4)
    second.restore(first.weights(), copy_to_cpu(first.private_state()))
    assert torch.equal(learn(first, 8), learn(second, 8))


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


def test_stages_compute_on_the_gpu() -> None:
    taught = learner("cuda")
    first, second = taught.stages(("3",))
    batch: Batch = taught.fetch(range(4))
    loss = taught.criterion(second.module(*first.module(batch.data[0])), batch.data[1])
    assert isinstance(loss, GpuTensor)
    assert math.isfinite(loss.detach())


def test_a_scratch_copy_leaves_the_gpu_s_random_numbers() -> None:
    taught = learner("cuda")
    before = torch.cuda.default_generators[0].manual_seed(7).get_state()
    taught.scratch_copy()
    assert torch.equal(torch.cuda.default_generators[0].get_state(), before)
