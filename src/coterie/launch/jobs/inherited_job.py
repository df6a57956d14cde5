"""Fits the job that a command has written for some data to the run from which it starts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from coterie.config.data_names import listed
from coterie.errors import JobError
from coterie.launch.start.starting_point import StartingPoint
from coterie.runs.log.event_text import join_some

MODEL_KEYS = {"model", "pretrained", "revision", "pretrained_head", "freeze_batch_norm"}
READING_KEYS = {"label_unit", "label_decimal", "jitter", "flip"}
SPLIT_KEYS = {"test", "test_layout", "holdout", "split", "split_column", "split_date_order"}
TRAINING_KEYS = ("optimizer", "scheduler", "batch", "until", "best")


def inherited_job(
    values: Mapping[str, Any], start: StartingPoint, keeps_training: bool = False
) -> tuple[dict[str, Any], list[str]]:
    """Return a job's keys with the model and preprocessing of a run, and lines that describe it.

    The data, its classes and a split that the user has chosen stay. Without `keeps_training`, the
    run's optimizer, batch size and limits are taken too.
    """
    before = start.job
    task = values["task"]
    if before is None or before.task is None or before.task.kind != task["kind"]:
        raise JobError(
            f"{start.folder} has not trained on this kind of data. Start from another run, or "
            "name a job file that builds the same model."
        )
    stored = before.model_dump(by_alias=True, exclude_defaults=True)
    old = before.task.model_dump(by_alias=True, exclude_defaults=True)
    keys = (before.task.preprocessing_keys | MODEL_KEYS | READING_KEYS) - SPLIT_KEYS - {"classes"}
    if "test" not in task and "split_column" not in task and task["kind"] != "detection":
        keys |= SPLIT_KEYS
    new = {key: value for key, value in task.items() if key not in keys}
    new |= {key: value for key, value in old.items() if key in keys}
    for key in keys & new.keys() & {"test", "pretrained"}:
        new[key] = _seen_from_here(new[key], Path(before.root))
    lines = [f"The model starts from {start.path}, and reads the data as that run does."]
    if task.get("classes") and old.get("classes"):
        new["classes"] = _in_old_places(task["classes"], old["classes"])
        if added := [name for name in new["classes"] if name not in old["classes"]]:
            lines.append(f"Its new classes are {join_some(added, ', ')}.")
    if names := _allow_new_categories(new.get("columns", ()), task.get("columns", ())):
        lines.append(
            f"That model cannot tell the new categories of {join_some(names, ', ')} apart. To "
            "learn them, train without --from."
        )
    job = {**values, "task": new, "start_from": start.path}
    if not keeps_training:
        job = {key: value for key, value in job.items() if key not in TRAINING_KEYS}
        job |= {key: stored[key] for key in TRAINING_KEYS if key in stored}
        if before.scheduler and "total_iters" in before.scheduler.kwargs:
            del job["scheduler"]  # Its length was fitted to other data.
    return job, lines


def _seen_from_here(names: str | list[str], root: Path) -> str | list[str]:
    """Keep the meaning of paths that are relative to another job's folder."""
    if root.resolve() == Path.cwd():
        return names
    found = [(root / n).as_posix() if (root / n).exists() else n for n in listed(names)]
    return found[0] if isinstance(names, str) else found


def _in_old_places(classes: Sequence[str], old: Sequence[str]) -> list[str]:
    """Order classes so that those which the run knows stay where they are, if that is possible.

    >>> _in_old_places(["ant", "cat", "dog"], ["cat", "dog"]), _in_old_places("ac", "cd")
    (['cat', 'dog', 'ant'], ['c', 'a'])
    """
    added = [name for name in classes if name not in old]
    ordered = []
    for name in old:
        if name in classes:
            ordered.append(name)
        elif added:
            ordered.append(added.pop(0))
    return ordered + added


def _allow_new_categories(
    columns: Sequence[dict[str, Any]], fitted: Sequence[Mapping[str, Any]]
) -> list[str]:
    """Let columns accept unlisted categories, and name those that cannot tell them apart."""
    found = {each["name"]: each.get("categories") for each in fitted}
    names = []
    for column in columns:
        if known := column.get("categories"):
            column["other"] = True
            if not (column.get("buckets") or {*known} >= {*(found.get(column["name"]) or ())}):
                names.append(column["name"])
    return names
