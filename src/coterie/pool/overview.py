"""Describes the queue and the pool's devices, for `coterie queue` and the dashboard."""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from coterie.errors import format_size
from coterie.pool.decision.eligibility import Site
from coterie.pool.hosts.records import Host, Hosts
from coterie.pool.queue import PRIORITIES, Entry, Queue
from coterie.pool.versions import pool_problem
from coterie.runs.folder.overview import has_state_of_job
from coterie.runs.folder.stopping import can_save_script, last_progress
from coterie.runs.log.event_text import aligned, format_duration, printable

Row = Mapping[str, Any]
PRIORITY_NAMES = {number: name for name, number in PRIORITIES.items()}
UNHEARD = dict[str, Any](kind="", label="", memory_bytes=0, held="", is_present=False, job=None)
MIN_FREE_BYTES = 16 << 20  # A disk with less space counts as full.
STATE_ORDER = ("running", "queued", "stopped", "failed", "cancelled", "done", "stopped early")
STOPPED = "To continue, run: coterie resume {}"
UNSAVED = "Coterie could not save the script's state. To start it again, run: coterie resume {}"
FROZEN = (
    "A resumed job runs the code that was frozen when it was submitted. To run corrected code, "
    "submit the job again. If it has a checkpoint, add --resume to its command to continue."
)
AWAITED = "Its main process has ended, and it waits for {}. End any that it does not need."
NO_POOL = "No pool is running, so no job starts or moves. Start one with: coterie pool"


def overview(queue: Queue, num_ended: int | None = None) -> dict[str, Any]:
    """Return the pool's state as JSON values, with the jobs that have ended last."""
    entries = queue.entries() if num_ended is None else queue.recent(num_ended)
    devices = queue.devices()
    is_running = queue.has_pool()
    names = {each.id: each.name for each in entries if each.state == "running"}
    return {
        "is_running": is_running,
        "endpoint": queue.fact("endpoint") if is_running else None,
        "join": (is_running and queue.fact("join")) or None,
        "jobs": [job_row(each, devices) for each in entries],
        "num_hidden": max(0, queue.count() - len(entries)),
        "warnings": full_disks(queue, [each for each in entries if not each.ended_s]),
        "devices": _device_rows(devices, Hosts(queue.folder), names),
        "version_problem": pool_problem(queue) or None,
    }


def _device_rows(devices: Sequence[Row], hosts: Hosts, job_names: Mapping[int, str]) -> list[Row]:
    """Describe the devices, and the added machines that have not reported any yet."""
    added = {host.id: host for host in hosts.all()}
    unheard = added.keys() - {each["pairing_id"] for each in devices}
    devices = [*devices, *(_unheard_device(added[id]) for id in unheard)]
    rows: list[Row] = []
    for each in devices:
        host = added.get(each["pairing_id"])
        note = Site(**each["site"]).version_problem or each["unused_gpus"]
        if host and not each["is_present"]:
            note = hosts.problem(host)
        row = {key: each[key] for key in ("name", *UNHEARD)} | {"job": job_names.get(each["job"])}
        rows.append(row | {"note": note, "is_rented": bool(host and host.is_rented)})
    return rows


def _unheard_device(host: Host) -> Row:
    return UNHEARD | {"name": host.name, "pairing_id": host.id, "site": {}, "unused_gpus": ""}


def full_disks(queue: Queue, entries: Sequence[Entry]) -> list[str]:
    """Return a warning for each full disk to which the queue or these jobs write."""
    folders = [queue.folder, *(each.submission.run_path.parent for each in entries)]
    folders += [Path(each.submission.plan.store) for each in entries]
    full: dict[int, Path] = {}
    for folder in dict.fromkeys(folders):
        with suppress(OSError):
            usage = shutil.disk_usage(folder)
            if usage.total and usage.free < MIN_FREE_BYTES:  # Some mounts report no size.
                full.setdefault(folder.stat().st_dev, folder)
    return [f"The disk of {each} is full. Free some space there." for each in full.values()]


def job_row(entry: Entry, devices: Sequence[Row] = ()) -> dict[str, Any]:
    """Return a job as JSON values."""
    is_running = entry.state == "running"
    used = [each for each in devices if is_running and each["job"] == entry.id]
    reason = describe_awaited(used) or entry.reason
    is_resumed_by_user = entry.shown_state == "stopped" or entry.is_aborted
    starts_again = bool(is_resumed_by_user and entry.started_s and not keeps_progress(entry))
    if entry.shown_state == "stopped":
        reason = (UNSAVED if starts_again else STOPPED).format(entry.name)
    return {
        "id": entry.id,
        "name": entry.name,
        "state": entry.shown_state,
        "priority": PRIORITY_NAMES[entry.priority],
        "command": entry.submission.words,
        "folder": str(entry.submission.run_path),
        "project": entry.submission.folder,
        "sweep": entry.submission.sweep or None,
        "devices": [each["name"] for each in used],
        "fraction": 1.0 if entry.state == "done" else entry.fraction,
        "eta_s": entry.eta_s if is_running else None,
        "reason": reason,
        "starts_again": starts_again,
        "advice": failure_advice(entry),
        "is_in_background": any(each["awaited"] for each in used),
        "url": entry.url if is_running and entry.url else None,
        "after": entry.submission.dependencies,
        "time_limit_s": entry.submission.time_limit_s,
        "submitted_s": entry.submitted_s,
        "ended_s": entry.ended_s,
    }


def keeps_progress(entry: Entry) -> bool:
    """Return whether a job continues after a stop, instead of starting again."""
    submission = entry.submission
    if submission.is_resumable or not (submission.is_script or submission.is_command):
        return True
    return can_save_script(last_progress(submission.run_path))


def failure_advice(entry: Entry) -> str:
    """Say how to run corrected code, if the job's own code may have made it fail."""
    return FROZEN if entry.state == "failed" and entry.started_s else ""


def run_states(queue: Queue) -> dict[Path, str]:
    """Return the states that runs take from their jobs, by run folder. An active job prevails."""
    entries = queue.entries() if queue.path.exists() else []
    return {
        each.submission.run_path.resolve(): each.shown_state
        for each in sorted(entries, key=lambda each: not each.ended_s)
        if has_state_of_job(each.submission.run_path, each.state, each.ended_s)
    }


def describe_awaited(devices: Sequence[Row]) -> str:
    """Name the processes that keep a job on these devices from ending, or return ""."""
    places = [f"{each['awaited']} on {each['name']}" for each in devices if each["awaited"]]
    return AWAITED.format(", and for ".join(places)) if places else ""


def fold_sweeps(jobs: Sequence[Row]) -> list[Row]:
    """Replace the trials of each sweep with one row."""
    groups: dict[object, list[Row]] = {}
    for job in jobs:
        groups.setdefault((job["sweep"] or job["id"], job["submitted_s"]), []).append(job)
    return [_sweep_row(each) if len(each) > 1 else each[0] for each in groups.values()]


def _sweep_row(trials: Sequence[Row]) -> Row:
    ordered = sorted(trials, key=lambda each: STATE_ORDER.index(each["state"]))
    first = ordered[0]
    counts = Counter(each["state"] for each in ordered)
    reason = f"Trials: {', '.join(f'{count} {state}' for state, count in counts.items())}."
    if first["state"] == "stopped":
        reason += f" {STOPPED.format(first['sweep'])}"
    elif first["state"] in ("queued", "failed") and first["reason"]:
        reason += f" {first['name']}: {first['reason']}"
    noted = [each for each in trials if each["state"] == "done" and each["reason"]]
    for each in [*(each for each in trials if each["is_in_background"]), *noted[:1]]:
        reason += f" {each['name']}: {each['reason']}"
    return {
        **first,
        "id": f"{trials[0]['id']}-{trials[-1]['id']}",
        "name": first["sweep"],
        "devices": [name for each in trials for name in each["devices"]],
        "fraction": sum(1 if t["ended_s"] else t["fraction"] or 0 for t in trials) / len(trials),
        "eta_s": None,
        "reason": reason,
        "ended_s": first["ended_s"] and max(each["ended_s"] for each in trials),
    }


def overview_lines(state: Row, shows_trials: bool = False) -> list[str]:
    """Return the screen of `coterie queue`."""
    jobs = state["jobs"] if shows_trials else fold_sweeps(state["jobs"])
    lines = list(job_lines(jobs)) or ["The queue is empty. Add a job with: coterie submit"]
    lines += {job["advice"] for job in jobs} - {""}
    if state["num_hidden"]:
        lines.append(f"To show {state['num_hidden']} more jobs that have ended, add --all.")
    lines += [f"warning: {printable(each)}" for each in state["warnings"]]
    if not state["is_running"]:
        return [*lines, "", NO_POOL]
    devices = [
        (each["name"], each["label"], _memory(each), _activity(each)) for each in state["devices"]
    ]
    lines += ["", *table_lines(("DEVICE", "TYPE", "MEMORY", "WORK"), devices)]
    if state["version_problem"]:
        lines += ["", state["version_problem"]]
    return lines + ["", f"To add a machine, run this there: {state['join']}"] * bool(state["join"])


def job_lines(jobs: Sequence[Row]) -> Iterator[str]:
    """Yield a table of jobs, in which each reason follows its job."""
    order = {"running": 0, "queued": 1, "stopped": 2}
    jobs = sorted(jobs, key=lambda job: order.get(job["state"], len(order)))
    rows = [
        (str(j["id"]), j["name"], j["priority"], j["state"], _progress(j), ", ".join(j["devices"]))
        for j in jobs
    ]
    heading, *lines = table_lines(("ID", "JOB", "PRIORITY", "STATE", "PROGRESS", "DEVICES"), rows)
    if jobs:
        yield heading
    for job, line in zip(jobs, lines, strict=True):
        yield line
        if job["reason"]:
            yield " " * heading.index("JOB") + printable(job["reason"].partition("\n")[0])


def _progress(job: Row) -> str:
    if job["url"]:
        return str(job["url"])
    if job["ended_s"]:
        return f"after {format_duration(job['ended_s'] - job['submitted_s'])}"
    done = "" if job["fraction"] is None else f"{job['fraction']:.0%}"
    left = "" if job["eta_s"] is None else f"{format_duration(job['eta_s'])} left"
    return ", ".join(filter(None, (done, left)))


def _memory(device: Row) -> str:
    return format_size(device["memory_bytes"], "GB") if device["memory_bytes"] else "unknown"


def _activity(device: Row) -> str:
    work = str(device["held"] or device["job"] or "idle") if device["is_present"] else "absent"
    if device["is_rented"]:
        work += " (rented)"
    return f"{work}: {device['note']}" if device["note"] else work


def table_lines(heading: Sequence[str], rows: Sequence[Sequence[str]]) -> list[str]:
    columns = [aligned([*map(printable, column)]) for column in zip(heading, *rows, strict=True)]
    return ["  ".join(cells).rstrip() for cells in zip(*columns, strict=True)]
