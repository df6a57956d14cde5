"""PyTorch's distributed features give the same results on Coterie's backend as on Gloo."""

import subprocess
import sys
from pathlib import Path

import pytest
import torch

pytestmark = pytest.mark.slow


@pytest.mark.processes
def test_training_and_collectives_equal_those_of_gloo(tmp_path):
    program = Path(__file__).with_name("backend_scenarios.py")
    subprocess.run([sys.executable, program], cwd=tmp_path, check=True)
    for rank in range(3):
        ours, gloo = (torch.load(tmp_path / f"{name}-{rank}.pt") for name in ("coterie", "gloo"))
        torch.testing.assert_close(ours, gloo, rtol=0, atol=1e-12)
