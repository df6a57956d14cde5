"""The lean optimizer and clipping equal torch's."""

from __future__ import annotations

import copy
import subprocess
import sys

import pytest
import torch
from torch import nn

from coterie.tasks.reinforcement import Adam
from coterie.tasks.reinforcement.base import GradientClipping


def test_steps_equal_torchs_also_from_its_state() -> None:
    torch.manual_seed(0)
    model = nn.Linear(3, 2)
    model.unused = nn.Parameter(torch.ones(1))
    twin, settings = copy.deepcopy(model), {"lr": 0.1, "eps": 1e-2, "weight_decay": 0.1}
    ours = Adam(model.parameters(), **settings)
    theirs = torch.optim.Adam(twin.parameters(), **settings)
    for step, max_norm in enumerate([0.1, 100.0] * 3):
        inputs = torch.randn(5, 3)
        for network, optimizer in ((model, ours), (twin, theirs)):
            optimizer.zero_grad()
            network(inputs).square().mean().backward()
        GradientClipping(model, max_norm).before_step()
        nn.utils.clip_grad_norm_(twin.parameters(), max_norm)
        ours.step()
        theirs.step()
        if step == 3:
            ours.load_state_dict(copy.deepcopy(theirs.state_dict()))
    torch.testing.assert_close(model.state_dict(), twin.state_dict())


@pytest.mark.slow
@pytest.mark.processes
def test_a_run_does_not_import_torchs_compiler(tmp_path) -> None:
    program = (
        "import sys, coterie;"
        "coterie.train(coterie.PPO('CartPole-v1'), batch=16, until={'steps': 1});"
        "assert 'torch._dynamo' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program], cwd=tmp_path, check=True)
