"""Decides which of the folders that a job has created cannot have their names in the project.

A new folder belongs to one job. Only a folder that holds nothing but folders, such as `outputs` or
`lightning_logs`, is shared, and its subfolders then belong to their jobs.
"""

from __future__ import annotations

import filecmp
import os
from collections.abc import Mapping

from coterie.cluster.workspaces import roles, tree
from coterie.cluster.workspaces.home import Delivered, HomeWorkspace
from coterie.cluster.workspaces.tree import Item, parents_of, path_of

Changes = Mapping[str, Item | None]


def replaced_folders(home: HomeWorkspace, changes: Changes) -> set[str]:
    """Return the project's folders in which the job has written, and kept no earlier file."""
    initial = home.state.initial
    if initial.keys().isdisjoint(changes):
        return set()
    touched = {name.rpartition("/")[0] for name, item in changes.items() if item}
    with_files, with_kept = set[str](), set[str]()
    for name, item in initial.items():
        if item.kind != "folder":
            is_kept = name not in changes or tree.is_extended(home.path / name, path_of(name), item)
            (with_kept if is_kept else with_files).add(name.rpartition("/")[0])
    with_files |= {each for name in with_files for each in parents_of(name)}
    with_kept |= {each for name in with_kept for each in parents_of(name)}
    return (touched & with_files) - with_kept - {home.plan.folder, *parents_of(home.plan.folder)}


def taken_folders(home: HomeWorkspace, changes: Changes, ledger: dict[str, Delivered]) -> list[str]:
    """Return the job's outermost folders that would mix with something else in the project."""
    state = home.state
    written = {name: item for name, item in changes.items() if item and not home.is_protected(name)}
    new = {n for n, item in written.items() if item.kind == "folder" and n not in state.initial}
    new |= {*state.foreign_folders}
    replaced = replaced_folders(home, changes) - new
    with_files = {n.rpartition("/")[0] for n, item in written.items() if item.kind == "file"}
    used = {each for name in written for each in parents_of(name)}
    taken: list[str] = []
    for folder in sorted((new | replaced) & used):
        if not tree.is_within(folder, home.plan.roots) or tree.is_within(folder, taken):
            continue
        if folder in ledger and ledger[folder].job == home.plan.id:
            continue
        theirs = _entries_of_others(home, folder, ledger, is_replaced=folder in replaced)
        has_files = folder in with_files or any(item.kind == "file" for item in theirs.values())
        is_own_run = path_of(folder) == home.run.resolve()
        if theirs and has_files and not is_own_run and not _is_same(home, folder, written):
            taken.append(folder)
    return taken


def _entries_of_others(
    home: HomeWorkspace, folder: str, ledger: dict[str, Delivered], is_replaced: bool
) -> tree.Tree:
    """List what a folder of the project holds that is not the job's to replace."""
    names = (f"{folder}/{path.name}" for path in path_of(folder).glob("*"))
    found = {n: i for n in names if (i := tree.item_at(path_of(n))) and not roles.OF_TOOL.search(n)}
    others = {n: i for n, i in found.items() if n not in ledger or ledger[n].job != home.plan.id}
    if not is_replaced:
        return others
    before = home.state.project
    return {
        name: item
        for name, item in others.items()
        if name in ledger and (name not in before or before[name].stamp != item.stamp)
    }


def _is_same(home: HomeWorkspace, folder: str, written: tree.Tree) -> bool:
    """Check whether the project's folder already has exactly the job's files."""
    ours = {name: item for name, item in written.items() if name.startswith(f"{folder}/")}
    theirs = tree.scan(path_of(folder), f"{folder}/")
    if {n: i[:2] for n, i in ours.items()} != {n: i[:2] for n, i in theirs.items()}:
        return False
    files = (name for name, item in ours.items() if item.kind == "file")
    return all(filecmp.cmp(home.path / name, path_of(name), shallow=False) for name in files)


def free_name(home: HomeWorkspace, folder: str) -> str:
    """Return a name beside a folder that says which job it belongs to."""
    name = first = f"{folder}-{home.run.name}"
    number = 1
    while os.path.lexists(path_of(name)) or os.path.lexists(home.path / name):
        number += 1
        name = f"{first}-{number}"
    return name
