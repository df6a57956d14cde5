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
import os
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
from datetime import date
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any

from benchmarks import ROOT
from benchmarks.common.runs import say
from benchmarks.faults.fault_runs import START_S
from benchmarks.planner import auto_page, auto_runs, auto_task, changes
from benchmarks.planner.auto_runs import Hosts, warmed
from benchmarks.planner.cells import CELLS, hosts_of
from benchmarks.planner.ratios import Cell, cell_of, closest, in_order, limit_s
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
PARTS = ("twenty", "adapt", "links", "gauntlet", "finals", "replan", "simulate")
MOST_S = 60.0  # of an arm, where nothing is known of its cell yet
TWENTY, TWENTY_SKEW = 20.0, "4:2:1"
SIMULATED_AT_ONCE = 2

FAILURES = (RuntimeError, OSError, subprocess.SubprocessError, StopIteration, CoterieError)

Told = dict[str, Any]
Found = Iterator[Told]


@dataclass
class Campaign:
    """What is asked for, where it leaves its files, and what was found so far."""

    said: argparse.Namespace
    folder: Path
    until_s: float
    found: list[Told] = field(default_factory=list)
    num_runs: int = 0

    def of(self, cell: Cell) -> list[Told]:
        """Outcomes of a cell."""
        runs = [each for each in self.found if each["part"] == "run"]
        return [e for e in runs if (e["size"], e["skew"], e["mbit"]) == cell]

    def alone(self, cell: Cell) -> list[Told]:
        """What the fastest host of a cell came to alone."""
        return [each for each in self.of(cell) if each["arm"] == "single"]

    @property
    def cells(self) -> list[Cell]:
        """Those that are asked for."""
        return [CELLS[number] for number in self.said.cells]

    def room(self) -> Path:
        """A folder for the next run."""
        self.num_runs += 1
        return self.folder / f"{self.num_runs}"

    @property
    def late(self) -> bool:
        """Whether its minutes are over."""
        return time.monotonic() > self.until_s


def guarded(cell: Cell, arm: str, seed: int, run: Callable[[], Told]) -> Told:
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
    say(f"{size}, {skew}, {rate}, seed {seed}: {arm}: {came}")
    return {**here, **outcome}


# -- the gauntlet --------------------------------------------------------------------------------


def gauntlet(campaign: Campaign) -> Found:
    """Every cell, the most telling first."""
    said = campaign.said
    for seed in range(said.seeds):
        for cell in campaign.cells:
            if campaign.late:
                say("its minutes are over")
                return
            yield from one_cell(campaign, cell, seed, said.grid)


def one_cell(campaign: Campaign, cell: Cell, seed: int, grid: Sequence[str]) -> Found:
    """A bed, and on it all arms of a cell that were not run before."""
    _, skew, mbit = cell
    done = [each["arm"] for each in campaign.of(cell) if each["seed"] == seed]
    if {"auto", *(grid or ["ddp"])} <= set(done):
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
    if not (grid or "ddp" in done):
        yield ddp(campaign, hosts, cell, seed)


def in_turn(campaign: Campaign, size: str, grid: Sequence[str]) -> list[str]:
    """The grid as it did before, with `auto` among its first, in another place each time."""
    runs = [each for each in campaign.found if each["part"] == "run"]
    ranked = in_order(grid, runs, size)
    cells = {(each["skew"], each["mbit"]) for each in runs if each["size"] == size}
    place = min(len(ranked), len(cells) % 3)
    return [*ranked[:place], "auto", *ranked[place:]]


def ours(campaign: Campaign, hosts: Hosts, cell: Cell, arm: str, seed: int) -> Told:
    """One run of ours; a fixed strategy is given up once it cannot be the best of its cell."""
    size, _, _ = cell
    rivals = [each for each in campaign.of(cell) if each["arm"] not in ("ddp", "single")]
    if arm != "auto":
        rivals += campaign.alone(cell)
    patience = campaign.said.patience if arm != "auto" else campaign.said.auto_patience
    most_s = limit_s(rivals, patience, MOST_S)
    how = (size, arm, seed)
    run = partial(auto_runs.to_target, hosts, campaign.room(), how, most_s)
    return guarded(cell, arm, seed, run)


def ddp(campaign: Campaign, hosts: Hosts, cell: Cell, seed: int) -> Told:
    """Torch's DDP: steps of one device on the whole batch, seconds of a steady step here."""
    size, _, _ = cell
    steps = next((each.get("steps") for each in campaign.alone(cell)), None)
    timed_s = campaign.said.ddp_s
    run = partial(auto_runs.ddp, hosts, campaign.room(), (size, seed), steps, timed_s)
    return guarded(cell, "ddp", seed, run)


def finals(campaign: Campaign) -> Found:
    """`auto` at the same time as the best fixed strategy, then as the fastest host alone."""
    done = {(cell_of(e), e["seed"]) for e in campaign.found if e["part"] == "final"}
    for seed, cell in product(range(campaign.said.repeats), campaign.cells):
        fixed = [each for each in campaign.of(cell) if each["arm"] in campaign.said.grid]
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
) -> Told:
    """One arm of a final; both call `begin` when they are ready to train."""
    size, _, _ = cell
    if arm == "single":
        run = partial(auto_runs.single, hosts, folder, (size, seed), MOST_S, begin)
    else:
        run = partial(auto_runs.to_target, hosts, folder, (size, arm, seed), MOST_S, begin)
    return guarded(cell, arm, seed, run)


def twenty(campaign: Campaign) -> Found:
    """`auto` and DDP alone at 20 Mbit/s."""
    for size in campaign.said.sizes:
        yield from one_cell(campaign, (size, TWENTY_SKEW, TWENTY), 0, ())


# -- changes, and what needs no bed --------------------------------------------------------------


def tried(what: str, run: Callable[[], Told]) -> Told:
    """One outcome of a bed that changes; a failure is one too."""
    say(what)
    try:
        return run()
    except FAILURES as error:
        return {"part": "failed", "what": what, "failed": f"{error!r:.80} {str(error)[-500:]}"}


def adapt(campaign: Campaign) -> Found:
    """One of three equal hosts becomes three times slower in mid-run."""
    with testbed(hosts_of("equal", changes.MBIT)) as bed, warmed(bed) as hosts:
        for number in range(campaign.said.repeats):
            for strategy in ("all-reduce", "local-sgd(8)", "auto"):
                how = ("small", strategy, number)
                run = partial(changes.slowdown, hosts, campaign.room(), how)
                yield tried(f"slowdown {number + 1}, {strategy}", run)


def links(campaign: Campaign) -> Found:
    """All links become ten times slower in mid-run of `auto`."""
    for size in campaign.said.sizes:
        with testbed(hosts_of("equal", changes.MBIT)) as bed, warmed(bed) as hosts:
            watched_s = campaign.said.link_s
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
    chosen: list[Told] = []
    for cell in (cell for cell in cells if cell not in played):
        fixed = [e for e in campaign.of(cell) if e["seconds"] and e["arm"] in campaign.said.grid]
        chosen += sorted(fixed, key=lambda each: each["seconds"])[: campaign.said.simulated]
    with ThreadPoolExecutor(SIMULATED_AT_ONCE) as pool:
        yield from pool.map(play, chosen)


def play(run: Told) -> Told:
    """One run in virtual time, in a process of its own."""
    asked = {key: run[key] for key in ("size", "seed", "world")}
    asked |= {"strategy": run["arm"], "limit_s": 4 * run["seconds"]}
    command = [sys.executable, "-m", "benchmarks.planner.simulated", json.dumps(asked)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    here = {key: run[key] for key in ("size", "skew", "mbit", "arm", "seed")}
    here |= {"part": "simulated", "bed_s": run["seconds"]}
    if done.returncode:
        return {**here, "seconds": None, "failed": done.stderr[-600:]}
    outcome: Told = json.loads(done.stdout)
    say(f"simulated {run['arm']}: {outcome['seconds'] or float('nan'):.1f} of {run['seconds']:.1f}")
    return {**here, **outcome}


# -- the campaign --------------------------------------------------------------------------------

DO: Mapping[str, Callable[[Campaign], Found]] = {
    "twenty": twenty,
    "adapt": adapt,
    "links": links,
    "gauntlet": gauntlet,
    "finals": finals,
    "replan": replan,
    "simulate": simulate,
}


def words() -> argparse.ArgumentParser:
    """What can be said on the command line."""
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--parts", type=split, default=PARTS, help="default: all")
    numbers = range(len(CELLS))
    parser.add_argument("--cells", type=int, nargs="+", choices=numbers, default=numbers)
    parser.add_argument("--sizes", type=split, default=("small", "large"), help="of other parts")
    parser.add_argument("--grid", nargs="+", default=GRID, help="fixed strategies")
    parser.add_argument("--seeds", type=int, default=1, help="of the whole gauntlet")
    parser.add_argument("--patience", type=float, default=1.25, help="× the soonest of a cell")
    parser.add_argument("--auto-patience", type=float, default=3.0, help="the same, of auto")
    parser.add_argument("--ddp-s", type=float, default=4.0, help="that steady steps are timed")
    parser.add_argument("--repeats", type=int, default=1, help="of each slowdown and final")
    parser.add_argument("--link-s", type=float, default=30.0, help="watched after links slowed")
    parser.add_argument("--simulated", type=int, default=1, help="runs of each cell, soonest first")
    parser.add_argument("--minutes", type=float, default=90.0, help="then no cell is begun")
    results = ROOT / "benchmarks" / "results" / f"decide-{date.today():%Y%m%d}.json"
    parser.add_argument("--results", type=Path, default=results)
    parser.add_argument("--resume", action="store_true", help="go on with the results kept")
    parser.add_argument("--page", type=Path, nargs="+", help="print the page of these results")
    return parser


def split(text: str) -> tuple[str, ...]:
    """Words between commas.

    >>> split("a,b")
    ('a', 'b')
    """
    return tuple(text.split(","))


def main() -> None:
    """Measure, keep every number, print the page."""
    said = words().parse_args()
    if said.page:
        kept = [json.loads(path.read_text()) for path in said.page]
        print(auto_page.page({**kept[0], "measured": [m for k in kept for m in k["measured"]]}))
        return
    if unknown := set(said.parts) - DO.keys():
        raise SystemExit(f"expected parts of {', '.join(DO)}, found {', '.join(unknown)}")
    said.results.parent.mkdir(parents=True, exist_ok=True)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # what was started is ended then too
    told: Told = {"about": auto_page.about(auto_task, said.patience), "measured": []}
    if said.resume and said.results.exists():
        told["measured"] = json.loads(said.results.read_text())["measured"]
    began_s = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="coterie-decide-") as name:
        campaign = Campaign(said, Path(name), began_s + 60 * said.minutes, told["measured"])
        for part in said.parts:
            for each in DO[part](campaign):
                load = round(os.getloadavg()[0], 2)
                minute = round((time.monotonic() - began_s) / 60, 1)
                told["measured"].append({"minute": minute, "load": load, **each})
                said.results.write_text(json.dumps(told) + "\n")
    print(auto_page.page(told))


if __name__ == "__main__":
    main()
