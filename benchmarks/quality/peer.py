"""Compares the time to one host's held-out loss of `auto` with that of torchft's tuned DiLoCo.

Both sides have eight hosts at 1 Gbit/s, and the modelled costs of `benchmarks.quality`. torchft
waits for a ring all-reduce in fp32 after each round, and nothing else costs it time.

Every run is complete, with the task's schedule fitted to its length. The lengths are the task's
epochs times a power of √2, and `to_loss_s` is interpolated between the two runs that enclose the
final loss of one host with the same seed. It is missing if four times the epochs are not enough.

The side `torchft` also trains on one host. It tunes the local steps, the outer rate, the outer
momentum and the batch for each task with seed 0, in an emulation of DiLoCo. The real torchft then
runs the best setting. The side `auto` has default options, and takes its targets from `--against`.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from typing import Any

import torch

from benchmarks import ROOT
from benchmarks.common.report import Results, Row, make_parser, print_table, progress, ratio, select
from benchmarks.pace.device import step_s
from benchmarks.pace.same_loss import ONE_HOST_S, START_S, train
from benchmarks.quality.clusters import CLUSTERS, NUM_EXCHANGED, make_cluster
from benchmarks.quality.peer_replica import NUM_HOSTS, Run, emulate
from benchmarks.quality.peer_search import (
    LENGTH_RATIO,
    MAX_LENGTH,
    STARTS,
    Setting,
    time_to_loss_s,
    tune,
)
from benchmarks.quality.tasks import TASKS

NAMES = ("transformer", "sgd-low", "cnn")
CLUSTER = "fast"
EXCHANGE_S = 2 * (1 - 1 / NUM_HOSTS) * 32e-6 * NUM_EXCHANGED / CLUSTERS[CLUSTER][0]
IDEAL_S = START_S + ONE_HOST_S / NUM_HOSTS
SEARCH_SEED = 0

Trainer = Callable[[Run], float]


def simulate(name: str, seed: int, num_hosts: int, length: float = 1.0) -> tuple[float, float]:
    """Return the seconds and the loss of `auto` for a multiple of the task's epochs."""
    task = TASKS[name]
    job = task.job(seed)
    job["until"]["epochs"] = length * task.epochs
    job["score_every"] = math.ceil(length * task.epochs)
    job["scheduler"]["with"]["num_steps"] = round(length * task.num_steps)
    result = train(job, make_cluster(task, CLUSTER, num_hosts))
    return result["run_s"], result["loss"]


def round_s(name: str, setting: Setting) -> float:
    full_step_s = ONE_HOST_S / TASKS[name].num_steps
    return setting.local_steps * step_s(full_step_s, setting.batch_fraction) + EXCHANGE_S


def rounds_per_length(name: str, setting: Setting) -> float:
    return TASKS[name].num_steps / (NUM_HOSTS * setting.local_steps * setting.batch_fraction)


def run_diloco(
    trainer: Trainer, name: str, seed: int, setting: Setting, length: float
) -> tuple[float, float]:
    """Return the seconds and the loss of DiLoCo for a length, rounded to whole rounds."""
    num_rounds = max(1, round(length * rounds_per_length(name, setting)))
    batch = round(setting.batch_fraction * TASKS[name].batch)
    run = Run(
        name, seed, num_rounds, setting.local_steps, batch, setting.outer_rate, setting.momentum
    )
    run_s, loss = START_S + num_rounds * round_s(name, setting), trainer(run)
    progress(f"{run} reached a loss of {loss:.4f} after {run_s:.0f} s.")
    return run_s, loss


@contextmanager
def launch_torchft(python: str) -> Iterator[Trainer]:
    # The lighthouse listens on all interfaces, so it gets a network without a route out.
    isolated = ["unshare", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    command = [*isolated, python, "-m", "benchmarks.quality.peer_ranks"]
    env = os.environ | {"TORCHFT_USE_OTEL": "false", "RUST_LOG": "error"}
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=ROOT, env=env, stdin=pipe, stdout=pipe, text=True) as ranks:

        def trainer(run: Run) -> float:
            assert ranks.stdout
            print(json.dumps(run), file=ranks.stdin, flush=True)
            if not (line := ranks.stdout.readline()):
                raise SystemExit("torchft has stopped. Run as root, and check `--peers-python`.")
            return float(line)

        yield trainer


def measure(
    run: Callable[[float], tuple[float, float]],
    alone: Row,
    length: float,
    limit_s: float = math.inf,
) -> dict[str, Any]:
    """Return the time to the loss of one host, and the (length, seconds, loss) of each run."""
    runs = []

    def recorded(length: float) -> tuple[float, float]:
        runs.append((round(length, 6), *run(length)))
        return runs[-1][1:]

    to_loss_s = time_to_loss_s(recorded, alone["loss"], length, limit_s)
    key = {"task": alone["task"], "seed": alone["seed"]}
    return key | {"to_loss_s": to_loss_s if math.isfinite(to_loss_s) else None, "ladder": runs}


def measure_side(
    run: Callable[[float], tuple[float, float]], alone: Row, length: float = 1.0
) -> dict[str, Any]:
    """Add the result at equal epochs to that of `measure`."""
    row = measure(run, alone, length)
    run_s, loss = next((each[1:] for each in row["ladder"] if each[0] == 1), None) or run(1.0)
    return row | {
        "speedup_to_loss": ratio(alone["run_s"], row["to_loss_s"]),
        "loss": loss,
        "gap_percent": 100 * (loss / alone["loss"] - 1),
        "speedup": alone["run_s"] / run_s,
    }


def search(results: Results, alone: Row, max_trials: int) -> tuple[Setting, float]:
    """Return the best setting, and the power of √2 that is nearest to the length that it needs."""
    name = alone["task"]
    run = partial(run_diloco, cache(emulate), name, alone["seed"])

    def length_for(setting: Setting, run_s: float) -> float:
        num_rounds = math.ceil((run_s - START_S) / round_s(name, setting))
        return min(MAX_LENGTH, num_rounds / rounds_per_length(name, setting))

    def first_loss(setting: Setting) -> float:
        key = {"side": "start", "task": name, "setting": list(setting)}
        if not select(results.measured, **key):
            run_s, loss = run(setting, length_for(setting, IDEAL_S))
            results.add([key | {"run_s": run_s, "loss": loss if math.isfinite(loss) else None}])
        return select(results.measured, **key)[0]["loss"] or math.inf

    def trial(setting: Setting) -> list[Row]:
        return select(results.measured, side="search", task=name, setting=list(setting))

    def measure_s(setting: Setting, best_s: float) -> float:
        if not trial(setting):
            # Most settings are ruled out by one run that takes as long as the best one needs.
            length = length_for(setting, best_s if math.isfinite(best_s) else IDEAL_S)
            key = {"side": "search", "setting": list(setting)}
            results.add([key | measure(partial(run, setting), alone, length, best_s)])
        return trial(setting)[0]["to_loss_s"] or math.inf

    best = tune(min(STARTS, key=first_loss), measure_s, max_trials)
    length = trial(best)[0]["ladder"][-1][0]
    return best, LENGTH_RATIO ** round(math.log(length, LENGTH_RATIO))


def one_host(results: Results, name: str, seed: int) -> Row:
    key = {"side": "one host", "task": name, "seed": seed}
    if not select(results.measured, **key):
        run_s, loss = simulate(name, seed, 1)
        results.add([key | {"run_s": run_s, "loss": loss}])
    return select(results.measured, **key)[0]


def measure_torchft(results: Results, name: str, args: argparse.Namespace) -> None:
    setting, length = search(results, one_host(results, name, SEARCH_SEED), args.max_trials)
    with launch_torchft(args.peers_python) as trainer:
        for seed in args.seeds:
            if not select(results.measured, side="torchft", task=name, seed=seed):
                run = partial(run_diloco, trainer, name, seed, setting)
                row = measure_side(run, one_host(results, name, seed), length)
                tuned = setting._asdict() | {"outer_rate": setting.outer_rate}
                results.add([{"side": "torchft"} | tuned | row])


def measure_auto(results: Results, name: str, seeds: Sequence[int], against: Path) -> None:
    stored = json.loads(against.read_text())["measured"]
    for seed in seeds:
        key = {"task": name, "seed": seed}
        if not (peers := select(stored, side="torchft", **key)):
            raise SystemExit(
                f"{against} lacks {name} with seed {seed}. Run `--side torchft` first."
            )
        if not select(results.measured, side="auto", **key):
            (alone,) = select(stored, side="one host", **key)
            row = measure_side(partial(simulate, name, seed, NUM_HOSTS), alone)
            times_sooner = ratio(peers[0]["to_loss_s"], row["to_loss_s"])
            results.add([{"side": "auto", "times_sooner": times_sooner} | row])


def print_tables(measured: Sequence[Row]) -> None:
    print_table("One host", select(measured, side="one host"), "task", ["loss", "run_s"])
    print_table("The settings tried", select(measured, side="search"), "task", ["to_loss_s"])
    tuned = ["local_steps", "batch_fraction", "outer_rate", "momentum"]
    print_table("The best setting", select(measured, side="torchft"), "task", tuned)
    rows = [row for row in measured if row["side"] in ("torchft", "auto")]
    columns = ["to_loss_s", "speedup_to_loss", "times_sooner"]
    print_table("To the loss of one host", rows, "task side", columns)
    print_table("At equal epochs", rows, "task side", ["loss", "gap_percent", "speedup"])


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--side", choices=("auto", "torchft"), default="auto")
    parser.add_argument("--tasks", nargs="+", choices=NAMES, default=list(NAMES))
    parser.add_argument("--seeds", nargs="+", type=int, default=[SEARCH_SEED])
    parser.add_argument("--max-trials", type=int, default=16, help="of the search, for each task")
    parser.add_argument("--peers-python", default=sys.executable, help="a Python with torchft")
    parser.add_argument(
        "--against",
        type=Path,
        default=ROOT / "benchmarks" / "results" / "peer.json",
        help="the result file of the side `torchft`",
    )
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    results = Results(args, [])
    for name in () if args.show else args.tasks:
        if args.side == "torchft":
            measure_torchft(results, name, args)
        else:
            measure_auto(results, name, args.seeds, args.against)
    print_tables(results.measured)


if __name__ == "__main__":
    main()
