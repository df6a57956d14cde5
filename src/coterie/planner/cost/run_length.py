"""Estimates how many steps a run will take."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from coterie.world import ASSUMED_EPOCHS, World


def planned_steps(
    until: Mapping[str, float], steps_per_epoch: float, steps_per_s: float, has_patience: bool
) -> float:
    """Return the length of a run, in steps on the job's batch.

    >>> planned_steps({"epochs": 50}, 10, 1, False), planned_steps({"accuracy": 1}, 10, 1, False)
    (500, 100.0)
    """
    per_unit = {"epochs": steps_per_epoch, "steps": 1.0, "minutes": 60 * steps_per_s}
    lengths = [until[unit] * steps for unit, steps in per_unit.items() if unit in until]
    if has_patience or not lengths or until.keys() - per_unit.keys():
        lengths.append(ASSUMED_EPOCHS * steps_per_epoch)
    return min(lengths)


def with_run_length(world: World, until: Mapping[str, float], has_patience: bool) -> World:
    """Return the world with the number of steps that these limits allow."""
    steps_per_s = sum(1 / device.step_s(world.batch) for device in world.devices)
    num_steps = planned_steps(until, world.num_train / world.batch, steps_per_s, has_patience)
    return replace(world, num_steps=num_steps)
