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
    filled = {p for n, i in shown.items() if i and i.kind != "folder" for p in parents_of(n)}
    for name in sorted(ledger.keys() - shown.keys(), reverse=True):
        if ledger[name].job == home.plan.id and name not in home.state.initial:
            tree.remove(path_of(name))
            del ledger[name]
    for name, item in shown.items():
        is_own = name in ledger and ledger[name].job == home.plan.id
        is_new = name not in home.state.initial and not stamp_at(path_of(name))
        is_due = item and (item.kind != "folder" or name in filled)
        if item and is_due and (is_own or is_new) and not home.is_protected(name):
            with suppress(OSError):  # The job has just renamed it.
                _place(home, name, item, ledger)


def deliver(home: HomeWorkspace, is_trial: bool, is_best: bool, is_done: bool) -> list[str]:
    """Apply all changes of a job that has ended, and return what the user should know.

    A trial deletes nothing, and replaces files only if it is the best so far. A job that
    is not done deletes nothing either.
    """
    for kind in NOTED_AT_END:
        home.state.differences.pop(kind, None)  # A job that was resumed ends a second time.
    with home.ledger() as ledger:
        changes = home.changes()
        taken = folders.taken_folders(home, changes, ledger)
        of_trials = [name for name in taken if is_trial and _is_of_sweep(home, name, ledger)]
        for name in (each for each in taken if each not in of_trials):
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
        for name, item in changes.items():
            if item and (new := moved_name(name, home.state.moved)) != name:
                home.copy_out(name, item, path_of(new))
                _record(home, new, item, ledger)
        due = {n: i for n, i in changes.items() if (i or is_done) and not is_within(n, taken)}
        _apply_all(home, due, ledger, is_trial, is_best)
        groups = [*special_files.hard_links(entries), *home.state.hard_links]
        _restore_hard_links(home, groups, changes, ledger)
        if not (is_done or is_trial):
            home.note("unfinished", [name for name in due if _has_lost_content(home, name)])
        for name, item in reversed([*changes.items()]) if is_done else ():
            is_placed = name in due or is_within(name, home.state.moved)
            if item and item.kind == "folder" and is_placed and not home.is_protected(name):
                path = path_of(moved_name(name, home.state.moved))
                tree.set_mode(path, home.state.modes.get(name, item.mode))
    home.note_broken_paths(changes)
    return home.notes()


def _restore_hard_links(
    home: HomeWorkspace, groups: list[list[str]], changes: Changes, ledger: Ledger
) -> None:
    """Link the delivered files that the job has linked, and note the links that are lost."""
    state = home.state
    places = {name: moved_name(name, state.moved) for name, item in changes.items() if item}
    own = {
        n for n, place in places.items() if place in ledger and ledger[place].job == home.plan.id
    }
    for group in groups:
        names = [name for name in group if name in own or name in state.project]
        names.sort(key=own.__contains__)
        for name in own.intersection(names[1:]):
            source = path_of(places.get(names[0], names[0]))
            if special_files.link_copies(source, path := path_of(places[name])):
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
        new = home.state.moved[folder] = folders.free_name(home, folder)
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
            note = _apply_best(home, name, item, ledger) if item and is_best else ""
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
            is_own = name in ledger and ledger[name].job == home.plan.id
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
    """Apply one change, and return the kind of note that it needs, if any."""
    path = path_of(name)
    now = tree.item_at(path)
    before = home.state.project.get(name)
    is_unchanged = bool(now and before and now.stamp == before.stamp)
    is_own = name in ledger and ledger[name].job == home.plan.id
    if home.is_protected(name):
        return "protected"
    if name in home.state.merged:  # Its delivery is being repeated.
        return ""
    if name in home.state.unseen:  # The job may have meant to extend it.
        is_log = item is not None and name in home.state.appended
        note = _append(home, name, 0, ledger) if is_log else None
        return "unseen" if note is None else note
    if now and now.kind == "folder":
        is_folder = bool(item and item.kind == "folder")
        if not is_folder and is_unchanged:
            tree.remove(path)
        if path.exists():
            return "not_delivered" if item and not is_folder else ""
    elif now and not is_own:
        if item and not is_unchanged and name in ledger:
            start_bytes = before.num_bytes if before else home.state.shown_bytes.get(name, 0)
            is_log = bool(before and start_bytes) or name in home.state.appended
            if is_log and (note := _append(home, name, start_bytes, ledger)) is not None:
                return note
        if item and not is_unchanged and _has_same_content(home.path / name, path):
            return ""
        if not is_unchanged and not (item and name in ledger):
            return "not_delivered" if item else ""
        # On a full disk, the project keeps its version.
        set_aside = link_or_copy if item and item.kind == now.kind == "file" else shutil.move
        set_aside(path, home.kept_path(name, home.kept / REPLACED))
    if item:
        _place(home, name, item, ledger)
    return "shared" if now and not (is_own or is_unchanged) else ""


def _place(home: HomeWorkspace, name: str, item: Item, ledger: Ledger) -> None:
    path = path_of(name)
    is_retargeted = item.kind == "link" and home.state.moved
    version = (item.stamp, home.plan.id, home.plan.snapshot)
    if name not in ledger or ledger[name][1:] != version or is_retargeted:
        home.copy_out(name, item, path)
        _record(home, name, item, ledger)
        if item.kind == "file":
            home.state.shown_bytes[name] = path.stat().st_size
    elif item.kind == "file" and (now := tree.item_at(path)) and now.mode != item.mode:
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
    source, target = home.path / name, path_of(name)
    if not all(
        p.is_file()
        and not p.is_symlink()
        and start_bytes <= p.stat().st_size < tree.MAX_MERGED_BYTES
        for p in (source, target)
    ):
        return None
    ours, theirs = source.read_bytes(), target.read_bytes()
    start = ours[:start_bytes]
    if not theirs.startswith(start) or {start[-1:], theirs[-1:]} - {b"", b"\n"}:
        return None
    had_content = name in home.state.project and name not in home.state.unseen
    if had_content and start_bytes in (len(ours), len(theirs)):  # One job has added nothing.
        return None
    with target.open("ab") as file:
        file.write(ours[start_bytes:])
    home.state.merged.append(name)
    home.save()
    if item := tree.item_at(source):
        _record(home, name, item, ledger)
    first, _, rest = ours.partition(b"\n")
    is_repeated = not start_bytes and rest and theirs.startswith(first + b"\n")
    return "same_header" if is_repeated else ""


def _is_linked_file(home: HomeWorkspace, name: str) -> bool:
    return home.state.project[name].kind == "file" and home.state.initial[name].kind == "link"


def _follow_rename(home: HomeWorkspace, name: str) -> bool:
    source = home.plan.name_of(tree.read_link(home.path / name))
    if source not in home.state.project or tree.is_link(home.path / source):
        return False
    if home.state.initial[source].kind != "link" or not path_of(source).exists():
        return False
    if os.path.lexists(path := path_of(name)):
        shutil.move(path, home.kept_path(name, home.kept / REPLACED))
    shutil.move(path_of(source), path)
    return True
