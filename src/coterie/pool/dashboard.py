"""Lets the dashboard show a queue and change its jobs."""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from coterie.config.hidden_secrets import hide_secrets
from coterie.pool import control, job_process
from coterie.pool.overview import overview
from coterie.pool.queue import Queue, priority_of

HISTORY_S = 86_400.0
NUM_ENDED = 50
MAX_TURNS = 2000
JOB_KEYS = ("id", "name", "state", "priority", "folder", "devices", "fraction", "eta_s", "ended_s")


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

        jobs = [
            {key: job[key] for key in JOB_KEYS}
            | {"project": job["project"], "devices": job["devices"] or last_devices(job)}
            | {"reason": hide_secrets(job["reason"]).partition("\n")[0], "url": job["url"]}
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

    def cancel(self, run_folder: Path) -> bool:
        """Cancel the job that has this run, and return whether there is one."""
        for entry in self.queue.active() if self.queue.path.exists() else ():
            if entry.submission.run_path.resolve() == run_folder.resolve():
                job_process.cancel(self.queue, entry)
                return True
        return False
