"""Delivers the files that a job has written to another machine's home or temporary folder.

Such a file may only add data. It replaces nothing but the output of an earlier job, and is never
code or a setting, so a machine that is lent cannot take over the user's account.
"""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

from coterie.cluster.transport.fetch.files import link_or_copy
from coterie.cluster.transport.fetch.shared_folder import is_code
from coterie.cluster.workspaces import roles, tree
from coterie.cluster.workspaces.collisions import has_same_content
from coterie.cluster.workspaces.home import REPLACED, Delivered, HomeWorkspace, Ledger
from coterie.cluster.workspaces.lacks import OF_MACHINE, is_installed
from coterie.cluster.workspaces.observer import OF_LIBRARY
from coterie.cluster.workspaces.stored_paths import mentions, path_in
from coterie.cluster.workspaces.tree import is_within
from coterie.machine.files.atomic_file import atomic_write


def resolve(home: HomeWorkspace, ledger: Ledger) -> dict[Path, Path]:
    """Return the sources of the files to deliver by their targets, and strike their differences."""
    due = {}
    words: dict[str, set[str]] = {}  # with which the files' paths begin there, by machine
    for name, (machine, shown, top_there) in home.state.outside.items():
        _, top, relative = name.split("/", 2)
        source = home.kept / name
        target = _top_folder(home, top) / relative
        is_repeated = home.has_delivered(home.plan.name_of(target), ledger)
        if is_repeated or not _is_satisfied(home, source, target):
            if not _may_create(home, source, target, relative, ledger):
                continue
            due[target] = source
        for each in [*home.state.differences.get("left_outside", ())]:
            home.forget("left_outside", each, shown)
        if top_there != str(_top_folder(home, top)) and not relative.startswith(".cache/"):
            words.setdefault(machine, set()).add(path_in(top_there, relative.split("/")[0]))
    for machine, paths in words.items():
        found = [name for name in home.changes() if mentions(home.path / name, paths)]
        home.note("broken_path", found, machine)
    for place, machine in home.state.places.items():
        paths = {place, *words.get(machine, ())}
        found = [str(target) for target, source in due.items() if mentions(source, paths)]
        home.note_words("broken_path", found, machine)
    return due


def place(home: HomeWorkspace, due: dict[Path, Path], ledger: Ledger) -> None:
    """Copy the files that `resolve` has returned."""
    for target, source in due.items():
        name = home.plan.name_of(target)
        folders = zip(target.parents, source.parents, strict=False)
        for folder, original in reversed([pair for pair in folders if not pair[0].exists()]):
            folder.mkdir(exist_ok=True)
            tree.set_mode(folder, tree.mode_of(original.stat()))
        if target.exists():
            link_or_copy(target, home.kept_path(name, home.kept / REPLACED))
        with atomic_write(target) as partial:
            tree.copy(source, partial)
        stamp = tree.stamp_at(target)
        ledger[name] = Delivered(stamp, stamp, home.plan.id, home.plan.snapshot)


def _top_folder(home: HomeWorkspace, top: str) -> Path:
    if top == "home":
        return Path(os.path.expanduser("~"))
    variables = home.plan.variables()
    chosen = (variables.get(name) for name in ("TMPDIR", "TEMP", "TMP"))
    return Path(next(filter(None, chosen), None) or tempfile.gettempdir())


def _is_satisfied(home: HomeWorkspace, source: Path, target: Path) -> bool:
    """Check whether this machine has the same file, or has run the job and written its own."""
    item = tree.item_at(target)
    since_ns = home.state.at_home_since_ns
    return bool(item and since_ns and item.mtime_ns >= since_ns) or has_same_content(source, target)


def _may_create(
    home: HomeWorkspace, source: Path, target: Path, relative: str, ledger: Ledger
) -> bool:
    name = home.plan.name_of(target)
    item = tree.item_at(source)
    if item is None or item.is_executable or is_code(target.name, source):
        return False
    path = f"~/{relative.removeprefix('.cache/')}"
    if "/." in path or OF_MACHINE.match(path) or OF_LIBRARY.search(f"/{relative}"):
        return False
    if roles.CODE.search(name) or roles.PRIVATE.search(name) or is_installed(str(target)):
        return False
    if is_within(name, [*home.plan.roots, home.plan.name_of(Path(home.plan.store).parent)]):
        return False
    folders = target.parents[: relative.count("/")]
    if any(tree.stamp_at(each) and not _is_own_folder(each) for each in folders):
        return False
    return name in ledger or not os.path.lexists(target)


def _is_own_folder(path: Path) -> bool:
    """Check for a folder that no link stands for, because any user can put links into /tmp."""
    return path.is_dir() and not tree.is_link(path) and os.access(path, os.W_OK)
