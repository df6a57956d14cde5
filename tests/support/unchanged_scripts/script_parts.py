"""The data, the model and the failures that the test scripts have in common."""

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import TensorDataset

options = json.loads(sys.argv[1])


def build():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3))
    train, test = (TensorDataset(torch.randn(n, 4), torch.randint(3, (n,))) for n in (53, 23))
    if any(Path().glob("killed *")):
        time.sleep(options.get("return_after_s", 0))
    return model, train, test


def may_fail(point):
    """Kill the first agent at each point in `kills`, and give it time to return."""
    if Path.cwd().name != "shared":
        return
    me = sys.modules["coterie.scripts.adapters.patching"].current_script.get().me
    marker = Path(f"killed {point}")
    if point in options.get("kills", []) and me.is_first and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if options.get("returns") and len([*Path().glob("killed *")]) == 1:
        time.sleep(2.0 * (len(me.member.membership.members) < 2))
