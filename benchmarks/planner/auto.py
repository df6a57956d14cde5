"""Compare `auto` with fixed strategies, the fastest host alone and DDP. Needs root.

A setting, or cell, combines a model, a pattern of host speeds and a bandwidth. The parts are:

  compare   Run all arms to a target loss in each setting, one after another.
  paired    Run `auto` at the same time as its closest rivals, which cancels drift in speed.
  adapt     Make one host three times slower during a run.
  links     Make all links ten times slower during a run.
  replan    Time the planner on the clusters that `compare` measured.
  simulate  Repeat the fastest fixed strategy of each setting in virtual time.

`over_best` and `over_single` divide the time of `auto` by that of the best fixed strategy and of
the fastest host. `ddp_over` divides DDP's extrapolated time by that of `auto`.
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
MOST_S = 60.0  # time limit of the first arm in a setting
SIMULATED_AT_ONCE = 2

FAILURES = (RuntimeError, OSError, subprocess.SubprocessError, StopIteration, CoterieError)

Record = dict[str, Any]
Found = Iterator[Record]


@dataclass
class Campaign:
    """The options, the scratch folder and the results so far."""

    args: argparse.Namespace
    folder: Path
    until_s: float
    found: list[Record] = field(default_factory=list)
    num_runs: int = 0

    def of(self, cell: Cell) -> list[Record]:
        runs = [each for each in self.found if each["part"] == "run"]
        return [e for e in runs if (e["size"], e["skew"], e["mbit"]) == cell]

    def alone(self, cell: Cell) -> list[Record]:
        return [each for each in self.of(cell) if each["arm"] == "single"]

    @property
    def cells(self) -> list[Cell]:
        return list(SUITES[self.args.suite][: self.args.max_cells])

    def room(self) -> Path:
        """Return a new folder for the next run."""
        self.num_runs += 1
        return self.folder / f"{self.num_runs}"

    @property
    def late(self) -> bool:
        return time.monotonic() > self.until_s


def guarded(cell: Cell, arm: str, seed: int, run: Callable[[], Record]) -> Record:
    """Run one arm, and record a failure as an outcome without a time."""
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
    args = campaign.args
    for seed in range(args.seeds):
        for cell in campaign.cells:
            if campaign.late:
                progress("The time limit of --minutes is reached.")
                return
            yield from one_cell(campaign, cell, seed, args.grid)


def one_cell(campaign: Campaign, cell: Cell, seed: int, grid: Sequence[str]) -> Found:
    """Run the arms of a setting that the results do not have yet."""
    _, skew, mbit = cell
    done = [each["arm"] for each in campaign.of(cell) if each["seed"] == seed]
    if {"auto", "ddp", *grid} <= set(done):
        return  # the result file has them already
    with testbed(hosts_of(skew, mbit)) as bed:
        figures = [asdict(figure) for figure in measure(bed, seconds=0.4)]
        yield {"part": "bed", "skew": skew, "mbit": mbit, "figures": figures}
        with warmed(bed) as hosts:
            yield from arms(campaign, hosts, cell, seed, grid)


def arms(campaign: Campaign, hosts: Hosts, cell: Cell, seed: int, grid: Sequence[str]) -> Found:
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
    """Order the grid by earlier results, and insert `auto` at a varying early position."""
    runs = [each for each in campaign.found if each["part"] == "run"]
    ranked = in_order(grid, runs, size)
    cells = {(each["skew"], each["mbit"]) for each in runs if each["size"] == size}
    place = min(len(ranked), len(cells) % 3)
    return [*ranked[:place], "auto", *ranked[place:]]


def ours(campaign: Campaign, hosts: Hosts, cell: Cell, arm: str, seed: int) -> Record:
    """Run Coterie once. A fixed strategy is stopped once it can no longer be the fastest."""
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
    size, _, _ = cell
    steps = next((each.get("steps") for each in campaign.alone(cell)), None)
    timed_s = campaign.args.ddp_s
    run = partial(auto_runs.ddp, hosts, campaign.room(), (size, seed), steps, timed_s)
    return guarded(cell, "ddp", seed, run)


def paired(campaign: Campaign) -> Found:
    """Run `auto` at the same time as the best fixed strategy, and then as the fastest host."""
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
    """Run one arm of a pair. Both arms call `begin` when they are ready to train."""
    size, _, _ = cell
    if arm == "single":
        run = partial(auto_runs.single, hosts, folder, (size, seed), MOST_S, begin)
    else:
        run = partial(auto_runs.to_target, hosts, folder, (size, arm, seed), MOST_S, begin)
    return guarded(cell, arm, seed, run)


# -- changes and simulations ---------------------------------------------------------------------


def tried(what: str, run: Callable[[], Record]) -> Record:
    progress(what)
    try:
        return run()
    except FAILURES as error:
        return {"part": "failed", "what": what, "failed": f"{error!r:.80} {str(error)[-500:]}"}


def adapt(campaign: Campaign) -> Found:
    with testbed(hosts_of("equal", changes.MBIT)) as bed, warmed(bed) as hosts:
        for number in range(campaign.args.repeats):
            for strategy in ("all-reduce", "local-sgd(8)", "auto"):
                how = ("small", strategy, number)
                run = partial(changes.slowdown, hosts, campaign.room(), how)
                yield tried(f"slowdown {number + 1}, {strategy}", run)


def links(campaign: Campaign) -> Found:
    for size in campaign.args.sizes:
        with testbed(hosts_of("equal", changes.MBIT)) as bed, warmed(bed) as hosts:
            watched_s = campaign.args.link_s
            run = partial(changes.slow_links, hosts, campaign.room(), size, watched_s)
            yield tried(f"links, {size}", run)


def replan(campaign: Campaign) -> Found:
    runs = [each for each in campaign.found if each.get("world") and each.get("shapes")]
    yield from changes.replans(runs)


def simulate(campaign: Campaign) -> Found:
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
    """Repeat a run in virtual time, in a process of its own."""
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


# -- command line --------------------------------------------------------------------------------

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
    parser.add_argument("--repeats", type=int, default=1, help="repeats of adapt and paired")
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
