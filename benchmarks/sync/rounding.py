"""Measure the drift between two agents that round differently, and the cost of bounding it.

One agent uses PyTorch's kernels for CPUs without AVX2, which round the optimizer's step differently
and are slower. The baseline therefore uses the same kernels, but checks its agents as if they were
alike: they compute digests, which are then ignored. `distance` is the largest distance between the
agents' copies of any tensor, relative to its norm, sampled every 100 steps. `check_share` is the
part of the training time that one agent spent computing digests and sketches. `extra_bytes` counts
the sketches of one agent and the copied tensors. No check waits for a response, and the receiver of
a copy waits once.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterable
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import torch
import yaml
from torch import Tensor, nn
from torch.utils.data import TensorDataset

from benchmarks import ROOT
from benchmarks.common.report import Row, make_parser, print_table, progress
from coterie.agents.group import realignment
from coterie.agents.group.member import GroupMember
from coterie.runs.log.event_log import read
from coterie.training import learner

MODULE = "benchmarks.sync.rounding"
COTERIE = [sys.executable, "-m", "coterie.cli"]
SAMPLE_STEPS = 100
TIMEOUT_S = 900.0
COUNTS = Counter[str]()  # of this agent


def model() -> nn.Module:
    hidden = nn.Linear(64, 128), nn.LayerNorm(128), nn.GELU(), nn.Linear(128, 128), nn.GELU()
    return nn.Sequential(*hidden, nn.Linear(128, 10))


def samples() -> TensorDataset:
    draw = torch.Generator().manual_seed(0)
    inputs = torch.randint(-8, 9, (64_000, 64), generator=draw) / 4
    return TensorDataset(inputs, inputs[:, :10].argmax(1))


def counted(name: str, function: Callable[..., Any], is_ignored: bool = False) -> Any:
    def run(*arguments: Any) -> Any:
        began_s = time.perf_counter()
        result = function(*arguments)
        COUNTS.update({name: 1, "check_s": time.perf_counter() - began_s})
        COUNTS["extra_bytes"] += 0 if isinstance(result, int) else len(result)
        return 0 if is_ignored else result

    return run


def optimizer(parameters: Iterable[Tensor], arm: str, steps: int) -> torch.optim.Optimizer:
    """Create AdamW with a hook that records this agent's weights and counts."""
    name = os.environ.get("ATEN_CPU_CAPABILITY", "native")
    if not COUNTS:  # An agent also builds an optimizer to time its steps.
        COUNTS["digests"] = 0
        GroupMember.digest = counted("digests", GroupMember.digest, is_ignored=arm == "like")
        GroupMember.sketch = counted("sketches", GroupMember.sketch)
        realignment.pack_state = counted("copied_tensors", realignment.pack_state)
        if arm == "like":
            learner.describe_platform = lambda device: ""
    weights = list(parameters)
    adam = torch.optim.AdamW(weights, lr=1e-3)
    history = []

    def after_step(*_: object) -> None:
        number = int(adam.state[weights[0]]["step"])
        if arm == "scaled" and name == "default" and number == steps // 2:
            weights[0].detach().mul_(1.001)
        if number % SAMPLE_STEPS == 0:
            history.append((time.monotonic(), [each.detach().clone() for each in weights]))
        if number == steps:
            torch.save((history, dict(COUNTS)), f"{name}.pt")

    adam.register_step_post_hook(after_step)
    return adam


def train(folder: Path, arm: str, num_steps: int) -> list[dict[str, Any]]:
    job = {
        "name": "run",
        "task": {"model": f"{MODULE}:model"}
        | dict.fromkeys(("train", "test"), f"{MODULE}:samples"),
        "optimizer": {"call": f"{MODULE}:optimizer", "with": {"arm": arm, "steps": num_steps}},
        "batch": 64,
        "strategy": "all-reduce",
        "deterministic": True,  # for equal shares in every run
        "agents": {"local": 1, "remote": 1, "use_all": True},
        "until": {"steps": num_steps},
        "score_every": 1000,
    }
    (folder / "job.yaml").write_text(yaml.safe_dump(job))
    paths = os.pathsep.join([str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])])
    variables = {**os.environ, "PYTHONPATH": paths, "OMP_NUM_THREADS": "1"}
    variables |= {"COTERIE_DISCOVERY": "off"}
    variables.pop("ATEN_CPU_CAPABILITY", None)
    options = {"cwd": folder, "stdout": subprocess.DEVNULL}
    log = folder / "runs/run/events.jsonl"
    command = [*COTERIE, "up", "job.yaml", "--listen", "127.0.0.1:0"]
    with subprocess.Popen(command, env=variables, **options) as run:
        try:
            while not (log.exists() and (found := [e for e in read(log) if e["kind"] == "run"])):
                if run.poll() is not None:
                    raise SystemExit("The run did not start.")
                time.sleep(0.1)
            command = [*COTERIE, "join", found[0]["endpoint"], "--key", "runs/run/join.key"]
            command += ["--allow", MODULE]
            other = variables | {"ATEN_CPU_CAPABILITY": "default"}
            subprocess.run(command, env=other, timeout=TIMEOUT_S, check=True, **options)
            run.wait(TIMEOUT_S)
        finally:
            run.kill()
    return list(read(log))


def measure(arm: str, num_steps: int) -> Row:
    progress(arm)
    with TemporaryDirectory() as folder:
        events = train(Path(folder), arm, num_steps)
        (own, counts), (other, _) = (torch.load(f"{folder}/{n}.pt") for n in ("native", "default"))
    seconds = own[-1][0] - own[0][0]
    pairs = (pair for a, b in zip(own, other, strict=True) for pair in zip(a[1], b[1], strict=True))
    kinds = Counter(each["kind"] for each in events)
    return {
        "arm": arm,
        "steps_per_s": SAMPLE_STEPS * (len(own) - 1) / seconds,
        "distance": max(float((a - b).norm() / a.norm()) for a, b in pairs),
        "regroups": kinds["term"] - 1,
        "disagreements": kinds["disagreement"],
        "realignments": kinds["realignment"],
        "check_share": counts.pop("check_s") / seconds,
        **dict.fromkeys(("sketches", "copied_tensors"), 0),
        **counts,
        "gradient_bytes": num_steps * sum(each.nbytes for each in own[0][1]),
    }


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--steps", type=int, default=4000, help="a multiple of 100")
    parser.add_argument("--repeats", type=int, default=2)
    arms_help = "`scaled` multiplies one agent's first tensor by 1.001 halfway through"
    parser.add_argument("--arms", nargs="+", default=["like", "unlike"], help=arms_help)
    args = parser.parse_args()
    turns = [sorted(args.arms, reverse=turn % 2 == 1) for turn in range(args.repeats)]
    rows = [measure(arm, args.steps) for turn in turns for arm in turn]
    print_table("Agents that round differently", rows, by="arm", columns=[*rows[0]][1:])
    speeds = {a: median(row["steps_per_s"] for row in rows if row["arm"] == a) for a in args.arms}
    if {"like", "unlike"} <= speeds.keys():
        print(f"Speed relative to like machines: {speeds['unlike'] / speeds['like']:.3f}")


if __name__ == "__main__":
    main()
