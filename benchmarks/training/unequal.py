"""Run the demo on agents with speeds of 4 : 2 : 1, one of which is killed and restarted.

The baselines are windows within the same run. `ideal_fraction` compares the throughput with the sum
of the agents' individual speeds, and `vs_equal` compares it with equal batch shares. `errors` are
the relative errors of the predicted throughput.
"""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

from benchmarks.common.report import make_parser, print_table
from coterie.config.job import Agents
from coterie.launch.demos import demo
from coterie.launch.start.choose_trainer import launch
from coterie.runs.log.event_log import read

FIGURES = ("accuracy", "ideal_fraction", "vs_equal", "pause_s", "samples_lost", "samples_repeated")


def once(seed: int, runs: Path) -> dict[str, Any]:
    agents = Agents(speeds=[4, 2, 1])
    changes = {"seed": seed, "agents": agents, "baselines": ["solo", "equal"]}
    job = demo.job(f"unequal-{seed}").model_copy(update=changes)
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
