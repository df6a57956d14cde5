"""Measure how CPU time grows when the work grows tenfold.

The ideal ratio is 10 unless a table says otherwise. `log-memory` measures Python's peak memory in
`coterie explain` instead. Set OMP_NUM_THREADS=1, because waiting threads count as CPU time.
"""

from __future__ import annotations

import tempfile
import time
import tracemalloc
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch
import yaml
from torch import nn
from torch.utils.data import TensorDataset
from typer.testing import CliRunner

import coterie
from benchmarks import ROOT
from benchmarks.common.report import make_parser, print_table
from coterie.cli import app
from coterie.runs.log.audit import audit as audit_events
from coterie.runs.log.event_log import EventLog, StoredEvents

Work = Callable[[], object]
NUM_STEPS = 10


def net() -> nn.Module:
    return nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 4))


def samples(num: int = 256, seed: int = 0) -> TensorDataset:
    inputs = torch.randn(num, 16, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(inputs, inputs[:, :4].argmax(1))


def command(*words: object) -> None:
    result = CliRunner().invoke(app, list(map(str, words)))
    assert result.exit_code == 0, result.output


def write_log(num_epochs: int, folder: Path) -> None:
    with EventLog(folder / "events.jsonl") as log:
        log.write("run", num_train=100)
        for epoch in range(num_epochs):
            log.write("committed", data_epoch=epoch, last_round=epoch, leases={"a": [(0, 100)]})
            log.write("epoch", data_epoch=epoch)


def audit(num_epochs: int, folder: Path) -> Work:
    write_log(num_epochs, folder)
    return partial(command, "audit", folder, "--json")


def run_end(num_epochs: int, folder: Path) -> Work:
    """Build the audit that a coordinator runs before it exits."""
    write_log(num_epochs, folder)
    return lambda: audit_events(StoredEvents(folder / "events.jsonl")).is_exact


def explain(num_reports: int, folder: Path) -> Work:
    with EventLog(folder / "events.jsonl") as log:
        log.write("run", num_train=100)
        for step in range(num_reports):
            log.write("progress", steps=step, loss=1.0, samples=step, per_s=1.0, elapsed_s=step)
    return partial(command, "explain", folder)


def simulate(num_machines: int, folder: Path) -> Work:
    train = {"call": "benchmarks.training.scale:samples", "with": {"num": 80 * num_machines}}
    job = {
        "name": "many",
        "task": {
            "model": "benchmarks.training.scale:net",
            "train": train,
            "test": "benchmarks.training.scale:samples",
        },
        "optimizer": {"call": "torch.optim:SGD", "with": {"lr": 0.1}},
        "batch": 8 * num_machines,
        "until": {"steps": NUM_STEPS},
        "strategy": "all-reduce",
        "root": str(ROOT),
    }
    cluster = {
        "machines": [{"name": "pi", "count": num_machines, "overhead_ms": 1, "per_sample_ms": 10}],
        "links": {"default": {"mbit_per_s": 1000, "latency_ms": 0.01}},
    }
    job_file, cluster_file = folder / "job.yaml", folder / "cluster.yaml"
    job_file.write_text(yaml.safe_dump(job))
    cluster_file.write_text(yaml.safe_dump(cluster))
    return partial(command, "simulate", job_file, "--cluster", cluster_file, "--runs", folder)


def losses(balance: str | None, num_losses: int, _: Path) -> Work:
    """Build backward passes for many heads on one trunk, in plain PyTorch if `balance` is None."""
    torch.manual_seed(0)
    inputs, mse = torch.randn(64, 16), nn.functional.mse_loss
    answers = {f"t{index}": inputs @ torch.randn(16, 1) for index in range(num_losses)}
    table = coterie.Table(inputs, answers)
    heads = [coterie.Supervised(name, nn.Linear(64, 1), table, table, loss=mse) for name in answers]
    task = coterie.MultiTask("many", net()[:2], heads, balance or "equal")
    model, rows = task.build(), list(range(64))

    def plain_loss() -> torch.Tensor:
        at = torch.tensor(rows)
        return sum(mse(output, answers[name][at]) for name, output in model(inputs[at]).items())

    def work() -> None:
        for _ in range(NUM_STEPS):
            model.zero_grad()
            (task.loss(model, task.fetch(rows)) if balance else plain_loss()).backward()

    return work


def separate(knowledge: dict[str, int] | None, num_tasks: int, folder: Path) -> Work:
    tasks = [coterie.Supervised(f"t{n}", net, samples(seed=n), samples()) for n in range(num_tasks)]
    options = {"batch": 16, "until": {"steps": 30}, "runs": folder, "knowledge": knowledge}
    return partial(coterie.train, tasks, torch.optim.Adam, show=lambda event: None, **options)


def cpu_s(work: Work) -> float:
    began_s = time.process_time()
    work()
    return time.process_time() - began_s


def peak_mb(work: Work) -> float:
    tracemalloc.start()
    work()
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return peak_bytes / 1e6


class Part(NamedTuple):
    make: Callable[[int, Path], Work]
    size: int
    floor: str = "10"
    measure: Callable[[Work], float] = cpu_s
    unit: str = "s"

    def cost(self, size: int) -> float:
        with tempfile.TemporaryDirectory() as folder:
            return self.measure(self.make(size, Path(folder)))


PARTS = {
    "audit": Part(audit, 2_000),
    "run-end": Part(run_end, 2_000),
    "log-memory": Part(explain, 5_000, "1", peak_mb, "MB"),
    "simulate": Part(simulate, 100),
    "losses-plain": Part(partial(losses, None), 20),
    "losses": Part(partial(losses, "equal"), 20, "that of losses-plain"),
    "upgrad": Part(partial(losses, "upgrad"), 20, "10 for gradients, 1,000 for their projections"),
    "separate": Part(partial(separate, None), 10),
    "separate-sharing": Part(
        partial(separate, {"every": 10}), 4, "10 to 100, since every task reads every update"
    ),
}


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("parts", nargs="*", default=list(PARTS), help=", ".join(PARTS))
    parser.add_argument("--turns", type=int, default=3)
    args = parser.parse_args()
    torch.set_num_threads(1)
    for name in args.parts:
        part = PARTS[name]
        part.cost(2)  # imports
        turns = [(part.cost(part.size), part.cost(10 * part.size)) for _ in range(args.turns)]
        rows = ({"small": small, "large": large, "ratio": large / small} for small, large in turns)
        print_table(f"{name}, in {part.unit}; the ideal ratio is {part.floor}", rows)


if __name__ == "__main__":
    main()
