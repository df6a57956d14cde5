"""Measures how much sooner several simulated hosts reach the held-out loss of one host.

Tiny models compute real gradients in the virtual time of `coterie simulate`. One host needs 30
minutes, and an exchange takes as long as that of a real shape on the given link.

`gap_percent` compares the final held-out losses after equal epochs. A run that misses the final
loss of one host is repeated with more epochs, over which the learning rate decays. `to_loss_s` is
then interpolated between the ends of the last two runs, and is missing if all runs miss the loss.
Times include the start of a command, as `benchmarks.pace` measures it, but not the last evaluation.

The side `processes` times a whole command, whose agents sleep in each step and run on this machine.
"""

from __future__ import annotations

import argparse
import json
import math
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from benchmarks import ROOT
from benchmarks.common.curves import crossing
from benchmarks.common.report import Results, Row, make_parser, print_table, progress, ratio, select
from benchmarks.pace import real_tasks
from benchmarks.pace.device import FIXED_FRACTION
from benchmarks.pace.shapes import SHAPES
from coterie.config.cluster import Cluster, validate_cluster
from coterie.config.job import parse_job
from coterie.engines.simulation.plan_and_simulate import simulate
from coterie.runs.log.event_log import StoredEvents
from coterie.runs.log.event_text import Event

ONE_HOST_S = 1800.0
START_S = 13.0  # until the first step on eight paced hosts
SIDES = ("simulated", "processes")
TEXT_LOSS = "benchmarks.common.shakespeare:loss"


@dataclass(frozen=True)
class Task:
    """A job. `model` and `data` are names in `real_tasks`, and `shape` is a key of `SHAPES`."""

    model: str
    data: str
    shape: str
    batch: int
    optimizer: str
    options: dict[str, float]  # with the learning rate that is best on one host
    loss: str = "torch.nn.functional:cross_entropy"
    epochs: int = 4

    @property
    def steps_per_epoch(self) -> int:
        return math.ceil(len(getattr(real_tasks, self.data)("train")) / self.batch)

    @property
    def step_s(self) -> float:
        return ONE_HOST_S / (self.epochs * self.steps_per_epoch)


TASKS = {
    # Beyond about 16 epochs, this CNN overfits even on one host, so no longer run would catch up.
    "cnn": Task("cnn", "clothes", "resnet", 32, "SGD", {"lr": 0.04, "momentum": 0.9}),
    "transformer": Task("Transformer", "plays", "texts", 8, "Adam", {"lr": 0.015}, TEXT_LOSS),
    "lora": Task("lora", "problems", "lora", 8, "Adam", {"lr": 0.04}, TEXT_LOSS),
}


def call(name: str, **arguments: Any) -> dict[str, Any]:
    return {"call": f"{real_tasks.__name__}:{name}", "with": arguments}


def make_job(task: Task, epochs: int, seed: int, strategy: str) -> dict[str, Any]:
    data = {part: call(task.data, part=part) for part in ("train", "test")}
    scheduler = call("warmup_cosine", num_steps=epochs * task.steps_per_epoch)
    return {
        "name": "same-loss",
        "root": str(ROOT),
        "task": {"kind": "supervised", "model": call(task.model), "loss": task.loss, **data},
        "optimizer": {"call": f"torch.optim:{task.optimizer}", "with": task.options},
        "scheduler": {**scheduler, "every": "step"},
        "batch": task.batch,
        "seed": seed,
        "strategy": strategy,
        "until": {"epochs": epochs},
        "score_every": epochs,
    }


def make_cluster(task: Task, hosts: int, mbit: float) -> Cluster:
    shape = SHAPES[task.shape]
    model = getattr(real_tasks, task.model)()
    num_parameters = sum(each.numel() for each in model.parameters() if each.requires_grad)
    link = {"mbit_per_s": mbit * num_parameters / sum(shape.tensors)}
    machine = {
        "name": "host",
        "count": hosts,
        "overhead_ms": 1000 * task.step_s * FIXED_FRACTION,
        "per_sample_ms": 1000 * task.step_s * (1 - FIXED_FRACTION) / task.batch,
    }
    return validate_cluster({"machines": [machine], "links": {"default": link}}, "the benchmark")


def train(job: dict[str, Any], cluster: Cluster) -> Row:
    """Simulate a job, and return its final loss, its duration and its curve of (seconds, loss)."""
    events: list[Event] = []
    with tempfile.TemporaryDirectory() as runs:
        exit_code, summary = simulate(parse_job(job), cluster, Path(runs), events.append)
    if exit_code:
        raise SystemExit(summary.get("error") or "The simulation was stopped. Run it again.")
    scores = select(events, kind="scores")
    curve = [(START_S + e["time_s"] - e["seconds"], e["metrics"]["test_loss"]) for e in scores]
    run_s, loss = curve[-1]
    progress(f"{summary['strategy']} reached a loss of {loss:.4f} after {run_s:.0f} s.")
    result = {"loss": loss, "run_s": run_s, "chosen": summary["strategy"], "curve": curve}
    return result | {"num_blamed": len({each["member"] for each in select(events, kind="trust")})}


def train_in_processes(task: Task, job: dict[str, Any], hosts: int) -> Row:
    """Run `coterie train` with an agent for each host, and return what `train` returns."""
    job["task"]["model"] = call("paced", model=task.model, step_s=task.step_s, batch=task.batch)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "job.yaml").write_text(json.dumps(job))
        command = [sys.executable, "-m", "coterie.cli", "train", "job.yaml", f"--agents={hosts}"]
        began_s = time.monotonic()
        subprocess.run([*command, "--runs=."], cwd=folder, stdout=sys.stderr, check=True)
        run_s = time.monotonic() - began_s
        events = StoredEvents(next(Path(folder).glob("*/events.jsonl")), frozenset())
        summary = select(events, kind="summary")[-1]
    loss = summary["metrics"]["test_loss"]
    return {"loss": loss, "run_s": run_s, "chosen": summary["strategy"], "curve": [(run_s, loss)]}


def compare(args: argparse.Namespace, alone: Row, hosts: int) -> Row:
    """Train on several hosts with more and more epochs, until they reach the loss of one host."""
    task = TASKS[alone["task"]]
    cluster = make_cluster(task, hosts, args.mbit)
    runs: list[Row] = []
    to_loss_s = None
    for factor in (1, *sorted(args.epoch_factors)):
        epochs = math.ceil(factor * task.epochs)
        job = make_job(task, epochs, alone["seed"], args.strategy)
        if args.side == "processes":
            runs.append(train_in_processes(task, job, hosts))
        else:
            runs.append(train(job, cluster))
        if runs[-1]["loss"] <= alone["loss"]:
            line = [run["curve"][-1] for run in runs] if len(runs) > 1 else runs[0]["curve"]
            to_loss_s = crossing([line[0], *line], alone["loss"])
            break
    return {
        **runs[0],
        "longer_runs": runs[1:],
        "gap_percent": 100 * (runs[0]["loss"] / alone["loss"] - 1),
        "throughput_gain": alone["run_s"] / runs[0]["run_s"],
        "to_loss_s": to_loss_s,
        "speedup": ratio(alone["run_s"], to_loss_s),
    }


def measure(args: argparse.Namespace, measured: list[Row], name: str, seed: int) -> Iterator[Row]:
    """Yield the rows of one task and seed that `measured` lacks."""
    task = TASKS[name]
    key = {"task": name, "seed": seed, "hosts": 1}
    alone = next(iter(select(measured, **key)), None)
    if alone is None:
        progress(f"Training {name} with seed {seed} on one host.")
        job = make_job(task, task.epochs, seed, "auto")
        alone = {**key, "side": "simulated", "strategy": None, "mbit": None}
        alone |= train(job, make_cluster(task, 1, args.mbit))
        yield alone
    for hosts in args.hosts:
        key |= {"hosts": hosts, "side": args.side, "strategy": args.strategy, "mbit": args.mbit}
        if hosts > 1 and not select(measured, **key):
            progress(f"Training {name} with seed {seed} on {hosts} hosts.")
            yield {**key, **compare(args, alone, hosts)}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--hosts", nargs="+", type=int, default=[1, 4, 8])
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    parser.add_argument("--strategy", default="auto", help="the strategy of several hosts")
    parser.add_argument("--side", choices=SIDES, default=SIDES[0], help="what runs several hosts")
    parser.add_argument("--mbit", type=float, default=1000.0, help="the link of the real shapes")
    parser.add_argument(
        "--epoch-factors",
        nargs="*",
        type=float,
        default=[1.25, 1.5, 1.75, 2, 3],
        help="the multiples of the epochs to try after a miss",
    )
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    results = Results(args, [])
    for name in () if args.show else args.tasks:
        for seed in args.seeds:
            results.add(measure(args, results.measured, name, seed))
    columns = ("loss", "gap_percent", "run_s", "throughput_gain", "to_loss_s", "speedup", "chosen")
    title = "Time to the held-out loss of one host"
    print_table(title, results.measured, "task hosts side strategy mbit", columns)


if __name__ == "__main__":
    main()
