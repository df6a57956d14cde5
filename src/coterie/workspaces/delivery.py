"""Puts the files that a job has written into the project, without destroying any other version."""

from __future__ import annotations

import os
import shutil
from collections import defaultdict
from contextlib import suppress
from pathlib import Path

from coterie.errors import JobError
from coterie.transport.fetch.files import link_or_copy
from coterie.workspaces import tree
from coterie.workspaces.home import Delivered, HomeWorkspace
from coterie.workspaces.plan import OUTSIDE, place_in
from coterie.workspaces.snapshot import private_snapshot
from coterie.workspaces.tree import Item, path_of, stamp_at

REPLACED = ".replaced"
MAX_MERGED_BYTES = 64 << 20
NOT_DELIVERED = "The project keeps another version of {names}. This job's is in {kept}."
PROTECTED = (
    "It has written to {names}, using names that are reserved for Git or for the job's own run. "
    "Those files are in {kept}."
)
UNSEEN = (
    "It has written {names} on a machine that lacked the project's version, so its own is only in "
    "{kept}. To let a job change a file, name it with --input."
)
SHARED = "Another job has also written {names}. Each job's own version is in its .files folder."
CHANGED = "{names} was too large to be copied, and was changed in the project while the job ran."


def show_new_files(home: HomeWorkspace) -> None:
    """Copy a running job's files to the project, as far as that replaces only its own."""
    changes = home.changes()
    with home.ledger() as ledger:
        for name in sorted(ledger.keys() - changes.keys(), reverse=True):
            if ledger[name].job == home.plan.id:
                tree.remove(path_of(name))
                del ledger[name]
        for name, item in changes.items():
            is_own = name in ledger and ledger[name].job == home.plan.id
            is_new = name not in home.state.initial and not stamp_at(path_of(name))
            if item and (is_own or is_new) and not home.is_protected(name):
                with suppress(OSError):  # The job has just renamed it.
                    _place(home, name, item, ledger)


def deliver(home: HomeWorkspace, is_trial: bool, is_best: bool, is_done: bool) -> list[str]:
    """Apply all changes of a job that has ended, and return what the user should know.

    A trial deletes nothing, and replaces files only if it is the best so far. A job that
    is not done deletes nothing either.
    """
    show_new_files(home)
    notes = defaultdict[str, list[str]](list)
    for name, before in home.state.project.items():
        if _is_linked_file(home, name) and stamp_at(path_of(name)) != before.stamp:
            notes[CHANGED].append(name)
    changes = {name: item for name, item in home.changes().items() if item or is_done}
    with home.ledger() as ledger:
        # A renamed link stands for a large file, which must move before its name is reused.
        for name, item in [*changes.items()]:
            if item and item.kind == "link" and not is_trial and _follow_rename(home, name):
                del changes[name]
        for name, item in changes.items():
            if is_trial and stamp_at(path_of(name)) not in ("", Item("folder").stamp):
                note = _apply_best(home, name, item, ledger) if item and is_best else ""
            else:
                note = _apply(home, name, item, ledger)
            if note:
                notes[note].append(name)
    kept = os.path.join(home.kept.parent.name, home.kept.name)
    return [text.format(names=home.plan.shown(names), kept=kept) for text, names in notes.items()]


def take_back(home: HomeWorkspace, is_trial: bool) -> None:
    """Undo what `deliver` did for an unfinished job, so that it does not read its own outputs."""
    written = [name for name, item in home.changes().items() if item and item.kind != "folder"]
    with home.ledger() as ledger:
        originals = {}
        for name in written:
            before = home.state.project[name].stamp if name in home.state.project else ""
            if is_trial or home.is_protected(name) or stamp_at(path_of(name)) == before:
                continue
            original = place_in(home.kept / REPLACED, home.plan.folder, name)
            is_own = name in ledger and ledger[name].job == home.plan.id
            if not is_own or stamp_at(original) != before:
                raise JobError(
                    f"It has written {home.plan.relative(name)}, which something else has changed "
                    "too. Submit the job again."
                )
            if before:
                originals[name] = original
        home.state.is_delivered = False
        home.save()
        for name, original in originals.items():
            shutil.move(original, path_of(name))
            del ledger[name]
    for name in written:
        kept = place_in(home.kept, home.plan.folder, name)
        if stamp_at(kept) == stamp_at(home.path / name):
            tree.remove(kept)


def _apply_best(home: HomeWorkspace, name: str, item: Item, ledger: dict[str, Delivered]) -> str:
    if (
        name in ledger
        and ledger[name].snapshot == home.plan.snapshot
        and name not in home.state.unseen
    ):
        _place(home, name, item, ledger)
        return ""
    if path_of(name).is_file() and name in home.state.project:  # Later trials start with it too.
        link_or_copy(path_of(name), private_snapshot(home.plan) / OUTSIDE / name)
    return _apply(home, name, item, ledger)


def _apply(home: HomeWorkspace, name: str, item: Item | None, ledger: dict[str, Delivered]) -> str:
    path = path_of(name)
    now = tree.item_at(path)
    before = home.state.project.get(name)
    is_unchanged = bool(now and before and now.stamp == before.stamp)
    is_own = name in ledger and ledger[name].job == home.plan.id
    if home.is_protected(name):
        return PROTECTED
    if name in home.state.unseen:  # The job may have meant to extend it.
        return UNSEEN
    if now and now.kind == "folder":
        if item != now and is_unchanged:
            tree.remove(path)
        if path.exists():
            return NOT_DELIVERED if item and item != now else ""
    elif now and not is_own:
        if not is_unchanged and not (item and name in ledger):
            return NOT_DELIVERED if item else ""
        if item and before and not is_unchanged and _append(home.path / name, path, before):
            ledger[name] = Delivered(stamp_at(path), item.stamp, home.plan.id, home.plan.snapshot)
            return ""
        # On a full disk, the project keeps its version.
        set_aside = link_or_copy if item and item.kind == now.kind == "file" else shutil.move
        set_aside(path, home.kept_path(name, home.kept / REPLACED))
    if item:
        _place(home, name, item, ledger)
    return SHARED if now and not (is_own or is_unchanged) else ""


def _place(home: HomeWorkspace, name: str, item: Item, ledger: dict[str, Delivered]) -> None:
    version = (item.stamp, home.plan.id, home.plan.snapshot)
    if name not in ledger or ledger[name][1:] != version:
        home.copy_out(name, item, path_of(name))
        ledger[name] = Delivered(stamp_at(path_of(name)), *version)


def _append(source: Path, target: Path, before: Item) -> bool:
    """Add a job's lines to a file to which another job has appended lines meanwhile."""
    start = before.num_bytes
    if not all(
        p.is_file() and start < p.stat().st_size < MAX_MERGED_BYTES for p in (source, target)
    ):
        return False
    ours, theirs = source.read_bytes(), target.read_bytes()
    if ours[:start] != theirs[:start] or {ours[start - 1 : start], theirs[-1:]} != {b"\n"}:
        return False
    with target.open("ab") as file:
        file.write(ours[start:])
    return True


def _is_linked_file(home: HomeWorkspace, name: str) -> bool:
    return home.state.project[name].kind == "file" and home.state.initial[name].kind == "link"


def _follow_rename(home: HomeWorkspace, name: str) -> bool:
    source = tree.name_of(os.readlink(home.path / name))
    if source not in home.state.project or os.path.islink(home.path / source):
        return False
    if home.state.initial[source].kind != "link" or not path_of(source).exists():
        return False
    if os.path.lexists(path := path_of(name)):
        shutil.move(path, home.kept_path(name, home.kept / REPLACED))
    shutil.move(path_of(source), path)
    return True
