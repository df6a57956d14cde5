"""Compare Coterie's gradient conflict rules with TorchJD's, in results and in CPU time.

Needs `torchjd[full]==0.18.0`. The arms are interleaved.
"""

from __future__ import annotations

import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from statistics import median

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset

from benchmarks.common.report import Row, make_parser, print_table, ratio
from coterie import combine
from coterie.tasks import GradientConflictRule, MultiTask, Supervised

try:
    from torchjd import aggregation, autojac
    from torchjd.linalg import QuadprogProjector
except ImportError:
    aggregation = None

NUM_COMPARED = 30  # random matrices
NUM_IMAGES = 20  # per task and step
# Tasks, values, and the fraction of each row that is independent of the other rows.
SIZES = [
    *((10, 10_000, 1.0), (2, 100_000, 1.0), (5, 100_000, 1.0), (10, 100_000, 1.0)),
    *((10, 1_000_000, 1.0), (10, 100_000, 0.01)),
]

Law = Callable[[Sequence[Tensor], Sequence[float]], Tensor]
Peer = Callable[[int], Callable[[Tensor], Tensor]]  # NashMTL needs the number of rows
PAIRS: dict[str, tuple[Law, Peer]] = {
    "pcgrad": (combine.pcgrad, lambda num: Seeded(num)),
    "upgrad": (combine.upgrad, lambda num: aggregation.UPGrad()),
    "mgda": (combine.mgda, lambda num: aggregation.MGDA()),
    "cagrad": (combine.cagrad, lambda num: aggregation.CAGrad(c=0.5)),
    "nash_mtl": (combine.nash_mtl, lambda num: aggregation.NashMTL(n_tasks=num)),
    "aligned_mtl": (combine.aligned_mtl, lambda num: aggregation.AlignedMTL()),
    "imtl_g": (combine.imtl_g, lambda num: aggregation.IMTLG()),
}


# TorchJD's defaults are approximate, so distances are also reported for exact settings.
EXACT: dict[str, Peer] = {
    "upgrad": lambda num: aggregation.UPGrad(
        projector=QuadprogProjector(norm_eps=1e-12, reg_eps=1e-12)
    ),
    "mgda": lambda num: aggregation.MGDA(epsilon=1e-9, max_iters=5_000),
}


class Seeded:
    """TorchJD's PCGrad divided by the number of rows, since it sums where Coterie averages."""

    def __init__(self, num: int) -> None:
        self.law, self.num = aggregation.PCGrad(), num

    def __call__(self, rows_MN: Tensor) -> Tensor:
        return self.law(rows_MN) / self.num


def cpu_s(call: Callable[[], object]) -> float:
    began_s = time.process_time()
    call()
    return time.process_time() - began_s


def difference(name: str, num: int, dtype: torch.dtype, peer: Peer) -> list[float]:
    """Return the relative distances to TorchJD's result on random matrices.

    For Nash-MTL only the directions are compared, because TorchJD clips the norm to one.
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
    return far


def random_rows(num: int, size: int, own: float) -> list[Tensor]:
    """Draw rows that mix a common vector with a fraction `own` of independent noise."""
    generator = torch.Generator().manual_seed(1)
    common_N = torch.randn(size, generator=generator)
    return list(own * torch.randn(num, size, generator=generator) + (1 - own) * common_N)


def cost(name: str, rows: list[Tensor], times: int) -> Iterator[Row]:
    law, peer = PAIRS[name]
    weights, theirs = [1.0] * len(rows), peer(len(rows))
    arms = (
        lambda: law(rows, weights),
        lambda: theirs(torch.stack(rows)),  # stacking is part of TorchJD's cost
        lambda: combine.mean(rows, weights),
    )
    for arm in arms:
        arm()
    for _ in range(times):
        own_s, peer_s, mean_s = map(cpu_s, arms)
        yield {"ms": 1e3 * own_s, "÷ TorchJD": ratio(own_s, peer_s), "÷ mean": ratio(own_s, mean_s)}


def network() -> nn.Module:
    return nn.Sequential(
        *(nn.Conv2d(1, 32, 3, 2, 1), nn.ReLU(), nn.Conv2d(32, 64, 3, 2, 1), nn.ReLU()),
        *(nn.MaxPool2d(2), nn.Flatten(), nn.Linear(576, 128), nn.ReLU()),
    )


def steps(num: int, times: int) -> dict[str, float]:
    """Return the median CPU seconds of a forward and backward pass for each balancing method."""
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
    """Build a step with TorchJD's engine, one task at a time, which was faster on CPU."""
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
    parser = make_parser(__doc__)
    parser.add_argument("--times", type=int, default=41, help="calls per arm")
    times = parser.parse_args().times
    if aggregation is None:
        raise SystemExit("TorchJD is not installed. Run: pip install 'torchjd[full]==0.18.0'")
    warnings.filterwarnings("ignore")
    torch.set_num_threads(1)
    distances, costs, step_times = [], [], []
    for name, (_, default) in PAIRS.items():
        peers = {"default": default} | ({"exact": EXACT[name]} if name in EXACT else {})
        for settings, peer in peers.items():
            row = {f"{num} tasks": difference(name, num, torch.float64, peer) for num in (2, 5, 10)}
            row["5 tasks, float32"] = difference(name, 5, torch.float32, peer)
            distances.append({"rule": name, "TorchJD": settings, **row})
        for num, size, own in SIZES:
            case = {"rule": name, "tasks": num, "values": size, "distinct": own}
            costs += ({**case, **row} for row in cost(name, random_rows(num, size, own), times))
    for num in (2, 5, 10):
        found = steps(num, times)
        for name, seconds in found.items():
            ratios = {f"÷ {base}": seconds / found[base] for base in ("mean", "equal")}
            step_times.append({"balance": name, "tasks": num, "ms": 1e3 * seconds, **ratios})
    print_table("Relative distance to TorchJD's result", distances, "rule TorchJD")
    print_table("CPU time of a rule", costs, "rule tasks values distinct")
    print_table("CPU time of a training step", step_times, "balance tasks")


if __name__ == "__main__":
    main()
