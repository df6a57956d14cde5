"""Trains small models on this machine's accelerator, and compares the results with the CPU's."""

from __future__ import annotations

import math
import platform
from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

import coterie
from coterie.machine.torch_device import best_device, device_time_s, free_bytes
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.training.serialization import copy_to_cpu

NUM_STEPS, BATCH, WIDTH, NUM_CLASSES = 6, 16, 8, 3
# This is relative to the change of the weights. GPUs may round convolutions to 10 bits (TF32).
TOLERANCE = 0.01
# With the default epsilon, Adam would amplify the rounding errors of gradients near zero.
_ADAM = partial(torch.optim.AdamW, lr=0.01, eps=1e-3)
_SGD = partial(torch.optim.SGD, lr=0.02, momentum=0.9)


@dataclass(frozen=True)
class CheckResult:
    """The result of one comparison."""

    name: str
    passed: bool
    detail: str


@dataclass(frozen=True)
class SelfTestReport:
    """The results of all comparisons, and the setup on which they ran."""

    device: str
    system: str
    checks: tuple[CheckResult, ...]

    @property
    def is_healthy(self) -> bool:
        """Whether all checks passed."""
        return all(check.passed for check in self.checks)

    def as_dict(self) -> dict[str, Any]:
        """Return the report as plain values for JSON."""
        return {"healthy": self.is_healthy, **asdict(self)}

    def lines(self) -> list[str]:
        """Return the report as lines of text."""
        rows = [f"{c.name:<26}{'ok' if c.passed else 'FAILED':<8}{c.detail}" for c in self.checks]
        if not self.is_healthy:
            verdict = f"Training on {self.device} failed the test. Update PyTorch"
            on_cpu = " and the driver, or set COTERIE_DEVICE=cpu to train on the CPU."
            verdict += "." if self.device == "cpu" else on_cpu
        elif self.device == "cpu":
            verdict = "Training works on the CPU. No GPU is in use, so none was tested."
        else:
            verdict = f"Training on {self.device} agrees with the CPU within {TOLERANCE:.0%}."
        return [f"Device: {self.device}", self.system, *rows, verdict]


def run_self_test() -> SelfTestReport:
    """Run all checks on the device that agents would use."""
    device = best_device()
    checks: dict[str, Callable[[str], tuple[Tensor, Tensor]]] = {
        "linear layers, AdamW": partial(_train_on_both, _dense, _ADAM),
        "convolution, BatchNorm": partial(_train_on_both, _convolutional, _SGD),
        "attention, LayerNorm": partial(_train_on_both, _attention, _SGD),
        "gradients shared with CPU": _train_beside_cpu,
        "resume from CPU": lambda device: _resume(_dense, "cpu", device),
        "resume on CPU": lambda device: _resume(_dense, device, "cpu"),
        "resume with dropout": lambda device: _resume(partial(_dense, 0.5), device, device),
    }
    results = [_run(name, partial(_compare, check, device)) for name, check in checks.items()]
    results.append(_run("memory and clock", partial(_measure, device)))
    system = (
        f"Coterie {coterie.__version__}, PyTorch {torch.__version__}, Python "
        f"{platform.python_version()}, {platform.system()} {platform.machine()}"
    )
    return SelfTestReport(device, system, tuple(results))


def _run(name: str, check: Callable[[], tuple[bool, str]]) -> CheckResult:
    try:
        return CheckResult(name, *check())
    except Exception as error:  # Backends raise many types, and the other checks should still run.
        return CheckResult(name, False, f"{type(error).__name__}: {error!s:.300}")


def _compare(check: Callable[[str], tuple[Tensor, Tensor]], device: str) -> tuple[bool, str]:
    found_N, expected_N = check(device)
    error = float((found_N - expected_N).norm() / expected_N.norm())
    return math.isfinite(error) and error <= TOLERANCE, f"relative error {error:.1e}"


def _measure(device: str) -> tuple[bool, str]:
    began_s, num_bytes = device_time_s(), free_bytes(device)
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
