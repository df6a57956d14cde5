"""Validation of `task.place`, which assigns the tasks of a multi-task job to agents."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Literal

from coterie.errors import JobError

TaskOwners = Literal["everywhere", "auto"] | Mapping[str, Sequence[str]]


def check_task_owners(
    place: TaskOwners, priority: Mapping[str, float], tasks: Collection[str]
) -> None:
    """Raise JobError for a placement with unknown tasks, or with a task that has no agent.

    >>> check_task_owners({"digit": ["agent-0"]}, {}, ["digit", "ink"])
    Traceback (most recent call last):
    coterie.errors.JobError: `place` gives no agent to ink. Name at least one, or set `place: auto`.
    """
    listed_tasks = ", ".join(tasks)
    for what, named in (("place", () if isinstance(place, str) else place), ("priority", priority)):
        if unknown := [name for name in named if name not in tasks]:
            raise JobError(
                f"`{what}` names the unknown task {', '.join(unknown)}. The tasks are "
                f"{listed_tasks}."
            )
    for name, value in priority.items():
        if not 0 <= value < float("inf"):
            raise JobError(f"The priority of {name} must be 0 or more, not {value}.")
    if isinstance(place, str):
        if place not in ("everywhere", "auto"):
            raise JobError(
                f"`place` must be everywhere, auto or {{task: [agents]}}, not {place!r}."
            )
        return
    if unowned := [name for name in tasks if not place.get(name)]:
        raise JobError(
            f"`place` gives no agent to {', '.join(unowned)}. Name at least one, or set `place: "
            "auto`."
        )


def check_agents(place: TaskOwners, agents: Collection[str] | None) -> None:
    """Raise JobError if a task is placed on an unknown agent. `agents` is None if not yet known."""
    if agents is None or isinstance(place, str):
        return
    for task, owners in place.items():
        if unknown := [name for name in owners if name not in agents]:
            raise JobError(
                f"The task {task} is placed on {', '.join(unknown)}, but the agents of this run "
                f"are {', '.join(sorted(agents))}. Name one of these, or start that agent."
            )


def splits_tasks(place: TaskOwners) -> bool:
    """Return whether agents may train different sets of tasks.

    >>> splits_tasks("auto"), splits_tasks({"a": ["x"], "b": ["x"]})
    (True, False)
    """
    if isinstance(place, str):
        return place == "auto"
    return len({frozenset(owners) for owners in place.values()}) > 1
