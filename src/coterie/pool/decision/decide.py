"""The function that divides the devices among the jobs."""

from __future__ import annotations

from collections.abc import Sequence

from coterie.pool.decision.inputs import Decision, Demand, Device


def decide(jobs: Sequence[Demand], devices: Sequence[Device]) -> Decision:
    """Give each job the fewest devices that it needs, in the order of priority and submission."""
    free = [device for device in devices if not device.held]
    given = {}
    for job in sorted(jobs, key=lambda job: (-job.priority, job.id)):
        usable = [device for device in free if device.name not in job.refused_by]
        usable.sort(key=lambda device: (device.job != job.id, device.job is not None))
        chosen = usable[: job.min_devices] if len(usable) >= job.min_devices else []
        given[job.id] = tuple(device.name for device in chosen)
        free = [device for device in free if device not in chosen]
    return Decision(given, {job.id: "" if given[job.id] else "No device is free." for job in jobs})
