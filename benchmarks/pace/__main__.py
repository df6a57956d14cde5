"""Measure whole commands at the pace of GPUs, on a machine that has none. Needs root.

Hosts are network namespaces, and their accelerators sleep for as long as a GPU would compute. By
default, this prints the goals of the input pipeline. With --cells, it measures other runs instead.
A cell is SHAPE:SIDE:HOSTS[:MBIT], and each part may be a list, as in lora:coterie,ddp:2,4:1000,100.

The sides are `plain` (a PyTorch loop), `loader` (a DataLoader with workers), `ddp` (Gloo, with the
data on every host), `coterie` (with the data on the first host) and `coterie-local` (with the data
on every host). A turn's number is its seed. benchmarks/README.md describes the method.
"""

from __future__ import annotations

import argparse
import signal
import subprocess
import sys
from dataclasses import asdict, replace
from functools import partial
from itertools import product
from pathlib import Path

import coterie
from benchmarks import ROOT
from benchmarks.common.report import Results, Row, make_parser, progress, select
from benchmarks.pace.forked_hosts import ForkedJoiners, prepare_forks, time_joiner_imports
from benchmarks.pace.runs import Cluster, RunFailed, Setup, measure
from benchmarks.pace.shapes import SHAPES, SIDES, Cell
from benchmarks.pace.tables import GOALS, goal_cells, label, print_tables


def parse_cells(text: str) -> list[tuple[str, str, int, float]]:
    """Expand the lists of a cell."""
    shapes, sides, hosts, mbits = (part.split(",") for part in [*text.split(":"), "1000"][:4])
    if not (set(shapes) <= set(SHAPES) and set(sides) <= set(SIDES)):
        raise argparse.ArgumentTypeError(
            f"{text} has an unknown shape or side. The shapes are {', '.join(SHAPES)}, and the "
            f"sides are {', '.join(SIDES)}."
        )
    if {"plain", "loader"} & set(sides) and hosts != ["1"]:
        raise argparse.ArgumentTypeError(
            "`plain` and `loader` run on one host. Use `ddp` for more."
        )
    return [*product(shapes, sides, map(int, hosts), map(float, mbits))]


def parse_arguments() -> argparse.Namespace:
    parser = make_parser(__doc__, has_results=True)
    add = parser.add_argument
    add("--source", type=Path, default=ROOT, help="the checkout of Coterie to measure")
    add("--runs", type=int, default=3, help="the number of turns")
    add("--epochs", type=int, default=3, help="of cells, and of the goals on one host")
    add("--slowdown", type=float, default=1.0, help="of accelerators and links in those runs")
    add("--set", action="append", default=[], metavar="KEY=VALUE", help="a key of Coterie's job")
    add("--store", type=Path, default=ROOT / "build/pace", help="the folder of generated data")
    add("--libraries-python", type=Path, default=ROOT / ".nox/libraries/bin/python")
    add("--timeout-s", type=float, default=3600.0, help="of each run")
    add("--keep", type=Path, help="copy each run's logs to this folder")
    add("--every-epoch", action="store_true", help="print the shares of every epoch")
    add = parser.add_argument_group("goals").add_argument
    add("--rows", nargs="+", choices=GOALS, default=[*GOALS])
    add("--images", type=int, default=20_000, help="of the goals on one host")
    add("--group-images", type=int, default=5_000, help="of the goals on four hosts")
    add("--group-slowdown", type=float, default=8.0, help="of their accelerators and links")
    add(
        "--group-strategy",
        default="chain(Timed(8), Reduce(), Outer(1.0))",
        help="their local steps",
    )
    add = parser.add_argument_group("cells").add_argument
    add("--cells", nargs="+", type=parse_cells, metavar="CELL")
    add("--samples", type=int, help="in the training set; the default depends on the shape")
    add("--speeds", type=float, nargs="+", default=[1.0], help="of the accelerators in turn")
    add("--shrink", type=int, default=1, help="divide parameters, pixels and link rates by this")
    add("--round-trip-ms", type=float, default=0.0, help="between two hosts")
    add("--fork", action="store_true", help="let joining hosts sleep instead of importing")
    args = parser.parse_args()
    if args.fork and (args.round_trip_ms or not Path(coterie.__file__).is_relative_to(args.source)):
        parser.error("--fork supports neither latency nor another checkout. Leave it out.")
    if "memory" in args.rows and args.images < (least := 10 * SHAPES["photos"].batch):
        parser.error(f"A tenth of the images must fill a batch. Pass --images {least} or more.")
    return args


def chosen_cells(args: argparse.Namespace) -> list[tuple[str | None, Cell]]:
    """Return the runs of one turn, each with its role in the goals."""
    if not args.cells:
        return [*goal_cells(args).items()]
    options = {"round_trip_ms": args.round_trip_ms, "slowdown": args.slowdown}
    cells = []
    for shape, side, hosts, mbit in (each for expanded in args.cells for each in expanded):
        num_train = args.samples or SHAPES[shape].num_train
        cell = Cell(shape, side, hosts, num_train, args.epochs, mbit, **options)
        cells.append((None, replace(cell, speeds=tuple(args.speeds), shrink=args.shrink)))
    return cells


def describe_source(source: Path) -> str:
    if not (source / "src/coterie").is_dir():
        raise SystemExit(f"{source} has no src/coterie. Pass a checkout of Coterie as --source.")
    words = ["git", "-C", str(source), "describe", "--always", "--dirty"]
    return subprocess.run(words, capture_output=True, text=True).stdout.strip() or source.name


def main() -> None:
    args = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # This also removes the hosts.
    import_s = None
    if args.fork:
        prepare_forks()
        import_s = time_joiner_imports()
    kind = Cluster if import_s is None else partial(ForkedJoiners, import_s=import_s)
    results = Results(args, [])
    source = describe_source(args.source)
    paths = args.source.resolve(), args.store.resolve(), args.libraries_python.absolute()
    setup = Setup(*paths, args.timeout_s, args.keep)
    has_failed = False
    for seed in range(0 if args.show else args.runs):
        for role, cell in chosen_cells(args)[:: (-1) ** seed]:
            settings = (*cell.settings, *args.set) if cell.is_coterie else ()
            cell = replace(cell, seed=seed, settings=settings)
            row: Row = {"role": role, "source": source, "import_s": import_s, **asdict(cell)}
            earlier = select(results.measured, role=role, source=source, seed=seed)
            if any("shares" in each and label(each) == label(row) for each in earlier):
                continue
            progress(f"{label(row)}, turn {seed}")
            try:
                row = {**row, **measure(cell, setup, kind)}
            except (RunFailed, ValueError) as error:  # The other runs are still of use.
                progress(str(error))
                has_failed = True
            results.add([row])
    print_tables(results.measured, args.every_epoch)
    if has_failed:
        raise SystemExit("Some runs failed. See their output above.")


if __name__ == "__main__":
    main()
