"""Runs a job in virtual time."""

from __future__ import annotations

from collections.abc import Sequence

from coterie.config.job import Job
from coterie.engines.simulation.faults import Fault
from coterie.engines.simulation.simulation import Simulation, SimulationResult
from coterie.machine.compute.torch_device import fork_random_state
from coterie.runs.checkpoints.checkpoint_writer import ResumeState
from coterie.training.learner import LearnerSetup
from coterie.world import World


def simulate(
    job: Job,
    setup: LearnerSetup,
    world: World,
    faults: Sequence[Fault] = (),
    resume: ResumeState | None = None,
) -> SimulationResult:
    """Run a job on a described world. The same arguments give bitwise the same result."""
    with fork_random_state():
        return Simulation(job, setup, world, faults, resume).run()
