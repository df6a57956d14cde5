"""Trains small models on this machine's accelerator, and compares the results with the CPU's."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from coterie.launch.self_test.comparison import Check, Outcome, compare
from coterie.machine.compute.torch_device import device_time_s, free_bytes
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.training.serialization import copy_to_cpu

NUM_STEPS = 6
BATCH = 16
WIDTH = 8
NUM_CLASSES = 3
# With the default epsilon, Adam would amplify the rounding errors of gradients near zero.
_ADAM = partial(torch.optim.AdamW, lr=0.01, eps=1e-3)
_SGD = partial(torch.optim.SGD, lr=0.02, momentum=0.9)


def checks(device: str) -> dict[str, Check]:
    """Return the checks, which compare the change of the weights in float32."""
    pairs: dict[str, Callable[[str], tuple[Tensor, Tensor]]] = {
        "linear layers, AdamW": partial(_train_on_both, _dense, _ADAM),
        "convolution, BatchNorm": partial(_train_on_both, _convolutional, _SGD),
        "attention, LayerNorm": partial(_train_on_both, _attention, _SGD),
        "gradients shared with CPU": _train_beside_cpu,
        "resume from CPU": lambda device: _resume(_dense, "cpu", device),
        "resume on CPU": lambda device: _resume(_dense, device, "cpu"),
        "resume with dropout": lambda device: _resume(partial(_dense, 0.5), device, device),
    }
    compared = {name: partial(_compare, pair, device) for name, pair in pairs.items()}
    return {**compared, "memory and clock": partial(_measure, device)}


def _compare(pair: Callable[[str], tuple[Tensor, Tensor]], device: str) -> Outcome:
    return compare(*pair(device))


def _measure(device: str) -> Outcome:
    began_s = device_time_s()
    num_bytes = free_bytes(device)
    return num_bytes > 0 and device_time_s() >= began_s, f"{num_bytes / 2**30:.1f} GiB free"


def _dense(dropout: float = 0.0) -> list[nn.Module]:
    return [nn.Linear(WIDTH, WIDTH), nn.GELU(), nn.Dropout(dropout)]


def _convolutional() -> list[nn.Module]:
    image = nn.Unflatten(2, (2, WIDTH // 2))
    return [image, nn.Conv2d(WIDTH, WIDTH, 3, padding=1), nn.BatchNorm2d(WIDTH), nn.Tanh()]


def _attention() -> list[nn.Module]:
    return [nn.TransformerEncoderLayer(WIDTH, 2, WIDTH, 0.0, "gelu", batch_first=True)]


def _learner(layers: Callable[[], list[nn.Module]], optimizer: Any, device: str) -> ModelLearner:
    def model() -> nn.Module:
        return nn.Sequential(*layers(), nn.Flatten(), nn.Linear(WIDTH * WIDTH, NUM_CLASSES))

    generator = torch.Generator().manual_seed(0)
    inputs = torch.randn(NUM_STEPS * BATCH, WIDTH, WIDTH, generator=generator)
    data = TensorDataset(inputs, inputs[:, 0, :NUM_CLASSES].argmax(1))
    task = Supervised("self-test", model, data, data)
    return ModelLearner(LearnerSetup(task, optimizer, device=device))


def _batches() -> list[range]:
    return [range(step * BATCH, (step + 1) * BATCH) for step in range(NUM_STEPS)]


def _train(learner: ModelLearner) -> Tensor:
    """Train for an epoch, and return the change of the weights."""
    before_N = learner.vector()
    for indices in _batches():
        learner.step(indices)
    return learner.vector() - before_N


def _train_on_both(
    layers: Callable[[], list[nn.Module]], optimizer: Any, device: str
) -> tuple[Tensor, Tensor]:
    return _train(_learner(layers, optimizer, device)), _train(_learner(layers, optimizer, "cpu"))


def _train_beside_cpu(device: str) -> tuple[Tensor, Tensor]:
    """Split each batch between the device and the CPU, as two agents do."""
    pair = [_learner(_dense, _SGD, each) for each in (device, "cpu")]
    before_N = pair[0].vector()
    for indices in _batches():
        halves = [each.gradient(indices[rank::2])[1].cpu() for rank, each in enumerate(pair)]
        mean_N = torch.stack(halves).mean(0)
        for learner in pair:
            learner.apply_gradient(mean_N.clone())
    return pair[0].vector() - before_N, _train(_learner(_dense, _SGD, "cpu"))


def _resume(layers: Callable[[], list[nn.Module]], old: str, new: str) -> tuple[Tensor, Tensor]:
    first, second = _learner(layers, _ADAM, old), _learner(layers, _ADAM, new)
    _train(first)
    second.restore(first.weights(), copy_to_cpu(first.private_state()))
    return _train(second), _train(first)
