"""Optimizers give the same results without torch's compiler, and use it once it is loaded."""

from __future__ import annotations

import copy
import inspect
import subprocess
import sys

import pytest
import torch
from torch.optim import Optimizer

from coterie.machine import torch_internals as compiler_free_optimizers
from coterie.machine.torch_internals import defer_compiler

CLASSES = [c for c in vars(torch.optim).values() if inspect.isclass(c) and issubclass(c, Optimizer)]
DENSE = [cls for cls in CLASSES if cls not in (Optimizer, torch.optim.SparseAdam)]


@pytest.fixture
def restored_classes(monkeypatch):
    for cls in CLASSES:
        for name, method in list(vars(cls).items()):
            if inspect.isfunction(method):
                monkeypatch.setattr(cls, name, method)


def trained(cls: type[Optimizer]) -> torch.Tensor:
    weight = torch.nn.Parameter(torch.arange(4.0).reshape(2, 2))

    def closure() -> torch.Tensor:
        optimizer.zero_grad()
        (loss := weight.sin().sum()).backward()
        return loss

    optimizer = cls([weight], lr=0.1)
    optimizer.step(closure)
    state, optimizer = copy.deepcopy(optimizer.state_dict()), cls([weight], lr=0.5)
    optimizer.load_state_dict(state)
    optimizer.step(closure)
    assert torch.is_grad_enabled()
    return weight.detach()


@pytest.mark.parametrize("cls", DENSE)
def test_steps_are_the_same_to_the_bit(cls, monkeypatch, restored_classes):
    step = cls.step.__wrapped__ if getattr(cls.step, "hooked", False) else cls.step
    expected = trained(cls)
    cls.step = step  # as it is before the first optimizer of a process
    monkeypatch.setattr(compiler_free_optimizers, "COMPILER", "never.loaded")
    defer_compiler()
    assert torch.equal(trained(cls), expected)


PROGRAM = """
import sys
from coterie.machine.torch_import import import_torch
import_torch("coterie.agents.process")
import torch
weight = torch.nn.Parameter(torch.ones(1))
for cls in (torch.optim.AdamW, torch.optim.RMSprop, torch.optim.SGD):
    optimizer = cls([weight], lr=0.5)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 9)
    optimizer.zero_grad()
    weight.sum().backward()
    optimizer.step()
    scheduler.step()
    optimizer.load_state_dict(optimizer.state_dict())
assert "torch._dynamo" not in sys.modules

graphs, before, optimizer = [], weight.item(), torch.optim.SGD([weight], lr=0.5)
torch.compile(lambda: optimizer.step(), backend=lambda graph, _: graphs.append(graph) or graph)()
assert graphs and weight.item() == before - 0.5
"""


@pytest.mark.processes
def test_an_agent_loads_the_compiler_only_for_who_compiles():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True)
