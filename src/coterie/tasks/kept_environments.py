"""Keeps a task's environments open during a run. Tasks without environments are left alone."""

from __future__ import annotations

from coterie.tasks.type_checks import is_reinforcement


def keep_environments(task: object) -> None:
    """Keep a task's environments open between their uses, if it has any."""
    if is_reinforcement(task):
        task.environment_source.options.copies.limit = task.num_environments


def close_environments(task: object) -> None:
    """Close the environments that a task has kept open."""
    if is_reinforcement(task):
        task.environment_source.options.copies.close()
