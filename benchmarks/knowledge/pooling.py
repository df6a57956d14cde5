"""Compare `knowledge: {}` with training alone and with pooled data, on tables, text and signals.

The side "pooled" trains one model on the samples of all six tasks, in a plain loop with six times
the batch size. The others run in Coterie's engine on one agent, whose clock is the CPU time of this
process. Validation samples choose each task's weights, and the test samples only score them. The
sides after "defaults" are ablations of `method: parameters`.
"""

from __future__ import annotations

import argparse
import itertools
import math
import time
from collections.abc import Iterator, Sequence
from functools import partial
from statistics import fmean
from typing import Any
from unittest.mock import patch

import safetensors.torch
import torch
from torch.utils.data import TensorDataset

from benchmarks.common.report import Results, Row, make_parser, print_table, progress, ratio, select
from benchmarks.knowledge.classifiers import LEARNING_RATE, SCORE_INTERVAL, Recorder
from benchmarks.knowledge.families import FAMILIES, Family
from coterie.config.job import parse_job
from coterie.launch.in_process.separate_tasks import SeparateTasksEngine
from coterie.runs.checkpoints.best_weights import best_file
from coterie.tasks.digits import accuracy
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup

BATCH = 32
NUM_STEPS = 300
SCORE_STEPS = 20
SIDES: dict[str, Any] = {
    "alone": None,
    "pooled": None,
    "defaults": {},
    "withheld": {"groups": "none"},
    "trunk": {"method": "parameters"},
    "trunk-open": {"acceptance": "open"},
    "all": {"share": "all"},
    "all-open": {"share": "all", "acceptance": "open"},
    "all-10": {"share": "all", "every": 10},
    "all-open-10": {"share": "all", "acceptance": "open", "every": 10},
}


def train_pooled(family: Family, seed: int) -> Row:
    began_s = time.process_time()
    torch.manual_seed(seed)
    inputs, targets = map(torch.cat, zip(*(task[0] for task in family.tasks), strict=True))
    model = family.model()
    optimizer = torch.optim.Adam(model.parameters(), LEARNING_RATE, fused=True)
    orders = (torch.randperm(len(inputs)) for _ in itertools.count())
    batches = (rows for order in orders for rows in order.split(BATCH * len(family.tasks)))
    scores = []
    for step, rows in enumerate(itertools.islice(batches, NUM_STEPS), 1):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs[rows]), targets[rows]).backward()
        optimizer.step()
        if step % SCORE_STEPS == 0:
            scores.append([[float(accuracy(model(x), y)) for x, y in t[1:]] for t in family.tasks])
    best = (max(pairs, key=lambda pair: pair[0]) for pairs in zip(*scores, strict=True))
    percent = [round(100 * test, 2) for _, test in best]
    return {"test": percent, "groups": (), "accepted": 0, "cpu_s": time.process_time() - began_s}


def train(family: Family, side: str, seed: int) -> Row:
    """Train one side, and return the test accuracy of each task's best weights."""
    if side == "pooled":
        return train_pooled(family, seed)
    tasks = {f"task-{number}": task for number, task in enumerate(family.tasks)}
    stub = {"model": "m:m", "train": "m:m", "test": "m:m", "metrics": {"accuracy": "m:m"}}
    job = {
        "name": side,
        "task": {"kind": "separate", "tasks": dict.fromkeys(tasks, stub)},
        "knowledge": SIDES[side],
        "optimizer": "torch.optim:Adam",
        "batch": BATCH,
        "seed": seed,
        "until": {"steps": NUM_STEPS},
        "score_every": max(1, SCORE_STEPS // math.ceil(len(family.tasks[0][0][0]) / BATCH)),
    }
    setups = {}
    for name, (own, validation, _) in tasks.items():
        datasets = TensorDataset(*own), TensorDataset(*validation)
        task = Supervised(name, family.model, *datasets, metrics={"accuracy": accuracy})
        setups[name] = LearnerSetup(task, partial(torch.optim.Adam, lr=LEARNING_RATE, fused=True))
    recorder = Recorder(list(tasks))
    engine = SeparateTasksEngine(parse_job(job), ["agent"], recorder, setups, recorder.cost_s)
    with patch(SCORE_INTERVAL, math.inf):
        run = engine.run().run
    cpu_s = round(time.process_time() - recorder.began_s, 2)
    if failures := [each.failure for each in run.learners.values() if each.failure]:
        raise RuntimeError(failures[0])
    model = family.model().eval()
    percent = []
    for name, (*_, (inputs, targets)) in tasks.items():
        model.load_state_dict(safetensors.torch.load(bytes(recorder.best_weights[best_file(name)])))
        percent.append(round(100 * float(accuracy(model(inputs), targets)), 2))
    accepted = run.summary().lessons_taken
    return {"test": percent, "groups": run.groups, "accepted": accepted, "cpu_s": cpu_s}


def measured(args: argparse.Namespace, done: Sequence[Row]) -> Iterator[Row]:
    for name, seed in itertools.product(args.families, args.seeds):
        torch.manual_seed(seed)
        family = FAMILIES[name]()
        for side in args.sides:
            key = {"family": name, "seed": seed, "side": side}
            if not select(done, **key):
                progress(str(key))
                yield {**key, **train(family, side, seed)}


def compare(run: Row, runs: Sequence[Row]) -> Row:
    """Compare a run with the baselines of its family and seed."""
    sides = {each["side"]: each for each in select(runs, family=run["family"], seed=run["seed"])}
    gains = {side: fmean(r["test"]) - fmean(sides["alone"]["test"]) for side, r in sides.items()}
    return {
        "family": run["family"],
        "side": run["side"],
        "accuracy, %": fmean(run["test"]),
        "gain": gains[run["side"]],
        "of pooling's gain": ratio(gains[run["side"]], gains.get("pooled")),
        "tasks that shared": sum(map(len, run["groups"])),
        "accepted updates": run["accepted"],
        "relative CPU time": run["cpu_s"] / sides["alone"]["cpu_s"],
    }


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--families", nargs="+", choices=FAMILIES, default=list(FAMILIES))
    parser.add_argument("--sides", nargs="+", choices=SIDES, default=["pooled", "defaults"])
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    args = parser.parse_args()
    args.sides = ["alone", *args.sides]
    torch.set_num_threads(1)
    results = Results(args, [])
    if not args.show:
        results.add(measured(args, results.measured))
    rows = [compare(run, results.measured) for run in results.measured]
    print_table("Test accuracy, and gain over training alone in points", rows, "family side")


if __name__ == "__main__":
    main()
