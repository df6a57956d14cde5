"""A learner computes the same on a GPU as on the CPU, and leaves no tensor behind."""

from __future__ import annotations

import math
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn, optim
from torch.utils.data import DataLoader, TensorDataset

import coterie
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.training.parameter_vector import ParameterVector
from coterie.training.serialization import copy_to_cpu
from coterie.types import Batch
from tests.support import layer_costs

INPUTS = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
PAIRS = TensorDataset(INPUTS, torch.arange(24) % 3)
WEIGHTS = torch.tensor([1.0, 2.0, 3.0])


def model() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), nn.LayerNorm(8), nn.Tanh(), nn.Linear(8, 3))


TASK = Supervised("t", model, PAIRS, PAIRS, loss=nn.CrossEntropyLoss(weight=WEIGHTS))
OPTIMIZERS: dict[str, Any] = {
    "sgd": partial(optim.SGD, lr=0.1, momentum=0.9),
    "adam": optim.AdamW,
    "adagrad": partial(optim.Adagrad, lr=0.1),
    "lbfgs": partial(optim.LBFGS, max_iter=2),
}


def learner(device: str, optimizer: str = "adam") -> ModelLearner:
    return ModelLearner(LearnerSetup(TASK, OPTIMIZERS[optimizer], device=device))


def learn(taught: ModelLearner, *firsts: int) -> Tensor:
    for first in firsts:
        taught.step(range(first, first + 4))
    return taught.vector()


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_steps_are_those_of_the_cpu(optimizer: str) -> None:
    learned = [learn(learner(device, optimizer), 0, 4, 8) for device in ("cpu", "cuda")]
    torch.testing.assert_close(*learned)


def test_gradients_stay_on_the_gpu_and_parameters_come_as_copies() -> None:
    taught = learner("cuda")
    _, gradient_N = taught.gradient(range(8))
    sent_N, parts = taught.next_send_buffer(), list[Tensor]()
    taught.stream_gradient(range(8), sent_N, 1.0, parts.append)
    taught.apply_gradient(gradient_N)
    assert all(each.is_cuda for each in (gradient_N, sent_N, *parts))
    assert taught.vector().is_cpu
    taught.apply_gradient(gradient_N.cpu())  # as a transform of main memory returns it


@pytest.mark.parametrize("pair", [("cpu", "cuda"), ("cuda", "cpu")])
@pytest.mark.parametrize("optimizer", ["adam", "adagrad"])
def test_a_state_goes_on_on_another_device(pair: tuple[str, str], optimizer: str) -> None:
    first, second = (learner(device, optimizer) for device in pair)
    learn(first, 0, 4)
    second.restore(first.weights(), copy_to_cpu(first.private_state()))
    torch.testing.assert_close(learn(first, 8), learn(second, 8))


def test_stages_compute_on_the_gpu() -> None:
    taught = learner("cuda")
    first, second = taught.stages(("3",))
    batch: Batch = taught.fetch(range(4))
    loss = taught.criterion(second.module(*first.module(batch.data[0])), batch.data[1])
    assert loss.is_cuda
    assert math.isfinite(loss.detach())


def test_a_scratch_copy_leaves_the_gpu_s_random_numbers() -> None:
    taught = learner("cuda")
    before = torch.cuda.default_generators[0].manual_seed(7).get_state()
    taught.scratch_copy()
    assert torch.equal(torch.cuda.default_generators[0].get_state(), before)


def test_layers_are_measured_on_the_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("coterie.rounds.agents.profiling.layer_costs.MIN_MODEL_BYTES", 0)
    measured = layer_costs.measured(layer_costs.learner(layer_costs.body, device="cuda"))
    assert [name for name, *_ in measured] == ["0.0", "1"]


def test_an_optimizer_s_state_follows_a_script_s_model_to_the_gpu() -> None:
    """Adagrad's is made with the optimizer, when the model is still on the CPU."""
    network = model()
    adagrad = optim.Adagrad(network.parameters())
    _, _, loader = coterie.join().prepare(network, adagrad, DataLoader(PAIRS, batch_size=8))
    for inputs, labels in loader:
        nn.functional.cross_entropy(network(inputs), labels).backward()
        adagrad.step()
    assert all(state["sum"].is_cuda for state in adagrad.state.values())


def test_a_script_keeps_the_gpu_that_it_has_chosen(gpu) -> None:
    gpu.configure(mib="64 64")
    network, me = model().to("cuda:1"), coterie.join()
    _, _, loader = me.prepare(network, optim.SGD(network.parameters()), DataLoader(PAIRS))
    assert me.device == str(network[0].weight.device) == str(next(iter(loader))[0].device)
    assert me.device == "cuda:1"


@pytest.mark.parametrize(("second", "is_warned"), [("cuda:0", False), ("cuda:1", True)])
def test_prepare_warns_if_it_moves_layers_off_a_gpu(gpu, capsys, second, is_warned) -> None:
    gpu.configure(mib="64 64")
    network = nn.Sequential(*(nn.Linear(2, 2).to(each) for each in ("cuda", second, "cpu")))
    coterie.join().prepare(network, optim.SGD(network.parameters()), DataLoader(PAIRS))
    assert ("from cuda:1 to cuda:0" in capsys.readouterr().err) == is_warned
    assert {str(each.device) for each in network.parameters()} == {"cuda:0"}


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex64])
@pytest.mark.parametrize("value", [1.0, math.inf, math.nan])
def test_checking_gradients_copies_none_of_them(gpu, dtype, value) -> None:
    parameters = [nn.Parameter(torch.ones(4096, dtype=dtype, device="cuda")) for _ in range(8)]
    vector = ParameterVector([(str(index), each) for index, each in enumerate(parameters)])
    assert vector.gradient_sum() == 0
    for each in parameters[1:]:
        each.grad = torch.ones_like(each)
    parameters[3].grad[5] = value
    with gpu.count() as counts:
        assert math.isfinite(vector.gradient_sum()) == math.isfinite(value)
    assert counts.peak_bytes < parameters[0].nbytes
    assert counts.waits == 1
