"""Puts the files that a job has written into the project, without destroying any other version."""

from __future__ import annotations

import filecmp
import os
import shutil
from contextlib import suppress
from pathlib import Path

from coterie.errors import JobError
from coterie.transport.fetch.files import BLOCK_BYTES, link_or_copy
from coterie.workspaces import folders, special_files, tree
from coterie.workspaces.folders import Changes
from coterie.workspaces.home import Delivered, HomeWorkspace, moved_name
from coterie.workspaces.notes import MOVED_TO
from coterie.workspaces.plan import OUTSIDE, place_in
from coterie.workspaces.snapshot import private_snapshot
from coterie.workspaces.tree import Item, is_within, parents_of, path_of, stamp_at

REPLACED = ".replaced"
NOTED_AT_END = (
    *("taken", "not_delivered", "protected", "unseen", "shared", "broken_path"),
    *("unfinished", "hard_link"),
)
Ledger = dict[str, Delivered]


def show_new_files(home: HomeWorkspace) -> None:
    """Copy a running job's files to the project, as far as that replaces and mixes nothing."""
    changes = home.changes()
    with home.ledger() as ledger:
        _show(home, changes, folders.taken_folders(home, changes, ledger), ledger)


def _show(home: HomeWorkspace, changes: Changes, taken: list[str], ledger: Ledger) -> None:
    held = [*taken, *folders.replaced_folders(home, changes)]
    shown = {name: item for name, item in changes.items() if not is_within(name, held)}
    # An empty folder would claim its name before it is known what kind of folder it is.
    filled: set[str] = set()
    for name, item in shown.items():
        if item and item.kind != "folder":
            filled.update(parents_of(name))
    for name in sorted(ledger.keys() - shown.keys(), reverse=True):
        if _is_own(home, name, ledger) and name not in home.state.initial:
            tree.remove(path_of(name))
            del ledger[name]
    for name, item in shown.items():
        if item is None or (item.kind == "folder" and name not in filled):
            continue
        is_new = name not in home.state.initial and not stamp_at(path_of(name))
        if (is_new or _is_own(home, name, ledger)) and not home.is_protected(name):
            with suppress(OSError):  # The job has just renamed it.
                _place(home, name, item, ledger)


def deliver(home: HomeWorkspace, is_trial: bool, is_best: bool, is_done: bool) -> list[str]:
    """Apply all changes of a job that has ended, and return what the user should know.

    Call this once the job's last files are in its workspace. Everything that the job has written
    is first stored in `home.kept`. The files that it replaces or deletes are kept in the subfolder
    `.replaced`, except for those of other trials, which have their own copies. No other job can
    deliver to the project at the same time.

    Args:
        home: The job's workspace.
        is_trial: Whether the job is a trial of a sweep. A trial deletes nothing.
        is_best: Whether it is the best trial so far. Other trials replace no files.
        is_done: Whether the job has succeeded. Otherwise it deletes nothing.
    """
    for kind in NOTED_AT_END:
        home.state.differences.pop(kind, None)  # A job that was resumed ends a second time.
    with home.ledger() as ledger:
        changes = home.changes()
        taken = folders.taken_folders(home, changes, ledger)
        of_trials = [name for name in taken if is_trial and _is_of_sweep(home, name, ledger)]
        for name in taken:
            if name not in of_trials:
                _give_up_name(home, name, is_done)
        entries = tree.scan(home.path)
        home.note("pipe", special_files.pipes(home.path, entries))
        home.settle_paths(changes)
        home.keep(home.kept)
        if is_best:
            _remove_other_trials(home, of_trials, ledger)
            taken = [name for name in taken if name not in of_trials]
        changes = home.changes()
        _show(home, changes, taken, ledger)
        _place_moved(home, changes, ledger)
        due = {}
        for name, item in changes.items():
            is_deletion = item is None
            if (is_done or not is_deletion) and not is_within(name, taken):
                due[name] = item
        _apply_all(home, due, ledger, is_trial, is_best)
        groups = [*special_files.hard_links(entries), *home.state.hard_links]
        _restore_hard_links(home, groups, changes, ledger)
        if not (is_done or is_trial):
            home.note("unfinished", [name for name in due if _has_lost_content(home, name)])
        if is_done:
            _set_folder_modes(home, changes, due)
    home.note_broken_paths(changes)
    return home.notes()


def _is_own(home: HomeWorkspace, name: str, ledger: Ledger) -> bool:
    """Return whether the project's version of an entry is one that this job has put there."""
    return name in ledger and ledger[name].job == home.plan.id


def _place_moved(home: HomeWorkspace, changes: Changes, ledger: Ledger) -> None:
    """Copy the folders whose names were taken to their new names in the project."""
    for name, item in changes.items():
        new_name = moved_name(name, home.state.moved)
        if item and new_name != name:
            home.copy_out(name, item, path_of(new_name))
            _record(home, new_name, item, ledger)


def _set_folder_modes(home: HomeWorkspace, changes: Changes, due: Changes) -> None:
    """Give the delivered folders their permissions. This comes last, as some may be read-only."""
    for name, item in reversed(list(changes.items())):
        is_placed = name in due or is_within(name, home.state.moved)
        if item and item.kind == "folder" and is_placed and not home.is_protected(name):
            path = path_of(moved_name(name, home.state.moved))
            tree.set_mode(path, home.state.modes.get(name, item.mode))


def _restore_hard_links(
    home: HomeWorkspace, groups: list[list[str]], changes: Changes, ledger: Ledger
) -> None:
    """Link the delivered files that the job has linked, and note the links that are lost."""
    state = home.state
    places = {name: moved_name(name, state.moved) for name, item in changes.items() if item}
    own = {name for name, place in places.items() if _is_own(home, place, ledger)}
    for group in groups:
        names = [name for name in group if name in own or name in state.project]
        names.sort(key=own.__contains__)
        for name in own.intersection(names[1:]):
            source = path_of(places.get(names[0], names[0]))
            path = path_of(places[name])
            if special_files.link_copies(source, path):
                ledger[places[name]] = ledger[places[name]]._replace(stamp=stamp_at(path))
            else:
                home.note("hard_link", [names[0], name])
    changed = own.difference(state.merged, *groups)
    for group in special_files.hard_links(state.project):
        if changed.intersection(group):
            home.note("hard_link", group)


def _has_lost_content(home: HomeWorkspace, name: str) -> bool:
    """Check whether the job has replaced a file of the project, other than by extending it."""
    earlier = place_in(home.kept / REPLACED, home.plan.folder, name)
    if not (earlier.is_file() and path_of(name).is_file()):
        return False
    with suppress(OSError), earlier.open("rb") as old, path_of(name).open("rb") as new:
        while block := old.read(BLOCK_BYTES):
            if new.read(len(block)) != block:
                return True
    return False


def _give_up_name(home: HomeWorkspace, folder: str, is_done: bool) -> None:
    """Choose another name for a folder. That of an unfinished job stays in its `.files` folder."""
    if not is_done:
        home.note("taken", [folder])
    elif folder not in home.state.moved:
        new = folders.free_name(home, folder)
        home.state.moved[folder] = new
        home.note_words("moved", [MOVED_TO.join(map(home.plan.relative, (folder, new)))])
        home.save()


def _is_of_sweep(home: HomeWorkspace, folder: str, ledger: Ledger) -> bool:
    inside = (each for name, each in ledger.items() if is_within(name, [folder]))
    return any(each.snapshot == home.plan.snapshot and each.job != home.plan.id for each in inside)


def _remove_other_trials(home: HomeWorkspace, taken: list[str], ledger: Ledger) -> None:
    """Empty these folders for the best trial. Each trial has a copy of its own files."""
    for name in sorted((each for each in ledger if is_within(each, taken)), reverse=True):
        if ledger[name].snapshot == home.plan.snapshot and name not in home.state.project:
            tree.remove(path_of(name))
            del ledger[name]


def _apply_all(
    home: HomeWorkspace, changes: Changes, ledger: Ledger, is_trial: bool, is_best: bool
) -> None:
    for name, before in home.state.project.items():
        if _is_linked_file(home, name) and stamp_at(path_of(name)) != before.stamp:
            home.note("changed", [name])
    # A renamed link stands for a large file, which must move before its name is reused.
    links = [name for name, item in changes.items() if item and item.kind == "link"]
    renamed = {name for name in links if not is_trial and _follow_rename(home, name)}
    for name, item in changes.items():
        if name in renamed:
            continue
        if is_trial and stamp_at(path_of(name)) not in ("", Item("folder").stamp):
            if not (item and is_best):  # Only the best trial replaces a file.
                continue
            note = _apply_best(home, name, item, ledger)
        else:
            note = _apply(home, name, item, ledger)
        if note:
            home.note(note, [name])


def take_back(home: HomeWorkspace, is_trial: bool) -> None:
    """Undo what `deliver` did for an unfinished job, so that it does not read its own outputs."""
    written = [name for name, item in home.changes().items() if item and item.kind != "folder"]
    taken = [*map(home.plan.name_at, home.state.differences.get("taken", {}).get("", ()))]
    with home.ledger() as ledger:
        originals = {}
        for name in written:
            before = home.state.project[name].stamp if name in home.state.project else ""
            if is_trial or home.is_protected(name) or is_within(name, taken):
                continue
            if stamp_at(path_of(name)) == before:
                continue
            original = place_in(home.kept / REPLACED, home.plan.folder, name)
            is_own = _is_own(home, name, ledger)
            if not is_own and _has_same_content(home.path / name, path_of(name)):
                continue
            if not is_own or stamp_at(original) != before or name in home.state.merged:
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


def _apply_best(home: HomeWorkspace, name: str, item: Item, ledger: Ledger) -> str:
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


def _apply(home: HomeWorkspace, name: str, item: Item | None, ledger: Ledger) -> str:
    """Apply one change, and return the kind of note that it needs, if any.

    `item` is the job's version, or None if the job has deleted the entry.
    """
    path = path_of(name)
    now = tree.item_at(path)
    before = home.state.project.get(name)
    is_unchanged = bool(now and before and now.stamp == before.stamp)
    if home.is_protected(name):
        return "protected"
    if name in home.state.merged:  # Its delivery is being repeated.
        return ""
    if name in home.state.unseen:  # The job may have meant to extend it.
        if item and name in home.state.appended:
            note = _append(home, name, 0, ledger)
            if note is not None:
                return note
        return "unseen"

    # Make room for the job's version, unless the project's version has to stay.
    is_own = _is_own(home, name, ledger)
    if now and now.kind == "folder":
        is_folder = bool(item and item.kind == "folder")
        if not is_folder and is_unchanged:
            tree.remove(path)  # This removes only an empty folder.
        if path.exists():
            if item and not is_folder:
                return "not_delivered"
            return ""
    elif now and not is_own:
        if not is_unchanged:
            note = _resolve_conflict(home, name, item, ledger)
            if note is not None:
                return note
        replaced = home.kept_path(name, home.kept / REPLACED)
        if item and item.kind == now.kind == "file":
            link_or_copy(path, replaced)  # On a full disk, the project keeps its version.
        else:
            shutil.move(path, replaced)

    if item:
        _place(home, name, item, ledger)
    if now and not (is_own or is_unchanged):
        return "shared"
    return ""


def _resolve_conflict(
    home: HomeWorkspace, name: str, item: Item | None, ledger: Ledger
) -> str | None:
    """Handle a file that has changed both in the job's workspace and in the project.

    Returns:
        The kind of note if the project's file stays, which is "" if no note is needed. None means
        that another job has written the file, and that this job's version may replace it.
    """
    if item is None:
        return ""
    is_from_other_job = name in ledger
    if is_from_other_job:
        before = home.state.project.get(name)
        if before:
            start_bytes = before.num_bytes
        else:
            start_bytes = home.state.shown_bytes.get(name, 0)
        is_log = bool(before and start_bytes) or name in home.state.appended
        if is_log:
            note = _append(home, name, start_bytes, ledger)
            if note is not None:
                return note
    if _has_same_content(home.path / name, path_of(name)):
        return ""
    if not is_from_other_job:
        return "not_delivered"
    return None


def _place(home: HomeWorkspace, name: str, item: Item, ledger: Ledger) -> None:
    path = path_of(name)
    is_retargeted = item.kind == "link" and home.state.moved
    version = (item.stamp, home.plan.id, home.plan.snapshot)
    if name not in ledger or ledger[name][1:] != version or is_retargeted:
        home.copy_out(name, item, path)
        _record(home, name, item, ledger)
        if item.kind == "file":
            home.state.shown_bytes[name] = path.stat().st_size
    elif item.kind == "file":
        now = tree.item_at(path)
        if now and now.mode != item.mode:
            tree.set_mode(path, item.mode)


def _record(home: HomeWorkspace, name: str, item: Item, ledger: Ledger) -> None:
    ledger[name] = Delivered(stamp_at(path_of(name)), item.stamp, home.plan.id, home.plan.snapshot)


def _has_same_content(source: Path, target: Path) -> bool:
    if tree.is_link(source) or tree.is_link(target):
        are_links = tree.is_link(source) and tree.is_link(target)
        return are_links and source.readlink() == target.readlink()
    return source.is_file() and target.is_file() and filecmp.cmp(source, target, shallow=False)


def _append(home: HomeWorkspace, name: str, start_bytes: int, ledger: Ledger) -> str | None:
    """Add a job's lines to the project's file, and return a kind of note, or None if it cannot."""
    source = home.path / name
    target = path_of(name)
    for path in (source, target):
        if not path.is_file() or path.is_symlink():
            return None
        if not start_bytes <= path.stat().st_size < tree.MAX_MERGED_BYTES:
            return None
    ours = source.read_bytes()
    theirs = target.read_bytes()
    start = ours[:start_bytes]
    has_whole_lines = start[-1:] in (b"", b"\n") and theirs[-1:] in (b"", b"\n")
    if not (theirs.startswith(start) and has_whole_lines):
        return None
    had_content = name in home.state.project and name not in home.state.unseen
    if had_content and start_bytes in (len(ours), len(theirs)):  # One job has added nothing.
        return None
    with target.open("ab") as file:
        file.write(ours[start_bytes:])
    home.state.merged.append(name)
    home.save()
    item = tree.item_at(source)
    if item:
        _record(home, name, item, ledger)
    first_line, _, rest = ours.partition(b"\n")
    if not start_bytes and rest and theirs.startswith(first_line + b"\n"):
        return "same_header"
    return ""


def _is_linked_file(home: HomeWorkspace, name: str) -> bool:
    return home.state.project[name].kind == "file" and home.state.initial[name].kind == "link"


def _follow_rename(home: HomeWorkspace, name: str) -> bool:
    source = home.plan.name_of(tree.read_link(home.path / name))
    if source not in home.state.project or tree.is_link(home.path / source):
        return False
    if home.state.initial[source].kind != "link" or not path_of(source).exists():
        return False
    path = path_of(name)
    if os.path.lexists(path):
        shutil.move(path, home.kept_path(name, home.kept / REPLACED))
    shutil.move(path_of(source), path)
    return True
