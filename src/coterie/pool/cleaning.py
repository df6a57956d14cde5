"""Removes jobs that have ended, and the folders that lie beside their runs."""

from __future__ import annotations

import filecmp
import shutil
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from coterie.cluster.workspaces import file_links, roles, tree
from coterie.cluster.workspaces.tree import JOB_MARK, SNAPSHOT_NAME, Item
from coterie.config.yaml_io import read_mapping
from coterie.errors import JobError
from coterie.pool import hosting, job_process
from coterie.pool.control import jobs_in
from coterie.pool.queue import Entry, Queue
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.folder.overview import delete_run
from coterie.runs.folder.written_files import RECORDS_FOLDER


def clean(queue: Queue, entries: Sequence[Entry]) -> dict[int, str]:
    """Remove jobs but not their results, and return why some stay, by their IDs."""
    kept = {each.id: reason for each in entries if (reason := _why_it_stays(each))}
    ids = {each.id for each in entries}
    for entry in reversed(queue.entries() if ids else []):
        if entry.id in ids and entry.submission.sweep:
            trials = {each.id for each in queue.trials_with(entry)}
            if trials - ids or trials & kept.keys():
                kept.setdefault(entry.id, "Other trials of its sweep stay.")
        if entry.id in kept or entry.id not in ids:
            # A dependency that has been removed counts as finished.
            for earlier in queue.existing(ids.intersection(entry.submission.dependencies)):
                if earlier.is_aborted:
                    kept.setdefault(earlier.id, f"{entry.name} depends on it.")
    for entry in entries:
        if entry.id not in kept and not _remove(queue, entry):
            kept[entry.id] = "It has been resumed."
    # A job that has started may have a run that the user has moved, and that still needs its code.
    used = {each.submission.root for each in entries if each.started_s or each.id in kept}
    for entry in entries:
        if entry.submission.root not in used:
            _delete_code(queue, entry.submission.run_path, _own_root(entry))
    return kept


def _why_it_stays(entry: Entry) -> str:
    if not entry.ended_s:
        return "It has not ended. Cancel it first."
    if entry.is_aborted:
        home = hosting.home_of(entry)
        if not home.state.is_delivered and home.changes():
            return f"Some of its files are only in {home.path}. Resume it, or move that folder."
    return ""


def _remove(queue: Queue, entry: Entry) -> bool:
    with job_process.ending_lock(queue, entry):
        if not queue.get(entry.id).ended_s:
            return False
        hosting.delete_secrets(queue, entry)
        hosting.home_of(entry).remove(keeps_links=False)
        queue.remove(entry.id)
    shutil.rmtree(queue.job_folder(entry.id), ignore_errors=True)
    return True


def remove_run(queue: Queue, folder: Path, with_files: bool) -> list[Path]:
    """Delete a run with its jobs and its frozen code, and return the paths that are kept."""
    entries = jobs_in(queue, folder)
    if folder.is_symlink():
        return delete_run(folder)
    for entry in entries:
        if not entry.ended_s:
            raise JobError(
                f"{entry.name} is still in the queue. First run: coterie cancel {entry.id}"
            )
    if queue.path.exists():
        for user in queue.active():
            if Path(user.submission.model).is_relative_to(folder.resolve()):
                raise JobError(f"{user.name} uses this model. First run: coterie cancel {user.id}")
    roots = {_root_of(folder), *map(_own_root, entries)}
    kept = delete_run(folder) if (folder / EVENTS_FILE).is_file() else []
    if (records := folder / RECORDS_FOLDER) in kept and not _prune(records, lambda *_: with_files):
        kept.remove(records)
        tree.remove(folder)
    project = Path(entries[-1].submission.folder if entries else "")
    trials = {each.id: each for entry in entries for each in queue.trials_with(entry)}
    clean(queue, [e for e in trials.values() if not (e.submission.run_path / EVENTS_FILE).exists()])
    for root in roots:
        kept += _delete_code(queue, folder, root, with_files)
    files = folder.with_name(f"{folder.name}.files")

    def is_in_project(name: str, item: Item) -> bool:
        other = project / name
        is_copy = other.is_file() and not other.resolve().is_relative_to(files.resolve())
        return is_copy and item.kind == "file" and filecmp.cmp(files / name, other, shallow=False)

    if (files / JOB_MARK).exists():
        kept += _prune(files, lambda name, item: with_files or is_in_project(name, item))
    return [*dict.fromkeys(kept)]


def _own_root(entry: Entry) -> str:
    return entry.submission.root if entry.submission.job else ""  # A server borrows its model's.


def _root_of(run: Path) -> str:
    with suppress(JobError):
        return str(read_mapping(run / "job.yaml", "job").get("root", ""))
    return ""


def _delete_code(queue: Queue, run: Path, root: str, with_files: bool = False) -> list[Path]:
    """Delete the snapshot that contains a root, unless another run or job uses it."""
    runs = run.resolve().parent
    path = Path(root or f"{run.resolve()}.code")
    code = next((each for each in (path, *path.parents) if each.parent == runs), None)
    if not (code and SNAPSHOT_NAME.fullmatch(code.name) and code.is_dir()):
        return []
    entries = queue.entries() if queue.path.exists() else []
    roots = [_own_root(each) if each.ended_s else each.submission.root for each in entries]
    roots += [_root_of(each.parent) for each in runs.glob(f"*/{EVENTS_FILE}")]
    if any(Path(each).is_relative_to(code) for each in roots):
        return [code]
    mark = tree.item_at(code / JOB_MARK)
    if mark is None:  # Only the mark's date tells the frozen files from the user's.
        return [code] if root else []

    def is_frozen(name: str, item: Item) -> bool:
        is_copied = roles.is_code(name, item) or roles.is_configuration(name, item)
        return is_copied and item.mtime_ns <= mark.mtime_ns

    file_links.remove_all(code)
    return _prune(code, lambda n, item: with_files or item.kind == "link" or is_frozen(n, item))


def _prune(folder: Path, is_spare: Callable[[str, Item], bool]) -> list[Path]:
    """Delete a folder's spare files without following links. Return it if anything is left."""
    if tree.is_link(folder):
        return [folder]
    shutil.rmtree(folder / "__pycache__", ignore_errors=True)
    for name, item in reversed(tree.scan(folder).items()):
        if item.kind == "folder":
            shutil.rmtree(folder / name / "__pycache__", ignore_errors=True)
        if name != JOB_MARK and (item.kind == "folder" or is_spare(name, item)):
            tree.remove(folder / name)
    if any(each.name != JOB_MARK for each in folder.iterdir()):
        return [folder]
    shutil.rmtree(folder)
    return []
