"""Compare the time to a held-out loss when fine-tuning on three hosts with speeds of 4 : 2 : 1.

Needs root, transformers, peft, torchft, and the data of the fine-tuning example in COTERIE_DATA.

The target is the loss that the fastest host alone reaches after 30 steps. That host and Coterie run
to
the target. DDP needs the same steps as one host, and its time is extrapolated from a timed step.
DiLoCo runs to the target without limits, and its time is extrapolated from a timed step and a timed
synchronisation. Evaluations are not timed.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Any

from benchmarks.common import curves
from benchmarks.common.curves import at, crossing
from benchmarks.common.report import Results, Row, make_parser, print_table, progress
from benchmarks.training.fine_tuning_runs import (
    JOB_FILES,
    MAX_EPOCHS,
    Cell,
    Log,
    run_ours,
    run_peer,
)

ARMS = ("alone", "ours", "ddp", "diloco")
MODELS = ("distilbert/distilgpt2", "facebook/dinov2-small")
EPOCH_STEPS = 16  # must match fine_tuning_task; also DiLoCo's number of local steps
TARGET_STEPS = 30
LONG_STEP_S = 30.0  # above this, the warm-up cost of DDP's first step is negligible
Figures = dict[str, Any]


def _curve(log: Log) -> list[list[float]]:
    scored = ([e["step"], e["seconds"], e["loss"]] for e in log if e["kind"] == "scores")
    return [[0, 0.0, log[0]["first_loss"]], *scored]


def _to_target(curve: Sequence[Sequence[float]], target: float) -> Figures:
    return {
        "steps": crossing([(steps, loss) for steps, _, loss in curve], target),
        "seconds": crossing([(seconds, loss) for _, seconds, loss in curve], target),
        "curve": curve,
    }


def measure_alone(cell: Cell) -> Figures:
    """Run a plain loop on the fastest host, which sets the target."""
    options = ["alone", "--steps", str(2 * EPOCH_STEPS), "--score-every", str(EPOCH_STEPS)]
    curve = _curve(run_peer(cell, options, lambda log: False))
    target = at([(steps, loss) for steps, _, loss in curve], TARGET_STEPS)
    return {"target": target, **_to_target(curve, target)}


def measure_ddp_step(cell: Cell) -> Figures:
    """Time the shortest of three DDP steps, or a single one if it is very slow."""
    options = ["ddp", "--steps", "3", "--score-every", "1", "--no-scores"]
    log = run_peer(cell, options, lambda log: log[-1]["seconds"] > LONG_STEP_S)
    steps_s = [after["seconds"] - before["seconds"] for before, after in pairwise(log)]
    return {"step_s": min(steps_s), "steps_s": steps_s}


def measure_diloco_steps(cell: Cell, target: float) -> Figures:
    """Count DiLoCo's steps to the target, which depend on neither speeds nor links."""
    options = [f"diloco-{EPOCH_STEPS}", "--steps", str(MAX_EPOCHS * EPOCH_STEPS)]
    options += ["--score-every", str(EPOCH_STEPS), "--until-loss", str(target)]
    return _to_target(_curve(run_peer(cell, options, lambda log: False)), target)


def measure_diloco_round(cell: Cell) -> Figures:
    """Time a round of three steps, of which the last includes a synchronisation."""
    options = ["diloco-3", "--steps", "3", "--score-every", "1", "--no-scores"]
    _, first, second, third = (e["seconds"] for e in run_peer(cell, options, lambda log: False))
    return {"step_s": second - first, "sync_s": max(0.0, third - second - (second - first))}


def measure_ours(cell: Cell, alone: Figures) -> Figures:
    events, meter = run_ours(cell, alone["target"])
    num_train = next(e["num_train"] for e in events if e["kind"] == "task")
    run = curves.ours(events, alone["curve"][0][2], num_train // EPOCH_STEPS)
    scored_s = max((e["time_s"] for e in events if e["kind"] == "scores"), default=math.inf)
    saved_s = [e["time_s"] for e in events if e["kind"] == "checkpoint" and e["time_s"] > scored_s]
    work = sorted((e for e in events if e["kind"] == "work"), key=lambda e: e["member"])
    plans = [(e["time_s"] - run.began_s, e["chosen"]) for e in events if e["kind"] == "decision"]
    return {
        **_to_target(run.points, alone["target"]),
        "before_s": run.before_s,
        "computing_s": sum(e["compute_s"] for e in work if e["member"] == work[0]["member"]),
        "before_bytes": meter.num_bytes(0.0, run.began_s),
        "saving_s": saved_s[-1] - scored_s if saved_s else None,
        "num_bytes": meter.num_bytes(0.0, math.inf),
        "plans": [[round(at_s, 1), plan["strategy"], plan["shares"]] for at_s, plan in plans],
    }


class Measurements(Results):
    """Measurements by name. One that the result file already has is not repeated."""

    def get(self, what: str, cell: Cell) -> Figures | None:
        return self.measured.get(_name(what, cell))

    def ensure(self, what: str, cell: Cell, measure: Any, *arguments: Any) -> Figures:
        name = _name(what, cell)
        if name not in self.measured:
            progress(name)
            self.measured[name] = measure(cell, *arguments)
            self.save()
        return self.measured[name]


def _name(what: str, cell: Cell) -> str:
    rate = "" if cell.mbit is None else f", {cell.mbit:g} Mbit/s"
    return f"{cell.workload}, seed {cell.seed}{rate}: {what}"


def measure_cell(results: Measurements, cell: Cell, arms: Sequence[str]) -> None:
    unlimited = replace(cell, mbit=None)
    alone = results.ensure("alone", unlimited, measure_alone)
    if "ours" in arms:
        results.ensure("ours", cell, measure_ours, alone)
    if "ddp" in arms:
        results.ensure("ddp step", cell, measure_ddp_step)
    if "diloco" in arms:
        results.ensure("diloco steps", unlimited, measure_diloco_steps, alone["target"])
        results.ensure("diloco round", cell, measure_diloco_round)


def compared(results: Measurements, cell: Cell) -> Row:
    """Return the seconds that each measured arm needs to reach the target."""
    unlimited = replace(cell, mbit=None)
    alone, ddp = results.get("alone", unlimited), results.get("ddp step", cell)
    steps, timed = results.get("diloco steps", unlimited), results.get("diloco round", cell)
    row: Figures = {"workload": cell.workload, "mbit": cell.mbit}
    if ours := results.get("ours", cell):
        _, strategy, shares = ours["plans"][-1]
        row |= {"measuring": ours["before_s"], "training": ours["seconds"]}
        row["plan"] = f"{strategy} on {len(shares)} hosts" if len(shares) > 1 else "one host"
    if alone:
        row["fastest host alone"] = alone["seconds"]
    if alone and ddp:
        row["DDP, extrapolated"] = alone["steps"] * ddp["step_s"]
    if steps and timed:
        step_s = timed["step_s"] + timed["sync_s"] / EPOCH_STEPS
        row["DiLoCo, extrapolated"] = steps["steps"] and steps["steps"] * step_s
    return row


def download_models() -> None:
    from huggingface_hub import snapshot_download

    for name in MODELS:
        snapshot_download(name, allow_patterns=["*.json", "merges.txt", "model.safetensors"])


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--workload", action="append", choices=JOB_FILES, help="default: all")
    parser.add_argument("--mbit", type=float, action="append", help="default: 20 and 200")
    parser.add_argument("--arms", nargs="+", choices=ARMS, default=ARMS)
    parser.add_argument("--seeds", type=int, default=1)
    parser.add_argument("--timeout-s", type=float, default=900.0, help="limit per measurement")
    args = parser.parse_args()
    cells = [
        Cell(workload, seed, mbit, args.timeout_s)
        for seed in range(args.seeds)
        for workload in args.workload or JOB_FILES
        for mbit in args.mbit or (20.0, 200.0)
    ]
    results = Measurements(args, {})
    if not args.show:
        download_models()
        for cell in cells:
            measure_cell(results, cell, args.arms)
    rows = (compared(results, cell) for cell in cells)
    print_table("Seconds to the target loss", rows, "workload mbit")


if __name__ == "__main__":
    main()
