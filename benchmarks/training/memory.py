"""Compare the peak memory of training with AdamW in plain PyTorch, on one agent and on two.

An arm is `plain`, `alone`, or a strategy for several agents. Coterie also evaluates, keeps the best
weights and writes a checkpoint. The minimum is 16 bytes per parameter, for the weight, its gradient
and two moments. "net" leaves out what Python and torch need with a tiny model, as the planner does.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

import psutil
import torch
import yaml
from torch import nn
from torch.utils.data import TensorDataset

from benchmarks import ROOT
from benchmarks.common.report import make_parser, print_table, ratio

MODULE = "benchmarks.training.memory"
WIDTH, BATCH, NUM_STEPS = 1000, 8, 6
LAYER_VALUES, FLOOR_BYTES = WIDTH * (WIDTH + 1), 16


def net(millions: int) -> nn.Module:
    return nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(millions)))


def samples() -> TensorDataset:
    inputs = torch.randn(3 * BATCH, WIDTH, generator=torch.Generator().manual_seed(0))
    return TensorDataset(inputs, inputs.argmax(1))


def train_plain(millions: int) -> None:
    torch.set_flush_denormal(True)
    model, (inputs, targets) = net(millions), samples()[:BATCH]
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-5)
    for _ in range(NUM_STEPS):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()


def command_of(arm: str, millions: int, num_agents: int, folder: Path) -> list[str]:
    if arm == "plain":
        return ["-c", f"import {MODULE}; {MODULE}.train_plain({millions})"]
    model = {"call": f"{MODULE}:net", "with": {"millions": millions}}
    job = {
        "name": "large",
        "task": {"model": model, "train": f"{MODULE}:samples", "test": f"{MODULE}:samples"},
        "optimizer": {"call": "torch.optim:AdamW", "with": {"lr": 1e-5}},
        "batch": BATCH,
        "root": str(ROOT),
        "until": {"steps": NUM_STEPS},
        **(
            {"agents": 1}
            if arm == "alone"
            else {"agents": {"local": num_agents, "use_all": True}, "strategy": arm}
        ),
    }
    (folder / "job.yaml").write_text(yaml.safe_dump(job))
    return ["-m", "coterie.cli", "train", str(folder / "job.yaml"), "--runs", str(folder)]


def peak_bytes(arm: str, millions: int, num_agents: int) -> dict[str, int]:
    """Measure the peak resident memory of a training process and of the coordinator."""
    peaks: dict[str, int] = {}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        command = [sys.executable, *command_of(arm, millions, num_agents, folder)]
        env = os.environ | {"OMP_NUM_THREADS": "1"}
        parent = psutil.Popen(command, env=env, stdout=subprocess.DEVNULL)
        while parent.poll() is None:
            with suppress(psutil.Error, OSError):
                for process in [parent, *parent.children(recursive=True)]:
                    is_coordinator = "coordinator_process" in " ".join(process.cmdline())
                    role = "coordinator" if is_coordinator else "learner"
                    status = Path(f"/proc/{process.pid}/status").read_text()
                    if found := re.search(r"VmHWM:\s+(\d+)", status):
                        peaks[role] = max(peaks.get(role, 0), 1024 * int(found[1]))
            time.sleep(0.2)
        assert parent.returncode == 0, f"{arm} ended with {parent.returncode}"
    return peaks


def planned_bytes(arm: str, num_values: int, num_agents: int) -> int | None:
    """Return the planner's estimate, or None if the strategy is not known in advance."""
    from coterie.planner.cost.communication import profile_of  # the plain arm loads none of these
    from coterie.planner.cost.memory import extra_bytes
    from coterie.sync.parser import parse
    from coterie.types import Layout

    if arm in ("plain", "auto"):
        return None
    num_layers = num_values // LAYER_VALUES
    layout = Layout(tuple(map(str, range(num_layers))), ((LAYER_VALUES,),) * num_layers)
    extra = 0 if arm == "alone" else extra_bytes(profile_of(parse(arm), layout), num_agents)
    return FLOOR_BYTES * num_values + extra


def main() -> None:
    parser = make_parser(__doc__)
    arms = ["plain", "alone", "all-reduce", "all-reduce-fp16", "diloco(2)"]
    parser.add_argument("arms", nargs="*", default=arms)
    parser.add_argument("--millions", type=int, default=100)
    parser.add_argument("--agents", type=int, default=2)
    args = parser.parse_args()
    num_values = args.millions * LAYER_VALUES
    runtime_bytes = peak_bytes("alone", 1, 1)["learner"] - FLOOR_BYTES * LAYER_VALUES
    rows = []
    for arm in args.arms:
        peaks = peak_bytes(arm, args.millions, args.agents)
        rows.append(
            {
                "arm": arm,
                "peak": peaks["learner"] / num_values,
                "net": (peaks["learner"] - runtime_bytes) / num_values,
                "planned": ratio(planned_bytes(arm, num_values, args.agents), num_values),
                "coordinator, GB": ratio(peaks.get("coordinator"), 1e9),
            }
        )
    print_table("Peak bytes per parameter", rows, "arm")


if __name__ == "__main__":
    main()
