"""Compare ordinary softmax classifiers with `knowledge: {}` with the same tasks trained alone.

Every task has five training images per class. All sides run in Coterie's engine on one agent, whose
clock is the CPU time of this process. The side "plain" has no `knowledge`, and "prototypes" trains
each task alone in the way in which related tasks train. Validation images choose each task's
weights and each baseline's learning rate, and the test images only score the chosen weights.

The method was tuned with seed 0 and seeds from 10 up. The family "digits" was fixed before that,
and neither it nor any other MNIST image was used for tuning.
"""

from __future__ import annotations

import argparse
import itertools
import math
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import nullcontext
from functools import partial
from statistics import fmean
from typing import Any
from unittest.mock import patch

import numpy as np
import safetensors.torch
import torch
from torch import nn

from benchmarks.common import images as data
from benchmarks.common.report import Results, Row, make_parser, print_table, progress, select
from benchmarks.knowledge.analysis import Curve, sooner
from benchmarks.knowledge.race import WIDTH, rectified_trunk
from coterie.config.job import parse_job
from coterie.launch.in_process.separate_tasks import SeparateTasksEngine
from coterie.rounds.coordinator.state.base_run import Outbox
from coterie.runs.checkpoints.best_weights import best_file
from coterie.tasks.digits import accuracy
from coterie.tasks.supervised import Supervised
from coterie.training.learner import LearnerSetup

NUM_SHOTS = 5
NUM_VALIDATION = 10  # images per class, except for Omniglot, which has only five to spare
NUM_TEST = 1000
BATCH = 20
CHANNELS = 16
LEARNING_RATE = 3e-3
SLOW_RATE = 1e-3  # which the baselines of related tasks also try
RELATED = ("alphabets", "digits")
SIDES = {"plain": None, "prototypes": {"method": "auto", "groups": "none"}, "defaults": {}}
TRAINS_PROTOTYPES = "coterie.separate.agents.prototype_student.PrototypeStudent.uses_prototypes"
SCORE_INTERVAL = "coterie.separate.agents.agent.SCORE_INTERVAL_S"

Family = dict[str, data.Split]


def sample(images: data.Split, degrees: float, *seed: int) -> data.Split:
    return data.own(images, (NUM_SHOTS, NUM_VALIDATION), NUM_TEST, degrees, seed)


def alphabets(seed: int) -> Family:
    """Return eight Omniglot alphabets, which have different classes."""
    return {
        f"alphabet-{number}": data.alphabet(name, NUM_SHOTS, seed, num_kept=5)
        for number, name in enumerate(data.drawings())
    }


def digits(seed: int) -> Family:
    """Return five tasks of MNIST digits, each with its own images and its own rotation."""
    return {
        f"digits-{number}": sample(data.full_mnist(), degrees, seed, number)
        for number, degrees in enumerate((-20, -10, 0, 10, 20))
    }


def permuted(seed: int) -> Family:
    """Return four tasks of Fashion-MNIST, each with its own images and its own order of labels."""
    random = np.random.RandomState([seed, 98])
    return {
        f"clothes-{number}": sample(data.clothes(), 0, seed, number).renamed(random.permutation(10))
        for number in range(4)
    }


def unrelated(seed: int) -> Family:
    """Return clothes, Greek letters, and two tasks whose pixels are shuffled in different ways."""

    def shuffled(images: data.Split, number: int) -> data.Split:
        split = sample(images, 0, seed, number)
        order = torch.as_tensor(np.random.RandomState([seed, 97, number]).permutation(data.SIDE**2))
        parts = (each.parts() for each in (split.train, split.test, split.kept))
        return data.Split(*(data.Images(x.flatten(1)[:, order].view_as(x), y) for x, y in parts))

    return {
        "clothes": sample(data.clothes(), 0, seed, 0),
        "greek": data.alphabet("Greek", NUM_SHOTS, seed, num_kept=5),
        "shuffled-clothes": shuffled(data.clothes(), 1),
        "shuffled-digits": shuffled(data.digits(), 2),  # those of scikit-learn
    }


# Each family has a number of steps, and a number of epochs between evaluations.
FAMILIES = {
    "alphabets": (alphabets, 400, 3),
    "digits": (digits, 150, 5),
    "unrelated": (unrelated, 150, 5),
    "permuted": (permuted, 150, 5),
}


def classifier(split: data.Split) -> nn.Module:
    num_classes = int(split.train.labels_N.max()) + 1
    return rectified_trunk(WIDTH, CHANNELS).append(nn.Linear(WIDTH, num_classes))


class Recorder:
    """Keeps a run's best weights, and its validation accuracy by the CPU time of training."""

    def __init__(self, names: Sequence[str]) -> None:
        self.accuracies = dict.fromkeys(names, 0.0)
        self.steps = dict.fromkeys(names, 0)
        self.points: list[tuple[int, float, tuple[float, ...]]] = []
        self.best_weights: dict[str, bytes] = {}
        self.began_s = self.last_computed_s = time.process_time()
        self.validation_s = 0.0

    def __call__(self, outbox: Outbox) -> None:
        self.best_weights.update(outbox.best_weights)
        for kind, fields in outbox.events:
            if kind == "learned":
                self.accuracies[fields["pupil"]] = fields["metrics"]["accuracy"]
                self.steps[fields["pupil"]] = fields["steps"]
                cpu_s = round(time.process_time() - self.began_s - self.validation_s, 2)
                mean = round(fmean(self.accuracies.values()), 4)
                self.points.append((round(fmean(self.steps.values())), cpu_s, (mean,)))

    def cost_s(self, agent: str, batches: Sequence[int]) -> float:
        """Return the CPU time since the last computation, which other load does not change."""
        before_s, self.last_computed_s = self.last_computed_s, time.process_time()
        return self.last_computed_s - before_s

    def score(self, task: Supervised, model: nn.Module) -> dict[str, float]:
        began_s = time.process_time()
        scores = SCORE(task, model)
        self.validation_s += time.process_time() - began_s
        return scores


SCORE = Supervised.score


def train(splits: Family, side: str, lr: float, seed: int, steps: int, epochs: int) -> Row:
    """Train one side, and score each task's best weights in a new instance of its model."""
    stub = {"model": "m:m", "train": "m:m", "test": "m:m", "metrics": {"accuracy": "m:m"}}
    job = {
        "name": side,
        "task": {"kind": "separate", "tasks": dict.fromkeys(splits, stub)},
        "knowledge": SIDES[side],
        "optimizer": "torch.optim:Adam",
        "batch": BATCH,
        "seed": seed,
        "until": {"steps": steps},
        "score_every": epochs,
    }
    setups = {}
    for name, split in splits.items():
        datasets = (split.train.dataset(), split.kept.dataset())
        task = Supervised(
            name, partial(classifier, split), *datasets, metrics={"accuracy": accuracy}
        )
        setups[name] = LearnerSetup(task, partial(torch.optim.Adam, lr=lr))
    recorder = Recorder(list(splits))
    engine = SeparateTasksEngine(parse_job(job), ["agent"], recorder, setups, recorder.cost_s)
    with (
        patch.object(Supervised, "score", lambda task, model: recorder.score(task, model)),
        # Timed evaluations would let the sides choose their weights from different steps.
        patch(SCORE_INTERVAL, math.inf),
        patch(TRAINS_PROTOTYPES, True) if side == "prototypes" else nullcontext(),
    ):
        run = engine.run().run
    if failures := [each.failure for each in run.learners.values() if each.failure]:
        raise RuntimeError(failures[0])
    best = {name: recorder.best_weights[best_file(name)] for name in splits}
    num_bytes = sum(run.summary().published_bytes.values())
    return {
        "validation": evaluate(splits, best, "kept"),
        "test": evaluate(splits, best, "test"),
        "groups": run.groups,
        "curve": Curve(*zip(*recorder.points, strict=True), num_bytes).write(),
    }


@torch.no_grad()
def evaluate(splits: Family, weights: Mapping[str, bytes], part: str) -> list[float]:
    accuracies = []
    for name, split in splits.items():
        model = classifier(split).eval()
        model.load_state_dict(safetensors.torch.load(bytes(weights[name])))
        images, labels = getattr(split, part).parts()
        logits = torch.cat([model(batch) for batch in images.split(100)])
        accuracies.append(round(float(accuracy(logits, labels)), 4))
    return accuracies


def measured(args: argparse.Namespace, done: Sequence[Row]) -> Iterator[Row]:
    train(permuted(0), "plain", LEARNING_RATE, 0, 3, 5)  # The first run also imports modules.
    for seed, family in itertools.product(args.seeds, args.families):
        make_splits, max_steps, epochs = FAMILIES[family]
        splits = make_splits(seed)
        for side, lr in runs_of(family):
            key = {"family": family, "seed": seed, "side": side, "lr": lr}
            is_early = (side, lr) == ("prototypes", LEARNING_RATE)  # it levels off by step 150
            steps = min(max_steps, 250) if is_early else max_steps
            if not select(done, **key):
                progress(str(key))
                yield {**key, **train(splits, side, lr, seed, steps, epochs)}


def runs_of(family: str) -> list[tuple[str, float]]:
    slow = [(side, SLOW_RATE) for side in SIDES if side != "defaults" and family in RELATED]
    return [*((side, LEARNING_RATE) for side in reversed(SIDES)), *slow]


def compare(runs: Sequence[Row]) -> dict[str, Any]:
    """Compare the sides of one family and seed, each at its better learning rate."""
    chosen = {
        side: max(select(runs, side=side), key=lambda run: fmean(run["validation"]))
        for side in SIDES
    }
    percent = {side: 100 * fmean(run["test"]) for side, run in chosen.items()}
    alone = max(("plain", "prototypes"), key=percent.__getitem__)
    ours, theirs = chosen["defaults"], chosen[alone]
    baseline = Curve.read(theirs["curve"])
    curve = Curve.read(ours["curve"])
    times = sooner(curve, baseline, 1.0)
    # The best point of a flat curve is late by chance, so a lower level is compared too.
    level = 0.95 * baseline.best()
    firsts = (Curve.read(run["curve"]).first(level) for run in runs if run["side"] != "defaults")
    fastest_s = min(first[1] for first in firsts if first)
    reached = curve.first(level)
    return {
        **{f"{side}, %": value for side, value in percent.items()},
        "gain over plain": percent["defaults"] - percent["plain"],
        "gain over the better baseline": percent["defaults"] - percent[alone],
        "steps to its best": baseline.first(baseline.best())[0],
        "relative CPU time to that accuracy": times and times[1],
        "to 95% of it, against the fastest baseline": reached and reached[1] / fastest_s,
        "tasks that shared": sum(map(len, ours["groups"])),
    }


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--families", nargs="+", choices=FAMILIES, default=list(FAMILIES))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3, 4, 5])
    args = parser.parse_args()
    torch.set_num_threads(1)
    results = Results(args, [])
    if not args.show:
        results.add(measured(args, results.measured))
    rows = []
    for family, seed in itertools.product(args.families, args.seeds):
        runs = select(results.measured, family=family, seed=seed)
        if len(runs) == len(runs_of(family)):
            rows.append({"family": family, **compare(runs)})
    print_table("Test accuracy, and gain of the defaults in percentage points", rows, "family")


if __name__ == "__main__":
    main()
