"""Freezes a project's code and configuration, so that later edits do not change a queued job.

A snapshot has the layout of the project, with links in place of its other files. The trained model
uses it too, so code that finds its data through `__file__` must work there.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path

from coterie.cluster.workspaces import file_links, roles, tree
from coterie.cluster.workspaces.plan import OUTSIDE, Plan, place_in
from coterie.cluster.workspaces.tree import JOB_MARK, Tree, is_within, parents_of, path_of
from coterie.runs.folder.written_files import key_of

MAX_SETTINGS = 1000  # More files of one format in a folder and its subfolders are a dataset.


def frozen_names(project: Tree, folder: str) -> list[str]:
    """Return the code and the configuration among a project's files."""

    def group(name: str) -> tuple[str, str]:
        first, is_folder, _ = name.removeprefix(f"{folder}/").partition("/")
        return first if is_folder else "", name.rpartition(".")[2]

    links = (name for name, item in project.items() if item.kind == "link")
    files = project | {n: i for n in links if (i := tree.item_at(os.path.realpath(path_of(n))))}
    settings = [name for name, item in files.items() if roles.is_configuration(name, item)]
    counts = Counter(map(group, settings))
    code = [name for name, item in files.items() if roles.is_code(name, item)]
    return [*code, *(name for name in settings if counts[group(name)] <= MAX_SETTINGS)]


def write_snapshot(plan: Plan, frozen: Collection[str], linked_runs: Collection[str]) -> None:
    """Copy the frozen files. Of the runs, only `linked_runs` appear, since all would be a loop."""
    snapshot = path_of(plan.snapshot)
    (snapshot / JOB_MARK).touch()
    for name in frozen:
        with suppress(FileNotFoundError, PermissionError):
            tree.copy(path_of(name), _place(plan, name))
    frozen = {name for name in frozen if not _is_private(plan, name)}
    runs = next(parents_of(plan.snapshot))
    folders = {
        each for name in (*frozen, f"{plan.root}/_", f"{runs}/_") for each in parents_of(name)
    }
    for folder in sorted(each for each in folders if is_within(each, [plan.top])):
        place_in(snapshot, plan.top, folder).mkdir(exist_ok=True)
        for entry in {*os.listdir(path_of(folder))}.difference(tree.SKIPPED, [JOB_MARK]):
            name = f"{folder}/{entry}"
            is_run = folder == runs != plan.root and entry not in linked_runs
            is_copied = name in folders or name in frozen
            if not (is_run or is_copied or name == plan.snapshot):
                link_to_project(plan, name)


def link_to_project(plan: Plan, name: str) -> None:
    """Make a name in the snapshot lead to the project's file or folder, without ever copying it.

    Where Windows refuses a symbolic link to a file, the snapshot gets a hard link. That would keep
    the content of a deleted file among the runs, so private files get none. Neither do the files
    of a command, which runs in its workspace and leaves no model.
    """
    snapshot = path_of(plan.snapshot)
    source, place = path_of(name), place_in(snapshot, plan.top, name)
    try:
        tree.link(source, place)
    except tree.FileLinkError as refusal:
        if plan.kind == "command" or roles.PRIVATE.search(name) or not source.is_file():
            return
        try:
            file_links.add(snapshot, source, place)
        except OSError:  # The runs are on another drive, or the drive has no hard links.
            raise refusal from None


def describe_missing_links(plan: Plan, project: Tree) -> list[str]:
    """Return a warning if a snapshot lacks private files, because it cannot link to them."""
    if not plan.snapshot or plan.kind != "task":  # A script's code runs in its workspace.
        return []
    snapshot = path_of(plan.snapshot)
    absent = []
    for name, item in project.items():
        place = place_in(snapshot, plan.top, name)
        is_private = item.kind == "file" and roles.PRIVATE.search(name)
        if is_private and place.parent.is_dir() and not os.path.lexists(place):
            absent.append(name)
    if not absent:
        return []
    return [
        f"Without Windows' Developer Mode, {plan.relative(plan.snapshot)} has no link to "
        f"{plan.shown(absent)}. The job's code finds private files in its working folder, but not "
        "through `__file__`."
    ]


def read_snapshot(plan: Plan) -> dict[str, Path]:
    """Return the frozen files by their names."""
    files = {}
    for folder in (path_of(plan.snapshot), private_snapshot(plan)):
        for path, item in file_links.scan(folder).items():
            if item.kind == "file" and path != JOB_MARK:
                first, _, rest = path.partition("/")
                files[rest if first == OUTSIDE else f"{plan.top}/{path}"] = folder / path
    return files


def private_snapshot(plan: Plan) -> Path:
    """Return the folder for frozen files such as `.env`, which do not belong among the runs."""
    return Path(plan.private_folder, key_of(f"{plan.snapshot} {plan.frozen_ns}"))


def _is_private(plan: Plan, name: str) -> bool:
    return bool(roles.PRIVATE.search(name) or "/.git/" in name) and name not in plan.code


def _place(plan: Plan, name: str) -> Path:
    folder = private_snapshot(plan) if _is_private(plan, name) else path_of(plan.snapshot)
    return place_in(folder, plan.top, name)
