"""The main job on 4 : 2 : 1 agents: against the sum of free speeds, and against equal shares.

All arms are windows of one run, interleaved: free steps of every agent at once, rounds with equal
shares, rounds as planned. One agent is killed on the way. Prints a table:

    python -m benchmarks.training.unequal [NUM_RUNS]
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

from benchmarks.common.report import make_parser, print_table
from coterie.launch import demo
from coterie.launch.choose_trainer import launch
from coterie.runs.event_log import read

FIGURES = ("accuracy", "ideal_fraction", "vs_equal", "pause_s", "samples_lost", "samples_repeated")


def once(seed: int, runs: Path) -> dict[str, Any]:
    """One run of the demo's job; its summary, and the error of each prediction."""
    job = demo.job(f"unequal-{seed}").model_copy(update={"seed": seed})
    result = launch(job, runs, None, lambda event: None)
    events = read(result.folder / "events.jsonl")
    errors = [abs(event["error"]) for event in events if event["kind"] == "outcome"]
    return {**result.summary, "errors": errors}


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--seeds", type=int, default=3)
    seeds = range(parser.parse_args().seeds)
    with tempfile.TemporaryDirectory() as runs:
        rows = [once(seed, Path(runs)) for seed in seeds]
    print_table("The demo on unequal agents", rows, columns=(*FIGURES, "errors", "strategy"))


if __name__ == "__main__":
    main()
