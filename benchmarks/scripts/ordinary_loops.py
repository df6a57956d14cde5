"""Compare ordinary training scripts on four paced hosts with plain Python on one. Needs root.

The scripts are the ten most ordinary loops of tests/laws/ and its Trainer script, with default
options. Run this module with the interpreter of `make libraries`.

A batch of 32 samples sleeps for 300 ms, in proportion to the rows that its layers receive, and an
evaluation takes a third as long. A fifth as many samples are held out as are trained on. Each model
has the 11.2 M parameters of ResNet-18, which are 45 MB, and the links have 1 Gbit/s. So that two
cores can serve four hosts, --shrink divides both by 32. Transfers then take as long as before, but
the optimizer, copying and encoding cost less. Real computation adds to the sleep, so use an idle
machine, and distrust a row whose `cores` come close to the machine's.

Four hosts on two cores wait for the CPU in every step. With `--batch-s 0.6 --mbit 500`, that weighs
half as much. With --free-evaluation, only training is paced.

`per_s` covers the time from the first batch to the last one, with the evaluations and saves in
between. `later_ratio` leaves out the first epoch. Plain Python has a constant speed, so its epochs
are shorter. All commands are forked, and `start_s` therefore leaves out their imports. One turn
takes about 8 minutes if the hosts are three times as fast as one.
"""

from __future__ import annotations

import argparse
import gc
import importlib
import json
import shutil
import signal
import sys
import time
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from benchmarks import ROOT
from benchmarks.common.report import Results, Row, make_parser, print_table, progress
from benchmarks.pace import runs
from benchmarks.pace.forked_hosts import ForkedCluster, prepare_forks
from benchmarks.pace.shapes import Cell
from coterie.machine.processes import fork_safety
from tests.laws import probe
from tests.laws.table import BY_NAME, LOOPS, SCRIPT

NAMES = [*(loop.name for loop in LOOPS if loop.is_ordinary), "trainer"]
BATCH = 32
PLAIN_SAMPLES = 5 * BATCH
IMPORTS = {
    "history": ["sklearn.metrics"],
    "trainer": ["transformers.trainer", "transformers.models.bert.modeling_bert"],
}


def parse_arguments() -> argparse.Namespace:
    parser = make_parser(__doc__, has_results=True)
    add = parser.add_argument
    add("--loops", nargs="+", choices=NAMES, default=NAMES, metavar="NAME", help=", ".join(NAMES))
    add("--runs", type=int, default=1, help="the number of turns")
    add("--samples", type=int, default=2240, help="in each epoch")
    add("--epochs", type=int, default=4)
    add("--hosts", type=int, default=4)
    add("--mbit", type=float, default=1000.0, help="the rate of each link")
    add("--batch-s", type=float, default=0.3, help="the time of a batch on one host")
    add("--free-evaluation", action="store_true", help="let evaluations take no paced time")
    add("--parameters", type=int, default=11_200_000, help="of each model")
    add("--shrink", type=int, default=32, help="divide the parameters and the links' rate by this")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a key of Coterie's job")
    add("--timeout-s", type=float, default=600.0, help="of each run")
    add("--keep", type=Path, help="copy each run's logs to this folder")
    return parser.parse_args()


def start_coterie(hosts: runs.Cluster, cell: Cell) -> list[Any]:
    first, *others = cell.names
    if hosts.start(first, "-m", "coterie.cli", "keys", "keys").wait():
        raise runs.RunFailed((hosts.folder / f"{first}.log").read_text())
    for name in others:
        shutil.copy(hosts.work(first) / "keys/join.key", hosts.work(name))
    keys = runs.job(cell, f"{hosts.bed.address_of(first)}:{runs.PORT}")
    settings = [*(f"{key}={json.dumps(value)}" for key, value in keys.items()), *cell.settings]
    options = [f"--set={each}" for each in settings]
    leader = hosts.start(first, "-m", "coterie.cli", "run", *options, SCRIPT)
    return [leader, *(runs.start_joiner(hosts, name) for name in others)]


def run(name: str, cell: Cell, unit_s: float, args: argparse.Namespace) -> Row:
    """Run a loop, and return its speed, the marks of its processes and its events."""
    setup = runs.Setup(ROOT, ROOT / "build/pace", Path(sys.executable), args.timeout_s, args.keep)
    with runs.run_folder(cell, setup) as folder:
        prelude = "from benchmarks.scripts import ballast; "
        prelude += f"ballast.install({args.parameters // cell.shrink}); "
        prelude += f"probe.install({str(folder)!r}, unit_s={unit_s}, "
        prelude += f"paces_evaluation={not args.free_evaluation})"
        constants = {"EPOCHS": cell.epochs, "PATIENCE": cell.epochs, "NUM_TRAIN": cell.num_train}
        with runs.cluster(cell, setup, folder, ForkedCluster) as hosts:
            for host in cell.names:
                BY_NAME[name].write(hosts.work(host), prelude, **constants)
            began_s = time.time()
            if cell.is_coterie:
                commands = start_coterie(hosts, cell)
            else:
                commands = [hosts.start(cell.names[0], "-m", Path(SCRIPT).stem)]
            runs.watch(hosts, commands, args.timeout_s)
            cores = sum(map(hosts.bed.cpu_seconds, cell.names)) / (time.time() - began_s)
        processes = [each for each in probe.read(folder).values() if each]
        events = runs.read_lines(*folder.glob("*/work/runs/*/events.jsonl"))
    counter = "steps" if BY_NAME[name].library else "iterations"
    times_s = [mark.time_s for marks in processes for mark in marks[counter]]
    return {
        "per_s": (cell.epochs * cell.num_train - BATCH) / (max(times_s) - min(times_s)),
        "start_s": min(times_s) - began_s,
        "cores": cores,
        "processes": processes,
        "events": events,
    }


def describe_training(events: list[Row], cell: Cell, plain_per_s: float) -> Row:
    def of_kind(kind: str) -> list[Row]:
        return [event for event in events if event["kind"] == kind]

    ends_s = [event["time_s"] for event in of_kind("epoch")]
    later_ratio = None
    if len(ends_s) > 1:
        later_ratio = (len(ends_s) - 1) * cell.num_train / (ends_s[-1] - ends_s[0]) / plain_per_s
    return {
        "later_ratio": later_ratio,
        "agents": len({name for event in of_kind("committed") for name in event["leases"]}),
        "strategy": of_kind("block")[-1]["strategy"],
    }


def measure(name: str, seed: int, args: argparse.Namespace) -> Row:
    alone = Cell("resnet", "plain", 1, PLAIN_SAMPLES, args.epochs, args.mbit, shrink=args.shrink)
    (marks,) = run(name, alone, 0.0, args)["processes"]
    unit_s = probe.unit_s(marks, args.batch_s)
    plain_per_s = run(name, alone, unit_s, args)["per_s"]
    cell = replace(alone, side="coterie-local", hosts=args.hosts, num_train=args.samples)
    cell = replace(cell, seed=seed, settings=tuple(args.set))
    shared = run(name, cell, unit_s, args)
    return {
        "plain_per_s": plain_per_s,
        "per_s": shared["per_s"],
        "ratio": shared["per_s"] / plain_per_s,
        **describe_training(shared["events"], cell, plain_per_s),
        "start_s": shared["start_s"],
        "cores": shared["cores"],
    }


def import_libraries(names: list[str]) -> None:
    if "trainer" in names and not find_spec("transformers"):
        raise SystemExit("The Trainer script needs transformers. Use .nox/libraries/bin/python.")
    prepare_forks()
    for module in (module for name in names for module in IMPORTS.get(name, ())):
        importlib.import_module(module)
    gc.freeze()
    fork_safety.stop_thread_pools()
    sys.path.insert(0, "")  # A forked `python -m` must find the script in its working folder.


def main() -> None:
    args = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # This also removes the hosts.
    if not args.show:
        import_libraries(args.loops)
    results = Results(args, [])
    for seed in range(0 if args.show else args.runs):
        for name in args.loops:
            try:
                row = measure(name, seed, args)
                progress(f"{name}: {row['ratio']:.2f} times as fast on {row['agents']} agents")
            except runs.RunFailed as error:  # The other loops are still of use.
                progress(f"{name}: {error}")
                row = {"ratio": None, "later_ratio": None}
            results.add([{"loop": name, **row}])
    print_table("Samples per second", results.measured, "loop")
    print_table("All loops", results.measured, columns=["ratio", "later_ratio"])
    if any(row["ratio"] is None for row in results.measured):
        raise SystemExit("Some runs failed. See their output above.")


if __name__ == "__main__":
    main()
