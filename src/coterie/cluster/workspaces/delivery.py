"""Puts the files that a job has written into the project, without destroying any other version."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress

from coterie.cluster.transport.fetch.files import link_or_copy
from coterie.cluster.workspaces import folders, outside, special_files, tree
from coterie.cluster.workspaces.collisions import choose_step, has_same_content
from coterie.cluster.workspaces.folders import Changes
from coterie.cluster.workspaces.home import REPLACED, Delivered, HomeWorkspace, Ledger, moved_name
from coterie.cluster.workspaces.plan import OUTSIDE, place_in
from coterie.cluster.workspaces.snapshot import private_snapshot
from coterie.cluster.workspaces.tree import Item, is_within, parents_of, path_of, stamp_at
from coterie.cluster.workspaces.verdict import Circumstances, Verdict, decide, list_paths, notes
from coterie.errors import JobError
from coterie.runs.folder.written_files import RECORDS_FOLDER, SET_ASIDE

FOUND_AT_END = ("taken", "edited", "protected", "unseen", "shared", "contested", "hard_link")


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
        if home.has_delivered(name, ledger) and name not in home.state.initial:
            tree.remove(path_of(name))
            del ledger[name]
    for name, item in shown.items():
        if item is None or (item.kind == "folder" and name not in filled):
            continue
        is_new = name not in home.state.initial and not stamp_at(path_of(name))
        if (is_new or home.has_delivered(name, ledger)) and not home.is_protected(name):
            with suppress(OSError):  # The job has just renamed it.
                _place(home, name, item, ledger)


def deliver(
    home: HomeWorkspace, job: Circumstances, is_best: bool = False, is_accepted: bool = False
) -> Verdict:
    """Judge a job whose program has succeeded, and apply its changes if it is done.

    Call this once the job's last files are in its workspace. Unless the job is repeated, all that
    it has written is stored in `home.kept`. The files that it replaces or deletes are kept in the
    subfolder `.replaced`, except for those of other trials, which have their own copies. If it is
    not done, the project gets none of its files. No other job can deliver at the same time.

    Args:
        home: The job's workspace.
        job: What the verdict depends on. A trial deletes nothing.
        is_best: Whether it is the best trial so far. Other trials replace no files.
        is_accepted: Whether the user wants its files whatever the verdict is.
    """
    state = home.state
    with home.ledger() as ledger:
        changes = home.changes()
        taken = sorted({*folders.taken_folders(home, changes, ledger), *state.moved})
        of_trials = [name for name in taken if job.is_trial and _is_of_sweep(home, name, ledger)]
        for name in {*taken} - {*of_trials}:
            _give_up_name(home, name)
        entries = tree.scan(home.path)
        groups = [*special_files.hard_links(entries), *state.hard_links]
        home.settle_paths(changes)
        changes = home.changes()
        if is_best:
            taken = [name for name in taken if name not in of_trials]
        due = {name: item for name, item in changes.items() if not is_within(name, taken)}
        _find_differences(home, due, groups, ledger, job, is_best)
        beyond = outside.resolve(home, ledger)
        verdict = decide(state.differences, job)
        if verdict.outcome != "done" and not is_accepted:
            state.is_void = True
            home.withdraw(ledger)
            if verdict.outcome == "rejected":
                home.keep(home.kept)
            return verdict
        home.keep(home.kept)
        if is_best:
            _remove_other_trials(home, of_trials, ledger)
        _show(home, changes, taken, ledger)
        _place_moved(home, changes, ledger)
        _apply_all(home, due, ledger, job.is_trial, is_best)
        _restore_hard_links(home, groups, changes, ledger)
        _set_folder_modes(home, changes, due)
        outside.place(home, beyond, ledger)
    state.is_void = False
    # The user has accepted these collisions, or they are those of a trial.
    home.note_words("shared", state.differences.get("contested", {}).get("", ()))
    for old, new in state.moved.items():
        home.note_words("shared", [f"{home.plan.relative(old)} (now {home.plan.relative(new)})"])
    return Verdict("done", notes(state.differences))


def _find_differences(
    home: HomeWorkspace,
    due: Changes,
    linked: list[list[str]],
    ledger: Ledger,
    job: Circumstances,
    is_best: bool,
) -> None:
    """Record how the project would differ from that of a direct run, without changing it."""
    state = home.state
    for kind in FOUND_AT_END:
        state.differences.pop(kind, None)  # A job that was resumed or accepted ends a second time.
    for name in state.moved:
        home.note("unseen" if name in state.unseen_folders else "taken", [name])
    collided = [*state.moved]
    for name, item in due.items():
        if job.is_trial and not _may_trial_write(name, item, is_best):
            continue
        if job.is_trial and _is_of_trials(home, name, ledger):
            continue
        if difference := choose_step(home, name, item, ledger).difference:
            home.note(difference, [name])
            collided.append(name)
    writers = {each.job for name, each in ledger.items() if is_within(name, collided)}
    state.rivals = sorted(writers - {home.plan.id})
    changed = {name for name, item in due.items() if item}.difference(*linked)
    for group in special_files.hard_links(state.project):
        if changed.intersection(group):
            home.note("hard_link", group)
    # A later version that was written whole replaces an earlier one in a direct run too.
    updated = {*map(home.plan.relative, state.updated)}
    for name in {*state.differences.get("two_versions", {}).get("", ())} - updated:
        home.forget("two_versions", "", name)
    # A script's run does not let other machines write through the links to large data.
    for origin in (home.run / RECORDS_FOLDER / SET_ASIDE).glob("*"):
        names = map(home.plan.name_at, tree.scan(origin))
        folders_of = {name: (home.path / name).parent for name in names}
        home.note("set_aside", [n for n, f in folders_of.items() if f.resolve() != f], origin.name)
    home.note_broken_paths(home.changes())


def set_aside(home: HomeWorkspace) -> str:
    """Keep the files of a job that has not finished, and say which the project did not get.

    The project gets only those that are whole and replace nothing.
    """
    stamps = home.state.unfinished.items()
    unfinished = {name for name, stamp in stamps if stamp == stamp_at(home.path / name)}
    home.state.differences.pop("taken", None)
    with home.ledger() as ledger:
        changes = home.changes()
        taken = folders.taken_folders(home, changes, ledger)
        home.note("taken", taken)
        home.settle_paths(changes)
        home.keep(home.kept)
        changes = home.changes()
        if home.state.is_void:
            home.withdraw(ledger)
        else:
            whole = {name: item for name, item in changes.items() if name not in unfinished}
            _show(home, whole, [*taken, *folders.replaced_folders(home, changes)], ledger)
        files = (name for name, item in changes.items() if item and item.kind != "folder")
        held = [home.plan.relative(name) for name in files if not home.has_delivered(name, ledger)]
    return f"Its version of {list_paths(held)} is only in {home.shown_kept}." if held else ""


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
    """Link the delivered files that the job has linked, as far as the file system allows."""
    state = home.state
    places = {name: moved_name(name, state.moved) for name, item in changes.items() if item}
    own = {name for name, place in places.items() if home.has_delivered(place, ledger)}
    for group in groups:
        names = [name for name in group if name in own or name in state.project]
        names.sort(key=own.__contains__)
        for name in own.intersection(names[1:]):
            source = path_of(places.get(names[0], names[0]))
            path = path_of(places[name])
            if special_files.link_copies(source, path):
                ledger[places[name]] = ledger[places[name]]._replace(stamp=stamp_at(path))


def _give_up_name(home: HomeWorkspace, folder: str) -> None:
    """Choose the name that a folder gets if the job is delivered although its own is taken."""
    new = home.state.moved.get(folder)
    if new is None or (home.state.is_void and os.path.lexists(path_of(new))):
        home.state.moved[folder] = folders.free_name(home, folder)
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
    # A renamed link stands for a large file, which must move before its name is reused.
    links = [name for name, item in changes.items() if item and item.kind == "link"]
    renamed = {name for name in links if not is_trial and _follow_rename(home, name)}
    for name, item in changes.items():
        if name in renamed or (is_trial and not _may_trial_write(name, item, is_best)):
            continue
        if is_trial and item and _is_of_trials(home, name, ledger):
            _place(home, name, item, ledger)
            continue
        if is_trial and path_of(name).is_file() and name in home.state.project:
            # Later trials start with the project's version too.
            link_or_copy(path_of(name), private_snapshot(home.plan) / OUTSIDE / name)
        _apply(home, name, item, ledger)


def _may_trial_write(name: str, item: Item | None, is_best: bool) -> bool:
    """Only the best trial replaces a file."""
    return stamp_at(path_of(name)) in ("", Item("folder").stamp) or bool(item and is_best)


def _is_of_trials(home: HomeWorkspace, name: str, ledger: Ledger) -> bool:
    """Return whether the project's version of an entry is from a trial of this job's sweep."""
    is_of_sweep = name in ledger and ledger[name].snapshot == home.plan.snapshot
    return is_of_sweep and name not in home.state.unseen


def take_back(home: HomeWorkspace, is_trial: bool) -> None:
    """Prepare an unfinished job to continue, so that it does not read its own outputs."""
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
            is_own = home.has_delivered(name, ledger)
            if not is_own and has_same_content(home.path / name, path_of(name)):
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
    drop_kept_copies(home)


def drop_kept_copies(home: HomeWorkspace) -> None:
    """Remove the copies of the workspace's files from `home.kept`, before the job starts again."""
    for name, item in home.changes().items():
        kept = place_in(home.kept, home.plan.folder, name)
        if item and item.kind != "folder" and stamp_at(kept) == item.stamp:
            tree.remove(kept)


def _apply(home: HomeWorkspace, name: str, item: Item | None, ledger: Ledger) -> None:
    """Apply one change. `item` is the job's version, or None if the job has deleted the entry."""
    path = path_of(name)
    step = choose_step(home, name, item, ledger)
    if step.action == "append" and item:
        with path.open("ab") as file:
            file.write((home.path / name).read_bytes()[step.start_bytes :])
        home.state.merged.append(name)
        home.save()
        _record(home, name, item, ledger)
    if step.action != "place":
        return
    now = tree.item_at(path)
    if now and now.kind == "folder":
        tree.remove(path)  # This removes only an empty folder.
        if path.exists():
            return
    elif now and not home.has_delivered(name, ledger):
        replaced = home.kept_path(name, home.kept / REPLACED)
        if item and item.kind == now.kind == "file":
            link_or_copy(path, replaced)  # On a full disk, the project keeps its version.
        else:
            shutil.move(path, replaced)
    if item:
        _place(home, name, item, ledger)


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
