"""Runs on real GPUs learn what runs on processors learn.

Without a GPU these are skipped, and `tests/gpu` shows what an emulated one can.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup, ModelLearner

NUM_GPUS = torch.cuda.device_count()
pytestmark = [
    pytest.mark.gpu,
    pytest.mark.processes,
    pytest.mark.skipif(not NUM_GPUS, reason="no GPU on this machine"),
]

# Weight decay moves the idle layer, unless all agents agree that it has no gradient.
NET = """
from torch import nn


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(8, 64), nn.ReLU(), nn.Linear(64, 4))
        self.idle = nn.Linear(2, 2)

    def forward(self, inputs):
        return self.body(inputs)
"""
JOB = {
    "task": {"model": "gpu_net:Net", "train": "shop:samples", "test": "shop:samples"},
    "optimizer": {"call": "torch.optim:AdamW", "with": {"lr": 0.01, "weight_decay": 0.1}},
    "deterministic": True,
}
HIDDEN = "CUDA_VISIBLE_DEVICES"


def job(desk: Any, name: str, **keys: Any) -> Path:
    (desk.folder / "gpu_net.py").write_text(NET)
    path: Path = desk.job(name, **{"name": name, **JOB, **keys})
    return path


def weights(desk: Any, name: str) -> dict[str, Tensor]:
    folder = desk.runs / name
    newest = (folder / "latest").read_text().strip()
    return load_file(folder / "checkpoints" / newest / "model.safetensors")


def assert_close(found: Mapping[str, Tensor], wanted: Mapping[str, Tensor]) -> None:
    for name, value in wanted.items():
        torch.testing.assert_close(found[name], value, rtol=1e-3, atol=1e-4)


@pytest.fixture
def on_processors(desk: Any, monkeypatch: pytest.MonkeyPatch) -> dict[str, Tensor]:
    """The weights after the job's 30 steps on one processor."""
    with monkeypatch.context() as patch:
        patch.setenv(HIDDEN, "")
        finished = desk.train(job(desk, "plain", agents=1))
    assert finished.code == 0, finished.err
    return weights(desk, "plain")


@pytest.mark.parametrize("optimizer", [torch.optim.AdamW, torch.optim.Adagrad])
def test_a_learner_steps_as_plain_pytorch_does(optimizer: Any) -> None:
    generator = torch.Generator().manual_seed(0)
    inputs, targets = torch.randn(64, 8, generator=generator), torch.arange(64) % 4
    pairs = TensorDataset(inputs, targets)
    task = Supervised("t", lambda: nn.Linear(8, 4), pairs, pairs)
    learner = ModelLearner(LearnerSetup(task, optimizer, device="cuda"))
    torch.manual_seed(0)
    plain = nn.Linear(8, 4).cuda()
    steps = optimizer(plain.parameters())
    for first in range(0, 64, 8):
        span = slice(first, first + 8)
        steps.zero_grad()
        nn.functional.cross_entropy(plain(inputs[span].cuda()), targets[span].cuda()).backward()
        steps.step()
        learner.step(range(first, first + 8))
    for own, wanted in zip(learner.model.parameters(), plain.parameters(), strict=True):
        assert torch.equal(own, wanted)


@pytest.mark.parametrize("strategy", ["all-reduce", "all-reduce-int8", "diloco(5)"])
def test_agents_on_gpus_learn_together(
    desk: Any, on_processors: dict[str, Tensor], strategy: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On one GPU they share it, and sum in main memory. With two, NCCL sums."""
    monkeypatch.setenv("NCCL_DEBUG", "INFO")
    finished = desk.train(job(desk, "gpus", strategy=strategy))
    assert finished.code == 0, finished.err
    if strategy == "all-reduce":
        assert_close(weights(desk, "gpus"), on_processors)
        log = (desk.runs / "gpus" / "agent-0.log").read_text()
        assert ("Init COMPLETE" in log) == (NUM_GPUS > 1), log[-2000:]


def test_an_agent_without_a_gpu_joins_one_with(
    desk: Any, on_processors: dict[str, Tensor], monkeypatch: pytest.MonkeyPatch
) -> None:
    agents = {"local": 1, "remote": 1}
    words = ("--listen", "127.0.0.1:0", "--json", "--runs", desk.runs)
    up = desk.start("up", job(desk, "mixed", agents=agents, strategy="all-reduce"), *words)
    _, *join = shlex.split(next(line for line in up.stderr if "coterie join" in line))
    monkeypatch.setenv(HIDDEN, "")
    guest = desk.start(*join, "--name", "guest")
    finished = desk.finish(up)
    assert finished.code == desk.finish(guest).code == 0, finished.err
    assert_close(weights(desk, "mixed"), on_processors)


@pytest.mark.parametrize("gpu_first", [True, False])
def test_a_run_goes_on_on_the_other_kind_of_device(
    desk: Any, on_processors: dict[str, Tensor], gpu_first: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    for steps, has_gpu in ((15, gpu_first), (30, not gpu_first)):
        with monkeypatch.context() as patch:
            if not has_gpu:
                patch.setenv(HIDDEN, "")
            path = job(desk, "moved", agents=1, until={"steps": steps})
            finished = desk.train(path, *(["--resume"] if steps == 30 else []))
        assert finished.code == 0, finished.err
    assert_close(weights(desk, "moved"), on_processors)
