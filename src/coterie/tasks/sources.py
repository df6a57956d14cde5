"""Finds and checks the data sources of a `MultiTask`: private datasets and shared tables."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple, TypeVar, cast

from torch import nn

from coterie.config.task_specs import TaskOwners, splits_tasks
from coterie.errors import JobError
from coterie.tasks.base import HeadTask
from coterie.tasks.passes import Streamed, Transformed
from coterie.tasks.supervised import Supervised, predict_pairs
from coterie.tasks.tables import Table, TableColumn
from coterie.tasks.weighing import Balance, FixedWeights, GradientConflictRule

T = TypeVar("T")


class UnfitTask(NamedTuple):
    """A task that must be left out of a `MultiTask`, and the reason."""

    name: str
    reason: str


class SampleSource(NamedTuple):
    """A range of consecutively indexed samples: one task's dataset, or a shared table."""

    size: int
    tasks: tuple[str, ...]
    table: Table | None


def check_names(parent: str, names: Sequence[str]) -> None:
    """Raise JobError for task names that cannot be used in parameter and metric names."""
    if not names:
        raise JobError(f"{parent}: There are no tasks. Add at least one.")
    for i, name in enumerate(names):
        if hasattr(nn.ModuleDict, name):
            raise JobError(
                f"{parent}: The task name {name!r} is reserved by torch. Rename the task."
            )
        if not name or set(name) & set("./") or name in names[:i]:
            raise JobError(
                f"{parent}: Task names must be unique and must not be empty or contain '.' or '/'. "
                f"Rename {name!r}{', which occurs twice' if name in names[:i] else ''}."
            )


def check_owners(place: TaskOwners, sources: Sequence[SampleSource], balance: Balance) -> None:
    """Raise JobError if the placement splits a table, or tasks that the balance compares."""
    if not isinstance(place, str):
        for source in sources:
            if len({frozenset(place[name]) for name in source.tasks}) > 1:
                raise JobError(
                    f"{' and '.join(source.tasks)} share a table, so they must be placed on the "
                    "same agents."
                )
    may_differ = len(sources) > 1 and splits_tasks(place)
    if may_differ and (isinstance(balance, GradientConflictRule) or balance.needs_all):
        raise JobError(
            f"The balance {balance} compares tasks, but they are placed on different agents. Use "
            "`equal`, `uncertainty` or fixed weights, or place the tasks everywhere."
        )


def check_any_remaining(
    parent: str, remaining: Collection[str], left_out: Mapping[str, str]
) -> None:
    """Raise JobError if no task is left, with the reason for each."""
    if not remaining:
        reasons = " ".join(f"{name}: {reason}" for name, reason in left_out.items())
        raise JobError(f"{parent}: None of the tasks can be trained. {reasons}")


def drop_left_out(setting: T, left_out: Collection[str]) -> T:
    """Remove the given tasks from a per-task setting, and return other settings unchanged.

    >>> drop_left_out({"a": 1, "b": 2}, ["b"]), drop_left_out("equal", ["b"])
    ({'a': 1}, 'equal')
    """
    if isinstance(setting, FixedWeights):
        return replace(setting, weights=drop_left_out(setting.weights, left_out))
    if not isinstance(setting, Mapping):
        return setting
    return cast("T", {name: value for name, value in setting.items() if name not in left_out})


def bind_to_columns(task: HeadTask | UnfitTask, tables: dict[Any, Table]) -> HeadTask | UnfitTask:
    """Replace a task's tables with its own columns of them. Tasks share equal tables."""
    if isinstance(task, UnfitTask):
        return task
    if isinstance(train := getattr(task, "train", None), Streamed | Transformed):
        raise JobError(
            f"{task.name}: A {type(train).__name__} dataset cannot be used with a shared trunk. "
            "Use a plain map-style dataset, or train this task on its own."
        )
    if not isinstance(task, Supervised):
        return task
    if task.predict is not predict_pairs:
        raise JobError(
            f"{task.name} cannot use `predict` with a shared trunk. Make `collate` return (inputs, "
            "targets) pairs instead."
        )
    columns: dict[str, Any] = {"train": task.train, "test": task.test}
    for role, dataset in columns.items():
        if isinstance(dataset, Table):
            table = tables.setdefault(task.args[role], dataset)
            columns[role] = column = table.column(task.name)
            if not len(column):
                return UnfitTask(task.name, f"The `{role}` table has no targets for this task.")
    return Supervised(
        task.name,
        task.model,
        **columns,
        loss=task.criterion,
        metrics=task.metrics,
        collate=task.collate,
    )


def collect_sources(tasks: Mapping[str, HeadTask]) -> Iterator[SampleSource]:
    """Yield the private datasets and shared tables in the order of the tasks."""
    seen_tables: list[Table] = []
    for name, task in tasks.items():
        if not isinstance(task.train, TableColumn):
            yield SampleSource(task.num_train, (name,), None)
        elif not any(task.train.table is table for table in seen_tables):
            table = task.train.table
            seen_tables.append(table)
            sharing = [
                other_name
                for other_name, other_task in tasks.items()
                if isinstance(other_task.train, TableColumn) and other_task.train.table is table
            ]
            yield SampleSource(len(table), tuple(sharing), table)
