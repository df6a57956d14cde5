"""Compare multi-task training on 30,000 and 300 images with a plain loop that has equal batches.

Fashion-MNIST and MNIST take turns as the small task. Both arms train the same MLP with Adam's
defaults, for the same number of steps of 64 images. The plain loop takes 32 from each task and adds
the two losses. The last weights are scored on the whole test sets. The arms of one seed start from
the same weights, so their differences are paired.
"""

from __future__ import annotations

import argparse
import tempfile
from collections.abc import Iterator, Sequence
from functools import partial
from statistics import fmean, stdev

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import RandomSampler, TensorDataset

import coterie
from benchmarks.common.images import Images, clothes, full_mnist
from benchmarks.common.report import Results, Row, make_parser, print_table, progress, select
from coterie.config.task_specs import BALANCE_VERSION
from coterie.tasks.multi_task.network import MultiTaskNet

BATCH = 64
PLAIN = "plain loop"
SIZES = {"large": 30_000, "small": 300}
DATA = {"mnist": (clothes, full_mnist), "fashion": (full_mnist, clothes)}  # by the small task
head = partial(nn.Linear, 64, 10)


def trunk() -> nn.Module:
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 64), nn.ReLU())


def network() -> MultiTaskNet:
    return MultiTaskNet(trunk(), {name: head() for name in SIZES}, {})


def first(images: Images, num: int | None = None) -> TensorDataset:
    return TensorDataset(images.images_NHW[:num] / 255, images.labels_N[:num])


def plain_loop(data: dict[str, TensorDataset], steps: int, seed: int) -> nn.Module:
    torch.manual_seed(seed)
    model = network()
    optimizer = torch.optim.Adam(model.parameters())
    orders = {
        name: torch.tensor([*RandomSampler(each, num_samples=steps * BATCH // 2)]).view(steps, -1)
        for name, each in data.items()
    }
    for step in range(steps):
        optimizer.zero_grad()
        for name, order in orders.items():
            images, labels = data[name][order[step]]
            cross_entropy(model.heads[name](model.trunk(images)), labels).backward()
        optimizer.step()
    return model


def with_coterie(version: int, data: dict[str, TensorDataset], steps: int, seed: int) -> nn.Module:
    # The run's own evaluations are not used, so one sample is enough for them.
    tasks = [coterie.Supervised(name, head, each, [each[0]]) for name, each in data.items()]
    task = coterie.MultiTask("both", trunk, tasks).with_balance_version(version)
    with tempfile.TemporaryDirectory() as runs:
        result = coterie.train(
            task,
            torch.optim.Adam,
            BATCH,
            {"steps": steps},
            seed=seed,
            runs=runs,
            show=lambda _: None,
        )
        if result.summary["steps"] < steps:
            raise SystemExit("The run was interrupted. Run the benchmark again.")
        return coterie.load(result.folder, "latest", model=network, device="cpu")


def measured(options: argparse.Namespace, done: Sequence[Row]) -> Iterator[Row]:
    arms = {f"version {each}": partial(with_coterie, each) for each in options.balance_versions}
    for small in options.small:
        splits = {name: load() for name, load in zip(SIZES, DATA[small], strict=True)}
        data = {name: first(split.train, SIZES[name]) for name, split in splits.items()}
        for seed in options.seeds:
            for arm, train in {PLAIN: plain_loop, **arms}.items():
                row = {"small_task": small, "seed": seed, "arm": arm}
                if select(done, **row):
                    continue
                model = train(data, options.steps, seed).requires_grad_(False)
                for name, split in splits.items():
                    images, labels = first(split.test).tensors
                    row[name] = float((model(images)[name].argmax(1) == labels).float().mean())
                progress(str(row))
                yield row


def paired_gains(rows: Sequence[Row]) -> Iterator[Row]:
    for small, arm in sorted({(row["small_task"], row["arm"]) for row in rows}):
        plain = {row["seed"]: row for row in select(rows, small_task=small, arm=PLAIN)}
        runs = select(rows, small_task=small, arm=arm)
        if arm == PLAIN or len(runs) < 2:
            continue
        summary = {"small_task": small, "arm": arm, "seeds": len(runs)}
        for name in SIZES:
            gains = [100 * (run[name] - plain[run["seed"]][name]) for run in runs]
            summary[name] = f"{fmean(gains):+.2f} ± {stdev(gains) / len(gains) ** 0.5:.2f}"
        yield summary


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--small", nargs="+", choices=DATA, default=[*DATA])
    parser.add_argument("--seeds", nargs="+", type=int, default=[*range(10)])
    parser.add_argument("--steps", type=int, default=1500)
    parser.add_argument("--balance-versions", nargs="+", type=int, default=[BALANCE_VERSION])
    options = parser.parse_args()
    torch.set_num_threads(1)
    results = Results(options, [])
    if not options.show:
        results.add(measured(options, results.measured))
    rows = [{key: row[key] for key in ("small_task", "arm", *SIZES)} for row in results.measured]
    print_table("Test accuracy", rows, "small_task arm")
    title = "Mean gain over the plain loop in points, and its standard error"
    print_table(title, [*paired_gains(results.measured)], "small_task arm")


if __name__ == "__main__":
    main()
