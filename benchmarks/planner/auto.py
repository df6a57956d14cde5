"""Whether `auto` decides as well as the best fixed choice: in twenty cells, and as they change.

Two to four hosts (`testbed`) learn one task (`auto_task`) with one of three models. In each
cell of model × skew × bandwidth `auto`, untuned, runs beside a grid of fixed strategies and the
fastest host alone. In the finals it runs at the same time as the best of these, since a machine's
speed drifts. The same runs tell how well rounds are predicted, how often plans
change without need, and what the coordinator uses; runs of their own, how soon a plan is right
again after a host or the links became slow; a last part plays runs in virtual time. Needs root:

    python -m benchmarks.planner.auto --page FILE ...  # the page of results, or of a part of them
    python -m benchmarks.planner.auto --parts gauntlet,finals --cells 0 11

Parts: twenty (DDP at 20 Mbit/s), adapt, links, gauntlet, and of all runs kept so far finals, replan
and simulate. Results are kept after each outcome; with `--resume` those of the file are not run
again.
"""

from __future__ import annotations

import argparse
import json
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

from benchmarks.common.report import Results, Row, make_parser, print_table, progress, select
from benchmarks.faults.fault_runs import START_S
from benchmarks.planner import auto_runs, changes
from benchmarks.planner.analysis import judged
from benchmarks.planner.auto_runs import Hosts, warmed
from benchmarks.planner.cells import SUITES, hosts_of
from benchmarks.planner.ratios import Cell, cell_of, closest, compared, in_order, limit_s
from benchmarks.testbed import measure, testbed
from coterie.errors import CoterieError

GRID = (
    "local-sgd(8)",
    "all-reduce-int8",
    "diloco-int8(32)",
    "all-reduce",
    "dylu(16)",
    "local-sgd(32)",
    "streaming-diloco(32)",
    "diloco(32)",
)
MOST_S = 60.0  # of an arm, where nothing is known of its cell yet
SIMULATED_AT_ONCE = 2

FAILURES = (RuntimeError, OSError, subprocess.SubprocessError, StopIteration, CoterieError)

Record = dict[str, Any]
Found = Iterator[Record]


@dataclass
class Campaign:
    """What is asked for, where it leaves its files, and what was found so far."""

    args: argparse.Namespace
    folder: Path
    until_s: float
    found: list[Record] = field(default_factory=list)
    num_runs: int = 0

    def of(self, cell: Cell) -> list[Record]:
        """Outcomes of a cell."""
        runs = [each for each in self.found if each["part"] == "run"]
        return [e for e in runs if (e["size"], e["skew"], e["mbit"]) == cell]

    def alone(self, cell: Cell) -> list[Record]:
        """What the fastest host of a cell came to alone."""
        return [each for each in self.of(cell) if each["arm"] == "single"]

    @property
    def cells(self) -> list[Cell]:
        """Those that are asked for."""
        return list(SUITES[self.args.suite][: self.args.max_cells])

    def room(self) -> Path:
        """A folder for the next run."""
        self.num_runs += 1
        return self.folder / f"{self.num_runs}"

    @property
    def late(self) -> bool:
        """Whether its minutes are over."""
        return time.monotonic() > self.until_s


def guarded(cell: Cell, arm: str, seed: int, run: Callable[[], Record]) -> Record:
    """One outcome; a failure is one too."""
    size, skew, mbit = cell
    here = {"part": "run", "size": size, "skew": skew, "mbit": mbit, "arm": arm, "seed": seed}
    try:
        outcome = run()
    except FAILURES as error:
        outcome = {"seconds": None, "failed": f"{error!r:.80} {str(error)[-500:]}"}
    took, failed = outcome["seconds"], outcome.get("failed")
    came = f"{took:.1f} s" if took else "failed" if failed else "not in time"
    rate = f"{mbit:g} Mbit/s" if mbit else "unshaped"
    progress(f"{size}, {skew}, {rate}, seed {seed}: {arm}: {came}")
    return {**here, **outcome}


# -- comparisons ---------------------------------------------------------------------------------


def compare(campaign: Campaign) -> Found:
    """Every cell, the most telling first."""
    args = campaign.args
    for seed in range(args.seeds):
        for cell in campaign.cells:
            if campaign.late:
                progress("its minutes are over")
                return
            yield from one_cell(campaign, cell, seed, args.grid)


def one_cell(campaign: Campaign, cell: Cell, seed: int, grid: Sequence[str]) -> Found:
    """A bed, and on it all arms of a cell that were not run before."""
    _, skew, mbit = cell
    done = [each["arm"] for each in campaign.of(cell) if each["seed"] == seed]
    if {"auto", "ddp", *grid} <= set(done):
        return  # before this campaign was resumed
    with testbed(hosts_of(skew, mbit)) as bed:
        figures = [asdict(figure) for figure in measure(bed, seconds=0.4)]
        yield {"part": "bed", "skew": skew, "mbit": mbit, "figures": figures}
        with warmed(bed) as hosts:
            yield from arms(campaign, hosts, cell, seed, grid)


def arms(campaign: Campaign, hosts: Hosts, cell: Cell, seed: int, grid: Sequence[str]) -> Found:
    """The fastest host alone, and `auto` among the grid; without a grid, DDP."""
    size, _, _ = cell
    done = [each["arm"] for each in campaign.of(cell) if each["seed"] == seed]
    if not campaign.alone(cell):
        run = partial(auto_runs.single, hosts, campaign.room(), (size, 0), MOST_S)
        yield guarded(cell, "single", 0, run)
    for arm in in_turn(campaign, size, grid):
        if arm not in done:
            yield ours(campaign, hosts, cell, arm, seed)
    if "ddp" not in done:
        yield ddp(campaign, hosts, cell, seed)


def in_turn(campaign: Campaign, size: str, grid: Sequence[str]) -> list[str]:
    """The grid as it did before, with `auto` among its first, in another place each time."""
    runs = [each for each in campaign.found if each["part"] == "run"]
    ranked = in_order(grid, runs, size)
    cells = {(each["skew"], each["mbit"]) for each in runs if each["size"] == size}
    place = min(len(ranked), len(cells) % 3)
    return [*ranked[:place], "auto", *ranked[place:]]


def ours(campaign: Campaign, hosts: Hosts, cell: Cell, arm: str, seed: int) -> Record:
    """One run of ours; a fixed strategy is given up once it cannot be the best of its cell."""
    size, _, _ = cell
    rivals = [each for each in campaign.of(cell) if each["arm"] not in ("ddp", "single")]
    if arm != "auto":
        rivals += campaign.alone(cell)
    patience = campaign.args.patience if arm != "auto" else campaign.args.auto_patience
    most_s = limit_s(rivals, patience, MOST_S)
    how = (size, arm, seed)
    run = partial(auto_runs.to_target, hosts, campaign.room(), how, most_s)
    return guarded(cell, arm, seed, run)


def ddp(campaign: Campaign, hosts: Hosts, cell: Cell, seed: int) -> Record:
    """Torch's DDP: steps of one device on the whole batch, seconds of a steady step here."""
    size, _, _ = cell
    steps = next((each.get("steps") for each in campaign.alone(cell)), None)
    timed_s = campaign.args.ddp_s
    run = partial(auto_runs.ddp, hosts, campaign.room(), (size, seed), steps, timed_s)
    return guarded(cell, "ddp", seed, run)


def paired(campaign: Campaign) -> Found:
    """`auto` at the same time as the best fixed strategy, then as the fastest host alone."""
    done = {(cell_of(e), e["seed"]) for e in campaign.found if e["part"] == "final"}
    for seed, cell in product(range(campaign.args.repeats), campaign.cells):
        fixed = [each for each in campaign.of(cell) if each["arm"] in campaign.args.grid]
        if campaign.late or (cell, seed) in done or not fixed:
            continue
        _, skew, mbit = cell
        with ExitStack() as stack, ThreadPoolExecutor(2) as pool:
            beds = [stack.enter_context(testbed(hosts_of(skew, mbit))) for _ in range(2)]
            both = list(pool.map(stack.enter_context, map(warmed, beds)))
            for rival in (closest(fixed), "single"):
                run = partial(final, cell, seed, threading.Barrier(2, timeout=START_S).wait)
                rooms = campaign.room(), campaign.room()
                auto, other = pool.map(run, ("auto", rival), both, rooms)
                yield {**auto, "part": "final", "rival": other}


def final(
    cell: Cell, seed: int, begin: Callable[[], object], arm: str, hosts: Hosts, folder: Path
) -> Record:
    """One arm of a final; both call `begin` when they are ready to train."""
    size, _, _ = cell
    if arm == "single":
        run = partial(auto_runs.single, hosts, folder, (size, seed), MOST_S, begin)
    else:
        run = partial(auto_runs.to_target, hosts, folder, (size, arm, seed), MOST_S, begin)
    return guarded(cell, arm, seed, run)


# -- changes, and what needs no bed --------------------------------------------------------------


def tried(what: str, run: Callable[[], Record]) -> Record:
    """One outcome of a bed that changes; a failure is one too."""
    progress(what)
    try:
        return run()
    except FAILURES as error:
        return {"part": "failed", "what": what, "failed": f"{error!r:.80} {str(error)[-500:]}"}


def adapt(campaign: Campaign) -> Found:
    """One of three equal hosts becomes three times slower in mid-run."""
    with testbed(hosts_of("equal", changes.MBIT)) as bed, warmed(bed) as hosts:
        for number in range(campaign.args.repeats):
            for strategy in ("all-reduce", "local-sgd(8)", "auto"):
                how = ("small", strategy, number)
                run = partial(changes.slowdown, hosts, campaign.room(), how)
                yield tried(f"slowdown {number + 1}, {strategy}", run)


def links(campaign: Campaign) -> Found:
    """All links become ten times slower in mid-run of `auto`."""
    for size in campaign.args.sizes:
        with testbed(hosts_of("equal", changes.MBIT)) as bed, warmed(bed) as hosts:
            watched_s = campaign.args.link_s
            run = partial(changes.slow_links, hosts, campaign.room(), size, watched_s)
            yield tried(f"links, {size}", run)


def replan(campaign: Campaign) -> Found:
    """How long deciding takes on the worlds of these runs, and on eight devices."""
    runs = [each for each in campaign.found if each.get("world") and each.get("shapes")]
    yield from changes.replans(runs)


def simulate(campaign: Campaign) -> Found:
    """The soonest fixed strategy of each cell, played on the world that its run believed."""
    runs = [each for each in campaign.found if each["part"] == "run"]
    played = {(e["size"], e["skew"], e["mbit"]) for e in campaign.found if e["part"] == "simulated"}
    cells = dict.fromkeys((each["size"], each["skew"], each["mbit"]) for each in runs)
    chosen: list[Record] = []
    for cell in (cell for cell in cells if cell not in played):
        fixed = [e for e in campaign.of(cell) if e["seconds"] and e["arm"] in campaign.args.grid]
        chosen += sorted(fixed, key=lambda each: each["seconds"])[: campaign.args.simulated]
    with ThreadPoolExecutor(SIMULATED_AT_ONCE) as pool:
        yield from pool.map(play, chosen)


def play(run: Record) -> Record:
    """One run in virtual time, in a process of its own."""
    asked = {key: run[key] for key in ("size", "seed", "world")}
    asked |= {"strategy": run["arm"], "limit_s": 4 * run["seconds"]}
    command = [sys.executable, "-m", "benchmarks.planner.simulated", json.dumps(asked)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    here = {key: run[key] for key in ("size", "skew", "mbit", "arm", "seed")}
    here |= {"part": "simulated", "bed_s": run["seconds"]}
    if done.returncode:
        return {**here, "seconds": None, "failed": done.stderr[-600:]}
    outcome: Record = json.loads(done.stdout)
    progress(
        f"simulated {run['arm']}: {outcome['seconds'] or float('nan'):.1f} of {run['seconds']:.1f}"
    )
    return {**here, **outcome}


# -- the campaign --------------------------------------------------------------------------------

PARTS: Mapping[str, Callable[[Campaign], Found]] = {
    "adapt": adapt,
    "links": links,
    "compare": compare,
    "paired": paired,
    "replan": replan,
    "simulate": simulate,
}


def report(measured: Sequence[Row]) -> None:
    runs = [*select(measured, part="run"), *select(measured, part="final")]
    cells = dict.fromkeys(map(cell_of, select(runs, arm="auto")))
    rows = [{**compared(runs, cell), "cell": " ".join(map(str, cell))} for cell in cells]
    ratios = ("over_best", "over_single", "ddp_over")
    print_table("Time to the target loss", rows, "cell", ("auto", "best_arm", *ratios))
    print_table("All settings", rows, columns=ratios)
    errors = [{"arm": run["arm"], **judged(run)} for run in runs if "plans" in run]
    print_table("Relative error of the predicted round time, by plan", errors, "arm")
    changed = ("rounds", "seconds", "before_per_s", "after_per_s")
    print_table("Recovery from a slowdown", select(measured, part="slowdown"), "arm", changed)
    print_table("Reaction to slow links", select(measured, part="links"), "size from to", changed)
    print_table("Time per decision", select(measured, part="replan"), "size world", ["ms"])
    simulated = select(measured, part="simulated")
    print_table("Virtual and real time", simulated, "size skew mbit arm", ("seconds", "bed_s"))
    print_table("Failed runs", [row for row in measured if row.get("failed")], "part", ["failed"])


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--suite", choices=SUITES, default="held-out", help="the settings to run")
    parser.add_argument("--max-cells", type=int, help="run only the first settings of the suite")
    parser.add_argument("--sizes", nargs="+", default=("small", "large"), help="models for links")
    parser.add_argument("--grid", nargs="*", default=GRID, help="fixed strategies")
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--patience", type=float, default=1.25, help="time limit ÷ the best time")
    parser.add_argument("--auto-patience", type=float, default=3.0, help="that limit for auto")
    parser.add_argument("--ddp-s", type=float, default=4.0, help="seconds of timed DDP steps")
    parser.add_argument("--repeats", type=int, default=1, help="of adapt and paired")
    parser.add_argument("--link-s", type=float, default=30.0, help="seconds to watch slow links")
    parser.add_argument("--simulated", type=int, default=1, help="runs to simulate per setting")
    parser.add_argument("--minutes", type=float, default=90.0, help="start no setting after this")
    args = parser.parse_args()
    results = Results(args, [])
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that child processes are stopped
    with tempfile.TemporaryDirectory(prefix="coterie-auto-") as name:
        until_s = time.monotonic() + 60 * args.minutes
        campaign = Campaign(args, Path(name), until_s, results.measured)
        for part in () if args.show else args.parts:
            results.add(PARTS[part](campaign))
    report(results.measured)


if __name__ == "__main__":
    main()
