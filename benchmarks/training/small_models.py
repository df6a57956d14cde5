"""Compare two equal agents with two independent PyTorch processes, and with DDP.

Each process takes half of a batch. Throughput is measured from the second epoch on, and includes
Coterie's evaluations and checkpoints. The machine's speed drifts, so the independent processes run
directly before and after Coterie. DDP gives the held-out loss of synchronous training. The plain
processes keep their freed memory as agents do, which makes the CNN faster than by default.

In a case such as "cnn+competitor", each process is pinned to a core, and another program takes half
of the first core at random moments. The independent processes then show the available capacity.

The second table accounts for the whole gap. Its four fractions of time add up to 1, and
speed ÷ plain = computing ÷ step ratio ÷ interference. The step ratio compares an agent's step with
a plain one in the same process. Interference is the remainder: the coordinator and the exchange
threads take CPU time during steps, and the machine drifts.
"""

from __future__ import annotations

import os
import random
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any

import numpy as np
import torch
import yaml
from torch.utils.data import DataLoader, TensorDataset

import coterie
from benchmarks.common.images import clothes
from benchmarks.common.report import Results, make_parser, print_table, progress
from benchmarks.training import small_networks
from coterie.config.job import load_job
from coterie.machine.dependencies.torch_import import LARGE_BLOCK_BYTES, reuse_freed_memory
from coterie.runs.log.audit import audit
from coterie.runs.log.event_log import read
from coterie.training.job_setup import setup_from_job
from coterie.training.learner import ModelLearner

CASES = ("cnn", "lstm", "transformer", "cnn+competitor")
BATCH, NUM_EPOCHS, NUM_PLAIN_EPOCHS, NUM_TEST = 128, 4, 2, 256
NUM_TRAIN = {"mlp": 53_248, "cnn": 16_384, "lstm": 16_384, "transformer": 8_192}
NUM_TRAIN |= {"lenet": 40_960, "wide-cnn": 12_288, "batch-norm-cnn": 20_480}
NUM_PAIRED_STEPS, NUM_WARMUP_STEPS = 60, 10
PLAIN_ENV = os.environ | {
    "OMP_NUM_THREADS": "1",
    "MALLOC_MMAP_THRESHOLD_": str(LARGE_BLOCK_BYTES),
    "MALLOC_TRIM_THRESHOLD_": str(2 * LARGE_BLOCK_BYTES),
}
GOALS = ("speed ÷ plain", "computing", "loss", "audit", "final plan")
TIMES = ("computing", "exchanging or waiting", "evaluating", "awaiting orders")
GAP = (*TIMES, "step ratio", "interference", "agents' CPU use", "timed blocks")

Row = dict[str, Any]


@contextmanager
def competitor(seed: int) -> Iterator[None]:
    """Keep the first core busy for half of the time, in bursts of random length."""
    has_ended, rng = threading.Event(), random.Random(seed)

    def compete() -> None:
        os.sched_setaffinity(0, {min(os.sched_getaffinity(0))})  # only this thread
        while not has_ended.wait(burst_s := rng.uniform(0.3, 1.5)):
            until_s = time.monotonic() + burst_s
            while time.monotonic() < until_s:
                continue

    thread = threading.Thread(target=compete)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()


def pin(pids: Sequence[int]) -> None:
    """Give the main thread of each process a core of its own."""
    for pid, core in zip(pids, sorted(os.sched_getaffinity(0)), strict=False):
        os.sched_setaffinity(pid, {core})


def plain(
    kind: str, folder: Path, is_pinned: bool, seed: int, is_ddp: bool = False
) -> tuple[float, float]:
    """Return the samples per second of two plain processes while both run, and DDP's loss."""
    num_epochs = NUM_EPOCHS if is_ddp else NUM_PLAIN_EPOCHS
    sizes = BATCH // 2, NUM_TRAIN[kind] // 2, num_epochs, seed
    command = [sys.executable, "small_networks.py", kind, *map(str, sizes)]
    (folder / small_networks.STORE.name).unlink(missing_ok=True)
    envs = [PLAIN_ENV | ({"RANK": rank} if is_ddp else {}) for rank in "01"]
    both = [subprocess.Popen(command, cwd=folder, env=env, stdout=subprocess.PIPE) for env in envs]
    pin([process.pid for process in both] if is_pinned else [])
    printed = np.array([[*map(float, process.communicate()[0].split())] for process in both])
    ends_s = printed[:, :-1]
    first_s, last_s = ends_s[:, NUM_WARMUP_STEPS].max(), ends_s[:, -1].min()
    num_steps = ((first_s < ends_s) & (ends_s <= last_s)).sum()
    return float(num_steps * sizes[0] / (last_s - first_s)), float(printed[0, -1])


def ours(kind: str, folder: Path, is_pinned: bool, seed: int, strategy: str) -> list[Row]:
    """Run `coterie train`, and return its events."""
    test = {"num": NUM_TEST, "start": NUM_TRAIN[kind]}
    job = {
        "name": kind,
        "seed": seed,
        "task": {
            "model": {"call": "small_networks:model", "with": {"kind": kind}},
            "train": {"call": "small_networks:samples", "with": {"num": NUM_TRAIN[kind]}},
            "test": {"call": "small_networks:samples", "with": test},
        },
        "optimizer": {"call": "torch.optim:Adam", "with": {"lr": small_networks.LEARNING_RATE}},
        **{"batch": BATCH, "until": {"epochs": NUM_EPOCHS}, "agents": 2, "strategy": strategy},
    }
    (folder / "job.yaml").write_text(yaml.safe_dump(job))
    shutil.rmtree(folder / "runs", ignore_errors=True)
    command = [sys.executable, "-m", "coterie.cli", "train", "job.yaml"]
    log, pids = folder / "runs" / kind / "events.jsonl", set[int]()
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.DEVNULL) as process:
        while is_pinned and len(pids) < 2 and process.poll() is None:
            time.sleep(0.2)
            events = read(log) if log.exists() else []
            pids = {event["pid"] for event in events if event["kind"] == "agent" and "pid" in event}
        pin(sorted(pids))
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)
    return list(read(log))


def time_account(events: Sequence[Row]) -> tuple[float, Row]:
    """Return the duration of all epochs but the first, and how the two agents spent it."""
    first, *scores = (event for event in events if event["kind"] == "scores")
    seconds = scores[-1]["time_s"] - first["time_s"]
    work = [e for e in events if e["kind"] == "work" and e["last_round"] > first["round"]]
    blocks = [e for e in events if e["kind"] == "block" and e["first_round"] > first["round"]]
    compute, exchange, cpu = (
        sum(event[key] for event in work) / (2 * seconds)
        for key in ("compute_s", "exchange_s", "cpu_s")
    )
    fractions = compute, exchange, sum(event["seconds"] for event in scores) / seconds
    return seconds, {
        **dict(zip(TIMES, (*fractions, 1 - sum(fractions)), strict=True)),
        "agents' CPU use": cpu,
        "timed blocks": ["Timed" in event["strategy"] for event in blocks],
        "final plan": f"{blocks[-1]['strategy']} on {len(blocks[-1]['shares'])}",
    }


def step_ratio(kind: str, folder: Path) -> float:
    """Return the time of an agent's step divided by a plain one, including data loading."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    reuse_freed_memory()
    learner = ModelLearner(setup_from_job(load_job(folder / "job.yaml"), "cpu"))
    images, labels = (part[: NUM_TRAIN[kind]] for part in clothes().train.parts())
    batches = iter(DataLoader(TensorDataset(images / 255, labels), BATCH // 2, shuffle=True))
    net, ratios = small_networks.model(kind), []
    optimizer = torch.optim.Adam(net.parameters(), small_networks.LEARNING_RATE)
    for indices in torch.randint(NUM_TRAIN[kind], (NUM_PAIRED_STEPS, BATCH // 2)).tolist():
        began_s = time.perf_counter()
        small_networks.step(net, optimizer, *next(batches))
        between_s = time.perf_counter()
        learner.step(indices)
        ratios.append((time.perf_counter() - between_s) / (between_s - began_s))
    return float(np.median(ratios))


def describe_run(kind: str, folder: Path, events: Sequence[Row], plain_per_s: float) -> Row:
    seconds, account = time_account(events)
    model = coterie.load(folder / "runs" / kind, "latest")
    return {
        "speed ÷ plain": (NUM_EPOCHS - 1) * NUM_TRAIN[kind] / seconds / plain_per_s,
        **account,
        "loss": small_networks.held_out_loss(model, *clothes().train.parts()),
        "audit": audit(events).is_exact,
    }


def compare(case: str, folder: Path, args: Any, turn: int) -> Iterator[Row]:
    progress(case)
    kind, competes, rows = case.partition("+")[0], case.endswith("+competitor"), list[Row]()

    def run(arm: Callable[..., Any], *arguments: Any) -> Any:
        with competitor(turn) if competes else nullcontext():
            return arm(kind, folder, competes, turn, *arguments)

    plain_per_s = [run(plain)[0]]
    for strategy in args.strategy[:: (-1) ** turn]:
        events = run(ours, strategy)
        plain_per_s.append(run(plain)[0])
        rows.append({"arm": strategy} | describe_run(kind, folder, events, fmean(plain_per_s[-2:])))
    if not args.no_ddp:
        ddp_per_s, loss = run(partial(plain, is_ddp=True))
        speed = ddp_per_s / fmean(plain_per_s[-2:])
        yield {"case": case, "arm": "DDP", "speed ÷ plain": speed, "loss": loss}
    ratio = step_ratio(kind, folder)
    for row in rows:
        interference = row["computing"] / ratio / row["speed ÷ plain"]
        causes = {"step ratio": ratio, "interference": interference}
        yield {"case": case, **row, **causes, "plain_per_s": plain_per_s}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("cases", nargs="*", default=CASES, help=f"any of {', '.join(NUM_TRAIN)}")
    parser.add_argument("--turns", type=int, default=1)
    parser.add_argument("--strategy", nargs="+", default=["auto"])
    parser.add_argument("--no-ddp", action="store_true", help="skip the runs with DDP")
    parser.add_argument("--keep", type=Path, help="keep the last run in this folder")
    args = parser.parse_args()
    results = Results(args, [])
    with tempfile.TemporaryDirectory() as name:
        folder = args.keep or Path(name)
        for turn in range(0 if args.show else args.turns):
            folder.mkdir(parents=True, exist_ok=True)
            shutil.copy(small_networks.__file__, folder)
            torch.save(clothes().train.parts(), folder / small_networks.IMAGES.name)
            for case in args.cases:
                results.add(compare(case, folder, args, turn))
    print_table("Two agents and two independent processes", results.measured, "case arm", GOALS)
    rows = [row for row in results.measured if row["arm"] != "DDP"]
    print_table("Where the time goes", rows, "case arm", GAP)


if __name__ == "__main__":
    main()
