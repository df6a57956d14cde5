"""A run of the benchmark of decisions played in virtual time, on the world that it believed.

    python -m benchmarks.planner.simulated '{"size": "small", "strategy": "all-reduce", ...}'

Prints the seconds to the target as JSON. Played by itself, for it needs a core for some seconds.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Mapping
from typing import Any

import torch

from benchmarks.planner.auto_runs import first_loss, job, summed
from benchmarks.planner.auto_task import SIZES
from coterie.config.job import parse_job
from coterie.coordinator.rounds import evaluate_and_save
from coterie.coordinator.state.run_report import world_from_event
from coterie.engines.simulation.simulation import Simulation
from coterie.training.job_setup import setup_from_job

BEFORE_S = 30.0  # of virtual time, for measuring before the first decision


def played(asked: Mapping[str, Any]) -> dict[str, Any]:
    """What a run comes to in virtual time."""
    size, seed = asked["size"], asked["seed"]
    world = world_from_event(asked["world"])
    evaluate_and_save.MAX_EVALUATION_FRACTION = float(
        "inf"
    )  # at every epoch: the clock rests meanwhile
    made = parse_job(job("simulated", size, asked["strategy"], seed, len(world.devices)))
    began_s = time.perf_counter()
    simulation = Simulation(made, setup_from_job(made, "cpu"), world)
    events = simulation.run(BEFORE_S + asked["limit_s"]).events
    found = summed(events, first_loss(size, seed), SIZES[size].target)
    return {
        "seconds": found["seconds"],
        "steps": found["steps"],
        "took_s": time.perf_counter() - began_s,
    }


if __name__ == "__main__":
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    print(json.dumps(played(json.loads(sys.argv[1]))))
