"""Conflict laws against TorchJD's aggregators and against the plain mean of the same rows.

Needs a python that has `torchjd[full]==0.18.0` beside Coterie's own dependencies; the package
never imports it, and without it there is nothing to compare with. Arms are interleaved, and
figures are medians of CPU time. Prints three tables:

    python -m benchmarks.training.conflict_rules [--times 41]
"""

from __future__ import annotations

import argparse
import os
import platform
import time
import warnings
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from importlib import metadata
from statistics import median, quantiles

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from coterie import combine
from coterie.tasks import GradientConflictRule, MultiTask, Supervised

try:
    from torchjd import aggregation, autojac
    from torchjd.linalg import QuadprogProjector
except ImportError:
    aggregation = None

NUM_COMPARED = 30  # random matrices
NUM_IMAGES = 20  # of each task, a step
# M, N, and the part of each row that is its own: of 0.01, rows are almost alike.
SIZES = [
    *((10, 10_000, 1.0), (2, 100_000, 1.0), (5, 100_000, 1.0), (10, 100_000, 1.0)),
    *((10, 1_000_000, 1.0), (10, 100_000, 0.01)),
]

Law = Callable[[Sequence[Tensor], Sequence[float]], Tensor]
Peer = Callable[[int], Callable[[Tensor], Tensor]]  # of M rows: NashMTL has to be told
PAIRS: dict[str, tuple[Law, Peer]] = {
    "pcgrad": (combine.pcgrad, lambda num: Seeded(num)),
    "upgrad": (combine.upgrad, lambda num: aggregation.UPGrad()),
    "mgda": (combine.mgda, lambda num: aggregation.MGDA()),
    "cagrad": (combine.cagrad, lambda num: aggregation.CAGrad(c=0.5)),
    "nash_mtl": (combine.nash_mtl, lambda num: aggregation.NashMTL(n_tasks=num)),
    "aligned_mtl": (combine.aligned_mtl, lambda num: aggregation.AlignedMTL()),
    "imtl_g": (combine.imtl_g, lambda num: aggregation.IMTLG()),
}


# TorchJD's defaults round for speed; differences are also told of it told to be exact.
EXACT: dict[str, Peer] = {
    "upgrad": lambda num: aggregation.UPGrad(
        projector=QuadprogProjector(norm_eps=1e-12, reg_eps=1e-12)
    ),
    "mgda": lambda num: aggregation.MGDA(epsilon=1e-9, max_iters=5_000),
}


class Seeded:
    """TorchJD's PCGrad over its number of rows: it adds up what ours takes the mean of."""

    def __init__(self, num: int) -> None:
        self.law, self.num = aggregation.PCGrad(), num

    def __call__(self, rows_MN: Tensor) -> Tensor:
        return self.law(rows_MN) / self.num


def cpu_s(call: Callable[[], object]) -> float:
    """CPU seconds of one call."""
    began_s = time.process_time()
    call()
    return time.process_time() - began_s


def difference(name: str, num: int, dtype: torch.dtype, peer: Peer) -> str:
    """The largest distance to TorchJD over random rows, as a part of the result's length.

    Directions are compared for Nash-MTL, whose length TorchJD cuts to one.
    """
    law, _ = PAIRS[name]
    far = []
    for seed in range(NUM_COMPARED):
        generator = torch.Generator().manual_seed(seed)
        rows_MN = torch.randn(num, 50, generator=generator, dtype=dtype)
        ours_N = law(list(rows_MN), [1.0] * num)
        theirs_N = peer(num)(rows_MN)
        if name == "nash_mtl":
            ours_N, theirs_N = ours_N / ours_N.norm(), theirs_N / theirs_N.norm()
        far.append(float((ours_N - theirs_N).norm() / ours_N.norm()))
    return f"{median(far):.0e} / {max(far):.0e}"


def random_rows(num: int, size: int, own: float) -> list[Tensor]:
    """Float32 rows of which a part is their own, and the rest is common to all."""
    generator = torch.Generator().manual_seed(1)
    common_N = torch.randn(size, generator=generator)
    return list(own * torch.randn(num, size, generator=generator) + (1 - own) * common_N)


def cost(name: str, rows: list[Tensor], times: int) -> str:
    """Median CPU ms of ours, over TorchJD's with its middle half, and over our mean's, as cells."""
    law, peer = PAIRS[name]
    weights, theirs = [1.0] * len(rows), peer(len(rows))
    arms = (
        lambda: law(rows, weights),
        lambda: theirs(torch.stack(rows)),  # it takes a matrix, and gradients come one by one
        lambda: combine.mean(rows, weights),
    )
    for arm in arms:
        arm()
    taken = [[cpu_s(arm) for arm in arms] for _ in range(times)]
    ours, peers, mean = (median(column) for column in zip(*taken, strict=True))
    lower, _, upper = quantiles([ours / theirs for ours, theirs, _ in taken], n=4)
    return f"{1e3 * ours:.2f} | {ours / peers:.2f} ({lower:.2f} to {upper:.2f}) | {ours / mean:.2f}"


def network() -> nn.Module:
    """A small convolutional trunk on 28 × 28 pixels: 92,672 parameters."""
    return nn.Sequential(
        *(nn.Conv2d(1, 32, 3, 2, 1), nn.ReLU(), nn.Conv2d(32, 64, 3, 2, 1), nn.ReLU()),
        *(nn.MaxPool2d(2), nn.Flatten(), nn.Linear(576, 128), nn.ReLU()),
    )


def steps(num: int, times: int) -> dict[str, float]:
    """Median CPU seconds of a loss and its gradient, by balance, for tasks with 20 images each."""
    generator = torch.Generator().manual_seed(2)
    tasks = []
    for i in range(num):
        images = torch.randn(NUM_IMAGES, 1, 28, 28, generator=generator)
        data = TensorDataset(images, torch.randint(10, (NUM_IMAGES,), generator=generator))
        tasks.append(Supervised(f"task-{i}", nn.Linear(128, 10), data, data))
    balances = {
        "equal": "equal",
        "mean": GradientConflictRule("mean"),
        **{name: name for name in PAIRS},
    }
    arms: dict[str, Callable[[], object]] = {}
    for name, balance in balances.items():
        task = MultiTask("steps", network, tasks, balance)
        model, batch = task.build(), task.fetch(range(task.num_train))
        arms[name] = lambda t=task, m=model, b=batch: t.loss(m, b).backward()  # type: ignore[misc]
    arms["mean by TorchJD"] = their_step(num, aggregation.Mean())
    arms["upgrad by TorchJD"] = their_step(num, aggregation.UPGrad())
    taken: dict[str, list[float]] = {name: [] for name in arms}
    for _ in range(times + 1):
        for name, step in arms.items():
            taken[name].append(cpu_s(step))
    return {name: median(each[1:]) for name, each in taken.items()}


def their_step(num: int, law: Callable[[Tensor], Tensor]) -> Callable[[], None]:
    """The same by TorchJD's engine, task by task: all at once it took longer on this processor."""
    trunk, heads = network(), [nn.Linear(128, 10) for _ in range(num)]
    images = torch.randn(num * NUM_IMAGES, 1, 28, 28)
    labels = torch.randint(10, (num, NUM_IMAGES))

    def step() -> None:
        features = trunk(images)
        seen = zip(heads, features.split(NUM_IMAGES), labels, strict=True)
        losses = [cross_entropy(head(own), told) for head, own, told in seen]
        autojac.mtl_backward(losses, features, parallel_chunk_size=1)
        autojac.jac_to_grad(trunk.parameters(), law)

    return step


def main() -> None:
    """Print the tables, with what they were measured on."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--times", type=int, default=41, help="calls of each arm")
    times = parser.parse_args().times
    if aggregation is None:
        print("expected torchjd, found none: nothing is compared; pip install 'torchjd[full]'")
        return
    warnings.filterwarnings("ignore")
    torch.set_num_threads(1)
    versions = ", ".join(f"{p} {metadata.version(p)}" for p in ("torch", "torchjd", "numpy"))
    print(f"{datetime.now(UTC):%Y-%m-%d}, {platform.machine()}, {os.cpu_count()} cores; {versions}")
    print("\n| law | M = 2 | M = 5 | M = 10 | M = 5, float32 |\n|---|---|---|---|---|")
    for name, (_, usual) in PAIRS.items():
        for peer, said in ((usual, ""), (EXACT.get(name), ", told to be exact")):
            if peer is not None:
                cells = [difference(name, num, torch.float64, peer) for num in (2, 5, 10)]
                cells.append(difference(name, 5, torch.float32, peer))
                print(f"| {name}{said} | {' | '.join(cells)} |")
    print("\n| law | rows | ours, ms | over TorchJD's | over the mean |\n|---|---|---|---|---|")
    for name in PAIRS:
        for num, size, own in SIZES:
            alike = "" if own == 1 else ", almost alike"
            cells = cost(name, random_rows(num, size, own), times)
            print(f"| {name} | {num} × {size:,}{alike} | {cells} |")
    print("\n| balance | tasks | step, ms | over separate passes | over one pass |")
    print("|---|---|---|---|---|")
    for num in (2, 5, 10):
        found = steps(num, times)
        for name, each in found.items():
            ratios = f"{each / found['mean']:.2f} | {each / found['equal']:.2f}"
            print(f"| {name} | {num} | {1e3 * each:.1f} | {ratios} |")


if __name__ == "__main__":
    main()
