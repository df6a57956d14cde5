"""Repeats one run of the planner benchmark in virtual time, on the cluster that it measured.

The only argument is the run as JSON. The seconds to the target are printed as JSON.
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
from coterie.engines.simulation.simulation import Simulation
from coterie.rounds.coordinator.group import evaluate_and_save
from coterie.rounds.coordinator.state.run_report import world_from_event
from coterie.training.job_setup import setup_from_job

BEFORE_S = 30.0  # virtual time allowed for the initial measurements


def played(asked: Mapping[str, Any]) -> dict[str, Any]:
    size, seed = asked["size"], asked["seed"]
    world = world_from_event(asked["world"])
    evaluate_and_save.MAX_EVALUATION_FRACTION = float("inf")  # evaluate after every epoch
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
