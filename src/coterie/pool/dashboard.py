"""Lets the dashboard show a queue and change its jobs."""

from __future__ import annotations

import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from coterie.config.hidden_secrets import hide_secrets
from coterie.monitor.dashboard.actions import Work
from coterie.pool import control
from coterie.pool.overview import Row, keeps_progress, overview
from coterie.pool.queue import Entry, Queue, priority_of

HISTORY_S = 86_400.0
NUM_ENDED = 50
MAX_TURNS = 2000
JOB_KEYS = (
    *("id", "name", "state", "priority", "folder", "project", "url", "advice"),
    *("fraction", "eta_s", "ended_s", "starts_again"),
)


@dataclass(frozen=True)
class DashboardQueue:
    """A queue, which need not exist yet. Looking at it does not create it."""

    queue: Queue = field(default_factory=Queue)

    def describe(self) -> dict[str, Any] | None:
        """Return the jobs, devices and turns, or None if the queue has not been in use lately.

        The invitation code and the jobs' command lines are left out, since they may grant access.
        """
        if not self.queue.path.exists():
            return None
        now_s = time.time()
        state = overview(self.queue, NUM_ENDED)
        since_s = now_s - HISTORY_S
        if not state["is_running"] and all(
            (j["ended_s"] or now_s) < since_s for j in state["jobs"]
        ):
            return None
        shown_turns = self.queue.turns(since_s)[-MAX_TURNS:]
        entries = {each.id: each for each in self.queue.existing({t["job"] for t in shown_turns})}
        turns: list[dict[str, Any]] = [
            turn
            | {"name": job.name, "from_s": max(turn["from_s"], since_s)}
            | {"to_s": turn["to_s"] or job.ended_s or int(now_s) + 1}
            for turn in shown_turns
            if (job := entries.get(turn["job"]))
        ]

        def last_devices(job: dict[str, Any]) -> list[str]:
            own = (turn for turn in turns if turn["job"] == job["id"] and job["ended_s"])
            return [*dict.fromkeys(turn["device"] for turn in own)]

        active = self.queue.active()
        facts = {each.id: _facts(each, active) for each in active}
        jobs = [
            {key: job[key] for key in JOB_KEYS}
            | {"devices": job["devices"] or last_devices(job)}
            | {"reason": hide_secrets(job["reason"]).partition("\n")[0]}
            | {"can_retry": bool(job["ended_s"]) and _can_retry(job, state["jobs"])}
            | facts.get(job["id"], {"work": Work.OTHER.name, "followers": []})
            for job in state["jobs"]
        ]
        shown = {key: state[key] for key in ("is_running", "devices", "warnings")}
        return shown | {"jobs": jobs, "turns": [t for t in turns if t["to_s"] > t["from_s"]]}

    def change(self, job_id: int, action: str) -> None:
        """Stop, resume or cancel a job, or give it the priority that `action` names."""
        entry = self.queue.get(job_id)
        actions = {"stop": control.stop, "resume": control.resume, "cancel": control.cancel}
        if action in actions:
            actions[action](self.queue, [entry])
        else:
            self.queue.update(job_id, {"ended_s": None}, priority=priority_of(action))


def _can_retry(job: Row, jobs: Sequence[Row]) -> bool:
    """Return whether a job that has ended can return to the queue on its own."""
    aborted = {each["id"] for each in jobs if each["state"] in ("failed", "cancelled")}
    is_superseded = any(e["folder"] == job["folder"] and e["id"] > job["id"] for e in jobs)
    return job["id"] in aborted and not (is_superseded or aborted.intersection(job["after"]))


def _facts(entry: Entry, active: Sequence[Entry]) -> dict[str, Any]:
    """Return what decides the actions of a job that has not ended."""
    ids = {entry.id}
    followers = []
    for each in active:  # A job can run only after earlier ones.
        if ids.intersection(each.submission.dependencies):
            ids.add(each.id)
            followers.append(each.name)
    facts: dict[str, Any] = {"work": _work(entry).name, "followers": followers}
    if entry.state == "running" and (entry.is_cancelled or entry.is_held):
        facts["state"] = "cancelling" if entry.is_cancelled else "stopping"
    return facts


def _work(entry: Entry) -> Work:
    submission = entry.submission
    if submission.is_server:
        return Work.SERVER
    if submission.is_batch or entry.state != "running":
        return Work.OTHER
    if submission.is_resumable:
        return Work.RESUMABLE_PROGRAM
    return Work.TRAINING if keeps_progress(entry) else Work.UNSAVED_SCRIPT
