"""A job's workspace on the user's machine, which collects what the job writes on any machine."""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from filelock import FileLock
from pydantic import BaseModel

from coterie.cluster.transport.fetch.files import link_or_copy
from coterie.cluster.workspaces import file_links, snapshot, tree
from coterie.cluster.workspaces.plan import Plan, place_in
from coterie.cluster.workspaces.stored_paths import Relocation, is_binary, mentions, path_in
from coterie.cluster.workspaces.stored_records import StoredRecords
from coterie.cluster.workspaces.tree import Item, Tree, is_within, parents_of, path_of, stamp_at
from coterie.cluster.workspaces.verdict import Differences, Repair
from coterie.errors import JobError
from coterie.machine.files.atomic_file import atomic_write
from coterie.migrations.workspaces import migrate_state
from coterie.runs.folder.find_run import OWN_FILES, reserve_folder
from coterie.runs.folder.written_files import RECORDS_FOLDER, RUN_ENTRIES, key_of

REPLACED = ".replaced"  # holds the project's earlier versions, among a job's kept files


class Delivered(NamedTuple):
    """A version that a job has put into the project."""

    stamp: str
    source_stamp: str  # in the job's workspace
    job: str
    snapshot: str  # which the trials of a sweep share


Ledger = dict[str, Delivered]


class Outside(NamedTuple):
    """A file that another machine has sent from its home folder or its temporary folder."""

    machine: str
    shown: str  # its path, as the machine has reported it
    top: str  # the path of that folder there


class State(BaseModel):
    """The state of a workspace, which is stored from the job's first start until its end."""

    project: Tree = {}  # as the job has got it
    initial: Tree = {}  # the workspace before the job ran
    differences: Differences = {}
    outputs: list[str] = []  # the files in `project` that earlier jobs have written
    places: dict[str, str] = {}  # the other machines, by the paths of the workspace there
    appended: list[str] = []  # the files to which it was seen only to append
    updated: list[str] = []  # the files that it was seen to change without replacing them
    outside: dict[str, Outside] = {}  # by their names among its kept files
    at_home_since_ns: int = 0  # when it began on the pool's machine, if it has ended there
    needs_links: bool = False  # because files still have the paths of the workspace
    merged: list[str] = []  # the project's files in which its lines follow those of others
    shown_bytes: dict[str, int] = {}  # of the files that it has put into the project
    foreign_folders: list[str] = []  # of others in `initial`, which count as new if it writes there
    unseen_folders: list[str] = []  # those of them that a machine has lacked, and created
    moved: dict[str, str] = {}  # the names in the project of the folders whose own were taken
    modes: dict[str, int] = {}  # of the folders that a machine has made read-only
    removed_links: list[str] = []
    hard_links: list[list[str]] = []  # the groups of names that share a file on another machine
    obstacle: str = ""  # why other machines no longer get the job
    unsent: dict[str, str] = {}  # the stamps of files of which another machine has a newer version
    unfinished: dict[str, str] = {}  # the stamps of the files that may be half-written
    unseen: list[str] = []  # the files that a machine wrote without having their earlier content
    result: tuple[int, str] | None = None  # the exit code and reason, once only delivery is left
    writer: str = ""  # the other machine, if any, whose last files have yet to arrive
    is_delivered: bool = False  # whether the job has ended, and its files are also kept elsewhere
    has_continued: bool = False  # from the files of an earlier start
    is_void: bool = False  # whether its files must neither reach the project nor be continued
    tried: list[Repair] = []  # over all its attempts
    repeated: str = ""  # why a whole attempt was discarded
    rivals: list[str] = []  # the IDs of the plans of the jobs with whose files it has collided


def earlier_outputs(plan: Plan) -> set[str]:
    """Return the files that jobs have put into a project, and that nobody has changed since."""
    return {*_unchanged(_read_ledger(plan))}


def _read_state(workspace: Path) -> State:
    stored = json.loads(workspace.with_suffix(".json").read_bytes())
    return State.model_validate(migrate_state(stored, workspace))


def _ledger_path(plan: Plan) -> Path:
    return Path(plan.store, f"project-{key_of(plan.roots[0])}.json")


def _read_ledger(plan: Plan) -> Ledger:
    with suppress(FileNotFoundError, ValueError):
        stored = json.loads(_ledger_path(plan).read_bytes())
        return {name: Delivered(*each) for name, each in stored.items()}
    return {}


def _unchanged(ledger: Ledger) -> Ledger:
    return {name: each for name, each in ledger.items() if each.stamp == stamp_at(path_of(name))}


class HomeWorkspace:
    """Holds the frozen files of the job's submission, and the data of its start."""

    def __init__(self, plan: Plan, run: Path, kept: Path) -> None:
        self.plan = plan
        self.run = run
        self.kept = kept  # the folder in which the job's files stay
        self.path = Path(plan.store, plan.id)
        self._run_name = plan.name_of(run.resolve())
        self._state_path = self.path.with_suffix(".json")
        self.state = State()
        with suppress(FileNotFoundError):
            self.state = _read_state(self.path)

    @property
    def shown_kept(self) -> str:
        return os.path.join(self.kept.parent.name, self.kept.name)

    def save(self) -> None:
        self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with atomic_write(self._state_path, is_durable=True) as partial:
            partial.write_text(json.dumps(dict(self.state)), "ascii")

    def note(self, kind: str, names: Iterable[str], machine: str = "") -> None:
        """Record a difference from a direct run that concerns entries of the workspace."""
        self.note_words(kind, map(self.plan.relative, names), machine)

    def note_words(self, kind: str, words: Iterable[str], machine: str = "") -> None:
        new = set(words)
        if new:
            known = self.state.differences.setdefault(kind, {})
            known[machine] = sorted(new.union(known.get(machine, ())))

    def forget(self, kind: str, machine: str, word: str = "") -> None:
        """Strike a machine's differences of one kind, or only one of them."""
        known = self.state.differences.get(kind, {})
        known[machine] = [each for each in known.get(machine, ()) if word and each != word]
        if not known[machine]:
            del known[machine]
        if not known:
            self.state.differences.pop(kind, None)

    def has_delivered(self, name: str, ledger: Ledger) -> bool:
        """Return whether the project's version of an entry is one that this job has put there."""
        return name in ledger and ledger[name].job == self.plan.id

    def withdraw(self, ledger: Ledger) -> None:
        """Remove the new files that the project has received from this job."""
        for name in sorted(ledger, reverse=True):
            if self.has_delivered(name, ledger):
                tree.remove(path_of(name))
                del ledger[name]

    def changes(self) -> dict[str, Item | None]:
        """Return what the job has written or deleted, by name. A deleted entry is None."""
        if not (self.state.initial and self.path.is_dir()):
            return {}
        found = tree.changes(self.state.initial, file_links.scan(self.path))
        found.pop(f"{self.plan.roots[0]}/.git/index", None)  # Even `git status` rewrites it.
        return found

    def is_protected(self, name: str) -> bool:
        """Check for the files in the project that no job may change."""
        git = f"{self.plan.roots[0]}/.git"
        return self._is_of_run(name) or (name.startswith(f"{git}/") and git in self.state.project)

    def _is_of_run(self, name: str) -> bool:
        """Check for the run's own files, since a script may write into the run's folder."""
        if not name.startswith(f"{self._run_name}/"):
            return False
        first = name[len(self._run_name) + 1 :].partition("/")[0]
        return bool(OWN_FILES.fullmatch(first) or RUN_ENTRIES.fullmatch(first))

    @contextmanager
    def ledger(self) -> Iterator[Ledger]:
        """Lock the project against other jobs, and yield what jobs have put into it.

        The ledger leaves out every file that has changed since a job put it there, so a user's
        edit never counts as a job's output. Changes to the ledger are stored when the block ends,
        even if it raises an exception.
        """
        self.path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        path = _ledger_path(self.plan)
        with FileLock(path.with_suffix(".lock")):
            stored = _read_ledger(self.plan)
            ledger = _unchanged(stored)
            try:
                yield ledger
            finally:
                if ledger != stored:
                    with atomic_write(path) as partial:
                        partial.write_text(json.dumps(ledger), "ascii")

    def create(self) -> None:
        """Fill the workspace anew. The files of an attempt that cannot continue are set aside."""
        if not path_of(self.plan.snapshot).is_dir():
            raise JobError(f"{path_of(self.plan.snapshot)} is gone. Submit the job again.")
        try:
            if self.kept.exists() and not self._state_path.exists():
                # An earlier job had this name.
                earlier = reserve_folder(self.kept.parent, self.kept.name)
                earlier.rmdir()
                self.kept.rename(earlier)
            if self.changes():
                self.keep(reserve_folder(self.kept, ".interrupted"))
                for records in ("written", "exchanged"):
                    shutil.rmtree(self.run / RECORDS_FOLDER / records, ignore_errors=True)
            lasting = self.state.model_dump(include={"obstacle", "tried", "repeated"})
            self.state = State(**lasting)
            with self.ledger() as ledger:
                self.save()
                self.withdraw(ledger)
                file_links.refresh(path_of(self.plan.snapshot))
                file_links.remove_all(self.path)
                for name, item in reversed(tree.scan(self.path).items()):
                    if item.kind == "folder":
                        shutil.rmtree(self.path / name / "__pycache__", ignore_errors=True)
                    if name != self.plan.folder:  # The run's processes are working in it.
                        tree.remove(self.path / name)
                self._fill(self._choose_files(ledger))
            self.state.initial = file_links.scan(self.path)
            self.save()
        except tree.FileLinkError:
            raise
        except OSError as error:
            raise JobError(
                f"Cannot create the job's workspace: {error}. Free some space, or set "
                "COTERIE_WORKSPACES to a folder on another disk."
            ) from None

    def _choose_files(self, ledger: Ledger) -> dict[str, Path]:
        """List the project as the job gets it, and return the sources of the frozen files."""
        plan = self.plan
        project = tree.scan_project(plan.roots, plan.max_files, self._run_name)
        # What an earlier job has written is data. A trial must not continue another one's work.
        of_trials = {name for name, each in ledger.items() if each.snapshot == plan.snapshot}
        outputs = ledger.keys() - of_trials
        frozen = {n: path for n, path in snapshot.read_snapshot(plan).items() if n not in outputs}
        folders = {next(parents_of(name)) for name in frozen}
        added = {*snapshot.frozen_names(project, plan.folder)} - outputs
        hidden = of_trials | {name for name in added if next(parents_of(name)) in folders}
        hidden |= {self._run_name, *filter(self._is_of_run, project)}
        project = {name: item for name, item in project.items() if name not in hidden}
        if plan.is_script:
            newer = {name for name, item in project.items() if item.mtime_ns > plan.frozen_ns}
            self.note("newer", newer - outputs - frozen.keys())
        self.state.outputs = sorted(outputs & project.keys())
        writers = {ledger[name].job for name in outputs}
        running = {job for job in writers if self._is_running(job)}
        self.state.foreign_folders = [
            name
            for name in self.state.outputs
            if project[name].kind == "folder" and ledger[name].job in running
        ]
        for name, path in frozen.items():
            frozen_item = tree.item_at(path)
            if frozen_item:
                project[name] = frozen_item
        self.state.project = project
        for name in [*frozen, *plan.inputs]:
            self._open_folders_above(name)
        return frozen

    def _is_running(self, job: str) -> bool:
        with suppress(OSError, ValueError):
            return not _read_state(self.path.with_name(job)).is_delivered
        return False

    def _open_folders_above(self, name: str) -> None:
        """Replace each link on the way to a name with a folder that links to the contents."""
        project = self.state.project
        for folder in reversed([*parents_of(name)]):
            item = project.get(folder)
            if item and item.kind != "folder":
                project[folder] = Item("folder")
                for path in path_of(folder).glob("*"):
                    project.setdefault(f"{folder}/{path.name}", item)

    def _fill(self, frozen: dict[str, Path]) -> None:
        plan = self.plan
        room_bytes = min(plan.max_bytes, shutil.disk_usage(self.path.parent).free // 4)
        refused = []
        for name, item in sorted(self.state.project.items(), key=lambda each: each[1].num_bytes):
            source = frozen.get(name) or path_of(name)
            path = self.path / name
            room_bytes -= item.num_bytes
            if item.kind == "folder":
                path.mkdir(parents=True, exist_ok=True)
            elif item.kind == "link" and (target := plan.inner_target(name)):
                tree.link_within(target, name, path, source.is_dir())
            elif name in frozen or (
                item.kind == "file" and room_bytes >= 0 and os.access(source, os.R_OK)
            ):
                tree.copy(source, path)
            else:
                try:
                    tree.link(source, path)
                except tree.FileLinkError:
                    refused.append(name)
        file_links.provide(self.path, refused)
        for folder in {"", *(each for root in plan.roots for each in parents_of(root))}:
            for source in path_of(folder).glob("*"):
                with suppress(OSError):  # It is on the way to the project, or cannot be read.
                    if folder or os.name != "nt":  # On Windows, no folder lies above the drives.
                        self._link_above(source, self.path / folder / source.name)

    def _link_above(self, source: Path, path: Path) -> None:
        try:
            tree.link(source, path)
        except tree.FileLinkError:
            if not file_links.is_setting(source):
                file_links.add(self.path, source, path)

    def adopt_paths(self) -> None:
        """Make the paths that the job has written on other machines lead into this workspace."""
        if not self.state.places:
            return
        paths = {}
        for place in self.state.places:
            for root in self.plan.roots:
                paths[path_in(place, root)] = str(self.path / root)
        self._relocate(Relocation(paths), list(self.changes()))

    def settle_paths(self, names: Iterable[str]) -> None:
        """Make the paths in the job's text files and checkpoints lead into the project."""
        state = self.state
        targets = {root: root for root in self.plan.roots} | state.moved
        places = [str(self.path), *state.places]
        paths = {}
        for place in places:
            for name, new in targets.items():
                paths[path_in(place, name)] = str(path_of(new))
        if os.name != "nt":  # A path on Windows begins with a drive.
            for place in places:
                paths[f"{place}/"] = "/"
        self._relocate(Relocation(paths), list(names))

    def _relocate(self, relocation: Relocation, names: list[str]) -> None:
        records = StoredRecords(self.path / name for name in names if not self._is_of_run(name))
        if relocation.apply([self.path / name for name in names], records):
            self.state.needs_links = True

    def note_broken_paths(self, names: Iterable[str]) -> None:
        """Note the files that still refer to something that no longer exists."""
        state = self.state
        removed = [name.rpartition("/")[2] for name in state.removed_links]
        for name in names:
            with suppress(PermissionError):
                for place, machine in state.places.items():
                    folder_name = re.split(r"[/\\]", place)[-1]
                    if mentions(self.path / name, [folder_name]):
                        self.note("broken_path", [name], machine)
                if mentions(self.path / name, removed):
                    self.note("removed_link", [name])

    def keep(self, folder: Path) -> None:
        """Store everything that the job has written in a folder that mirrors the working folder."""
        for name, item in self.changes().items():
            if item is not None:
                self.copy_out(name, item, self.kept_path(name, folder), may_link=True)

    def kept_path(self, name: str, folder: Path) -> Path:
        """Prepare the place for a name in `kept`, or in one of its subfolders."""
        path = place_in(folder, self.plan.folder, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        (self.kept / tree.JOB_MARK).touch()
        return path

    def copy_out(self, name: str, item: Item, path: Path, may_link: bool = False) -> None:
        """Give a path the content of an entry of the workspace. Only kept copies `may_link`."""
        moved = {} if may_link else self.state.moved
        source = self.path / name
        if item.kind == "folder":
            path.mkdir(parents=True, exist_ok=True)
            if item.mode is not None:  # Its files have yet to arrive.
                tree.set_mode(path, item.mode | 0o700)
        elif item.kind == "link":
            tree.remove(path)
            target = tree.link_target(self.path, name)
            if target:
                target = moved_name(target, moved)
                tree.link_within(target, moved_name(name, moved), path, source.is_dir())
            else:
                tree.link(tree.read_link(source), path)
        elif may_link:
            link_or_copy(source, path)
            tree.set_mode(path, item.mode)
        else:
            with atomic_write(path) as partial:
                tree.copy(source, partial)

    def remove(self, keeps_links: bool = True) -> None:
        """Delete the workspace. Absolute paths in the job's files then lead to the project.

        The links that do this always stay if a file that was not rewritten may need them.
        """
        mark = self.path.with_suffix(".linked")
        if mark.exists() and not self.state.initial:
            return
        if self.state.needs_links or any(is_binary(self.path / name) for name in self.changes()):
            mark.touch()
        self._state_path.unlink(missing_ok=True)
        file_links.remove_all(self.path)
        tree.remove_workspace(self.path)
        if self.state.initial and (keeps_links or mark.exists()):
            for root in self.plan.roots:
                with suppress(OSError):
                    tree.link(path_of(root), self.path / root)


def moved_name(name: str, moved: Mapping[str, str]) -> str:
    """Return the name that an entry gets in the project, if its folder has got another one."""
    for old, new in moved.items():
        if is_within(name, [old]):
            return new + name[len(old) :]
    return name
