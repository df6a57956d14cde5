"""Converts the jobs in runs, checkpoints, queues and the terms of federations.

Each step takes the plain values of a job and returns new ones. The values have not been validated
yet, so a step skips whatever has an unexpected type.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from coterie.migrations.ddp_scripts import migrate_script_mode
from coterie.migrations.references import migrate_reference
from coterie.migrations.strategies import migrate_strategy

Values = Mapping[str, Any]
KeyPath = tuple[str, ...]

_KNOWLEDGE_KEYS = {"board": "store", "currency": "method", "gate": "acceptance"}
_ALGORITHM_KEYS = {
    "clip": "clip_range",
    "discount": "gamma",
    "entropy": "ent_coef",
    "lookahead": "n_step",
    "max_gradient_norm": "max_grad_norm",
    "passes": "n_epochs",
    "replay_size": "buffer_size",
    "target_rate": "tau",
    "trace": "gae_lambda",
    "value_weight": "vf_coef",
    "warmup": "learning_starts",
}
# What a task of each kind was trained with if it does not say so.
_FIRST_VERSIONS: Mapping[str, Values] = {
    "language_model": {"model_version": 1},
    "multi": {"balance_version": 1},
    "reinforcement": {"space_version": 1},
    "separate": {"split": "random"},
}


def migrate_meta(meta: Values) -> dict[str, Any]:
    """Convert the job and the strategy in the meta of a checkpoint."""
    migrated = dict(meta)
    if isinstance(meta.get("job"), Mapping):
        migrated["job"] = migrate_trained_job(meta["job"])
    if isinstance(meta.get("strategy"), str):
        migrated["strategy"] = migrate_strategy(meta["strategy"])
    return migrated


def migrate_trained_job(job: Values) -> dict[str, Any]:
    """Convert the job of stored weights, and add the versions of the rules that trained them.

    >>> migrate_trained_job({"task": {"kind": "reinforcement"}})
    {'task': {'kind': 'reinforcement', 'space_version': 1}}
    """
    migrated = migrate_job(job)
    if "task" in migrated:
        migrated["task"] = _with_versions(migrated["task"])
    if isinstance(migrated.get("script"), Mapping):
        migrated["script"] = {"order": "shuffled", **migrated["script"]}
    return migrated


def migrate_job(job: Values) -> dict[str, Any]:
    """Give a stored job today's keys, recipes and module paths.

    Missing versions stay open, because a job that has yet to start gets the newest ones.

    >>> migrate_job({"knowledge": {"gate": "open"}, "strategy": "kin(8)"})
    {'knowledge': {'acceptance': 'open'}, 'strategy': 'affinity-mean(8)'}
    """
    return migrate_script_mode(_with_current_names(job, ()))


# -- names ---------------------------------------------------------------------------------------


class FormerName(NamedTuple):
    """A key or value that a job no longer accepts, and the dotted key under which it occurs."""

    place: str
    former: str
    current: str


def find_former_name(section: Values, path: KeyPath = ()) -> FormerName | None:
    """Return the first name that `migrate_job` would change, for the error about a user's job.

    >>> find_former_name({"knowledge": {"gate": "open"}})
    FormerName(place='knowledge', former='gate', current='acceptance')
    """
    for key, value in section.items():
        inner = (*path, str(key))
        if isinstance(value, str) and (current := _current_text(value, inner)) != value:
            return FormerName(".".join(inner), value, current)
        if not isinstance(value, Mapping):
            continue
        for former, current in _renamed_keys(inner, section).items():
            if former in value:
                return FormerName(".".join(inner), former, current)
        if key != "with" and (found := find_former_name(value, inner)):
            return found
    return None


def _with_current_names(section: Values, path: KeyPath) -> dict[str, Any]:
    migrated = dict(section)
    for key, value in section.items():
        inner = (*path, str(key))
        if isinstance(value, str):
            migrated[key] = _current_text(value, inner)
        elif isinstance(value, Mapping):
            renamed = _renamed_keys(inner, section)
            migrated[key] = {renamed.get(name, name): each for name, each in value.items()}
            if key != "with":  # The values of arguments are the user's own data.
                migrated[key] = _with_current_names(migrated[key], inner)
    return migrated


def _current_text(text: str, path: KeyPath) -> str:
    return migrate_strategy(text) if path == ("strategy",) else migrate_reference(text)


def _renamed_keys(path: KeyPath, parent: Values) -> Mapping[str, str]:
    """Return the former keys of the section at `path`, with their current names."""
    if path == ("knowledge",):
        return _KNOWLEDGE_KEYS
    if path[-2:] == ("algorithm", "with"):
        module = str(parent.get("call")).rpartition(":")[0]
        # The user's own algorithm decides what its arguments are called.
        if module.partition(".")[0] in ("", "coterie"):
            return _ALGORITHM_KEYS
    return {}


# -- versions and defaults -----------------------------------------------------------------------


def _with_versions(task: Any) -> Any:
    if not isinstance(task, Mapping):
        return task
    kind = str(task.get("kind"))
    migrated = dict(task)
    for key, first in _FIRST_VERSIONS.get(kind, {}).items():
        migrated[key] = task.get(key) or first
    if kind == "separate" and isinstance(task.get("tasks"), Mapping):
        migrated["tasks"] = {name: _with_versions(each) for name, each in task["tasks"].items()}
    if kind == "language_model" and migrated["model_version"] == 1:
        migrated["lora"] = _with_targets(task.get("lora", {}))
    return migrated


def _with_targets(lora: Any) -> Any:
    """Add the layers that an adapter has. Runs before 0.8 did not record them."""
    if isinstance(lora, int):
        lora = {"rank": lora}
    if not isinstance(lora, Mapping) or lora.get("targets"):
        return lora
    return {**lora, "targets": lora.get("modules") or "all-linear"}


def without_changed_defaults(job: Values) -> Values:
    """Return a job in a form in which it equals its run, even if that stored a former default.

    The result is only for comparisons. `knowledge.share` was `trunk` before it became `auto`, and a
    language model's `max_length` was 1,024.
    """
    task = job.get("task")
    if isinstance(task, Mapping) and task.get("kind") == "language_model":
        job = {**job, "task": {**task, "max_length": task.get("max_length") or 1024}}
    knowledge = job.get("knowledge")
    if isinstance(knowledge, Mapping) and knowledge.get("share") == "auto":
        return {**job, "knowledge": {**knowledge, "share": "trunk"}}
    return job


# -- generated job files -------------------------------------------------------------------------


def hash_federated_ids(job: Values) -> tuple[dict[str, Any], list[str]]:
    """Hash the ID columns of a federated job, and return the job and the names of those columns.

    Federations have been started from the job files that commands generate for tables. These files
    list the IDs of columns with `factors`, which guests must not receive.
    """
    task = job.get("task")
    if job.get("federation") is None or not isinstance(task, Mapping):
        return dict(job), []
    if not isinstance(task.get("columns"), list):
        return dict(job), []
    hashed = {"type": "category", "factors": None, "categories": None, "buckets": None}
    columns = []
    names = []
    for column in task["columns"]:
        if isinstance(column, Mapping) and column.get("factors"):
            columns.append({**column, **hashed})
            names.append(str(column.get("name")))
        else:
            columns.append(column)
    return {**job, "task": {**task, "columns": columns}}, names
