"""The sentences that say why a job has its devices, or why it waits."""

from __future__ import annotations

from collections.abc import Sequence

from coterie.errors import format_size
from coterie.pool.decision.forecast import Forecast
from coterie.pool.decision.inputs import Device


def why_it_runs(job: Forecast, names: Sequence[str], has_turn: bool, has_idle: bool) -> str:
    """Explain a job's devices. `has_idle` says whether it could use one that is idle."""
    if job.job.is_server:
        if len(names) < job.max_devices:
            return f"Its requests need {job.max_devices} replicas, but no further device is free."
        if len(names) > job.min_devices:
            return f"Its requests need {len(names)} replicas."
        return f"It reserves {_devices(len(names))} for requests."
    if not job.can_resume:
        if job.job.measured.steps:
            return "It cannot resume, so it keeps its devices until it ends."
        return "It keeps its devices, because the script has not shown that it can resume."
    if has_turn:
        return "It has a turn, because it has waited for a long time."
    if job.is_rigid:
        return "It starts and stops as a whole, so its devices do not change."
    if not job.is_measured:
        return "It runs so that its speed and length can be measured."
    if len(names) == job.job.max_devices:
        return f"It may use at most {_devices(len(names))}."
    if len(names) > job.min_devices:
        speedup = job.rate(names) / max(job.speeds[name] for name in names)
        return f"These devices are predicted to be {speedup:.1f} times as fast as the best of them."
    if has_idle:
        return "Another device is not predicted to make it finish sooner."
    return "No further device is free."


def why_it_waits(
    job: Forecast,
    devices: Sequence[Device],
    rival: Forecast | None,
    has_turn: bool,
    reserved_for: Forecast | None,
) -> str:
    """Explain why a job has no device.

    Args:
        job: The waiting job.
        devices: All devices of the pool.
        rival: The job of the lowest rank that has a device which the waiting job could use.
        has_turn: Whether the rival runs because it has waited for a long time.
        reserved_for: The job for which free devices are kept.
    """
    if obstacle := _find_obstacle(job, devices):
        return obstacle
    if reserved_for is not None:
        needs = _devices(reserved_for.min_devices)
        return f"Free devices are kept for {reserved_for.job.name}, which needs {needs}."
    if rival is None:
        return "The devices that it may use do not have enough memory together."
    if has_turn:
        why = "has waited for a long time"
    elif not rival.can_resume:
        why = "cannot be interrupted"
    elif rival.job.is_server:
        why = "serves requests"
    elif rival.job.priority > job.job.priority:
        why = "has a higher priority"
    elif not rival.is_measured:
        why = "is being measured"
    elif job.min_devices > 1:
        return f"It waits until {_devices(job.min_devices)} are free at once."
    elif job.can_resume and job.is_measured and rival.left_s < job.left_s:
        why = "has less work left"
    else:
        why = "is not worth interrupting"
    return f"It waits for {rival.job.name}, which {why}."


def _find_obstacle(job: Forecast, devices: Sequence[Device]) -> str:
    """Say why a job could not run even if there were no other job, or return ""."""
    if not devices:
        return "The pool has no device. Add one with `coterie pool add`."
    needs = f"It needs {_devices(job.min_devices)}"
    if len(devices) < job.min_devices:
        return f"{needs}, but the pool has only {len(devices)}."
    sizes = sorted((device.memory_bytes for device in devices), reverse=True)
    if sizes[job.min_devices - 1] < job.job.memory_bytes:
        found = "the largest has" if job.min_devices == 1 else "one of them would have"
        size = format_size(sizes[job.min_devices - 1], "GB")
        needed = format_size(job.job.memory_bytes, "GB")
        return f"{needs} with {needed} of memory, but {found} {size}."
    usable = [device for device in devices if job.can_use(device)]
    if len(usable) < job.min_devices:
        refusing = sorted(device.name for device in devices if device.name in job.job.refused_by)
        others = f" and {len(refusing) - 3} more" if len(refusing) > 3 else ""
        return f"{needs}, but cannot use {', '.join(refusing[:3])}{others}."
    if not job.is_enough([device.name for device in usable]):
        if job.job.is_on_one_machine:
            return f"{needs} on one machine, but no machine lends that many."
        needed = format_size(job.job.measured.split_bytes, "GB")
        total = format_size(sum(device.memory_bytes for device in usable), "GB")
        return f"Its split model needs {needed} of memory, but its devices would have {total}."
    if not job.is_enough([device.name for device in usable if not device.held]):
        held = next(device for device in usable if device.held)
        return f"It waits for {held.name}, which is not available ({held.held.rstrip('.')})."
    return ""


def _devices(count: int) -> str:
    return "one device" if count == 1 else f"{count} devices"
