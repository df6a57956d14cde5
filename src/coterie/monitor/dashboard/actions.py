"""Decides which buttons a run or a queued job has, and what the page says about each of them.

The page draws only these actions, and the server carries out only these.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any
from urllib.parse import urlencode

from coterie.runs.folder.stopping import can_save_script
from coterie.runs.log.event_text import Event, join_some

Job = Mapping[str, Any]  # a row of `Pool.describe`
PRIORITIES = ("low", "normal", "high")


class Work(Enum):
    """The kinds of work that differ in what a stop does to them."""

    TRAINING = auto()  # Coterie saves its state.
    UNSAVED_SCRIPT = auto()
    RESUMABLE_PROGRAM = auto()  # The user has declared that it continues from its own files.
    SERVER = auto()
    OTHER = auto()


ON_STOP = {
    Work.TRAINING: "It saves a checkpoint and stops. You can resume it later.",
    Work.UNSAVED_SCRIPT: (
        "Coterie cannot save this script's state, so its progress will be lost, except for the "
        "files that it has written itself."
    ),
    Work.RESUMABLE_PROGRAM: "It stops. If you resume it, it continues from its own files.",
    Work.SERVER: "The server finishes the open requests and exits.",
    Work.OTHER: "It stops as it does with Ctrl-C.",
}


@dataclass(frozen=True)
class Action:
    """A button. Its path names the run or the job, so that it cannot reach another one."""

    name: str
    label: str
    subject: str
    path: str
    acknowledgement: str
    consequence: str = ""  # If there is one, the user must confirm the action.


def work_of_run(start: Event, progress: Event, has_job: bool, is_script: bool) -> Work:
    """Classify a run by its `run` event, its last `progress` event and its job file."""
    if start.get("url"):
        return Work.SERVER
    if start.get("model") or start.get("simulated"):
        return Work.OTHER
    if not has_job:  # A script that runs alone counts as an agent, and a guest does not.
        return Work.UNSAVED_SCRIPT if start.get("agents") else Work.OTHER
    return Work.UNSAVED_SCRIPT if is_script and not can_save_script(progress) else Work.TRAINING


def run_actions(name: str, start: Event, work: Work | None, job: Job | None) -> list[Action]:
    """Return the actions of a run. `work` is None unless it is running, and `job` is active."""
    query = urlencode({"run": name, "start": start.get("time_s", "")})
    actions = []
    if work is Work.TRAINING:
        actions.append(Action("save", "Save", name, f"save?{query}", f"Saving {name}…"))
    if job is not None:  # The pool would resume a run that has stopped without its job.
        actions += [each for each in job_actions(job) if each.name in ("stop", "resume")]
    elif work is not None:
        stop = Action("stop", "Stop", name, f"stop?{query}", f"Stopping {name}…", ON_STOP[work])
        actions.append(stop)
    return actions


def job_actions(job: Job) -> list[Action]:
    """Return the actions of a job in the queue."""
    name = job["name"]
    state = job["state"]

    def action(key: str, label: str, doing: str, consequence: str = "") -> Action:
        return Action(key, label, name, f"jobs/{job['id']}/{key}", f"{doing} {name}…", consequence)

    words = ("Restart", "Restarting") if job["starts_again"] else ("Resume", "Resuming")
    resume = action("resume", *words, job["advice"])
    if job["ended_s"]:
        return [resume] if job["can_retry"] else []
    if state == "cancelling":
        return []
    actions = []
    if state == "stopped":
        actions.append(resume)
    elif state != "stopping":
        actions.append(action("stop", "Stop", "Stopping", _on_end(job, "wait until you resume it")))
    actions.append(action("cancel", "Cancel", "Cancelling", _on_end(job, "fail")))
    level = PRIORITIES.index(job["priority"])
    for higher in PRIORITIES[level + 1 : level + 2]:
        actions.append(action(higher, "Raise priority", "Raising the priority of"))
    for lower in PRIORITIES[:level][-1:]:
        actions.append(action(lower, "Lower priority", "Lowering the priority of"))
    return actions


def _on_end(job: Job, fate_of_followers: str) -> str:
    """Say what happens to a job that is stopped or cancelled, and to the jobs after it."""
    if job["state"] in ("running", "stopping"):
        text = ON_STOP[Work[job["work"]]]
    else:
        text = "It is not running, and will not start unless you resume it."
    if followers := job["followers"]:
        text += f" The jobs after it will {fate_of_followers}: {join_some(followers, ', ')}."
    return text
