"""Lists and copies the files of projects and workspaces.

A file's name is its absolute path on the user's machine, without the first slash. Every workspace
repeats that whole path, so that `../data` and packages beside the project keep their places. On
Windows, a name begins with its drive, as in `C/Users/me/project`.
"""

from __future__ import annotations

import os
import re
import shutil
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Literal, NamedTuple

from coterie.config.project_files import ENVIRONMENT_MARKS, PACKAGE_FOLDERS, TOOL_FOLDERS
from coterie.errors import JobError
from coterie.machine import windows
from coterie.machine.files.shared_reads import copy_shared
from coterie.migrations.workspaces import current_drive_name
from coterie.runs.folder.find_run import CLAIM_FILE, EVENTS_FILE
from coterie.runs.folder.written_files import JOINED_FOLDER

LINKS_FILE = ".coterie-links"  # records the hard links that stand for symbolic links
SKIPPED = ("__pycache__", JOINED_FOLDER, LINKS_FILE)
MAX_MERGED_BYTES = 64 << 20
JOB_MARK = ".coterie-job"  # in the folders with a job's code and files
SNAPSHOT_NAME = re.compile(r".+\.code(-\d+)?")
TOOL_MARKS = {*ENVIRONMENT_MARKS, JOB_MARK, "queue.sqlite"}


class Item(NamedTuple):
    """An entry of a folder. The contents of a `large` folder or a `tool`'s are not listed."""

    kind: Literal["file", "folder", "link", "large", "tool"]
    num_bytes: int = 0
    mtime_ns: int = 0
    inode: int = 0
    is_executable: bool = False
    mode: int | None = None  # the permissions, which links and all entries on Windows lack

    @property
    def stamp(self) -> str:
        """A text that changes with the content, and that a copy shares."""
        return f"{self.kind} {self.num_bytes} {self.mtime_ns}"


Tree = dict[str, Item]


class FileLinkError(JobError, OSError):
    """Windows has refused a symbolic link to a file, for which no junction can stand in."""


def name_of(path: str | Path) -> str:
    """Return the name of a path on the user's machine."""
    path = Path(os.path.abspath(path))
    return "/".join(filter(None, [name_of_drive(path.drive), *path.parts[1:]]))


def path_of(name: str) -> Path:
    """Return the path on the user's machine that has this name."""
    if os.name != "nt":
        return Path(f"/{name}")
    first, _, rest = name.partition("/")
    return Path(f"{drive_of(first)}/{rest}")


def name_of_drive(drive: str) -> str:
    r"""Return the folder that stands for a drive or a network share in a workspace.

    >>> name_of_drive("c:"), name_of_drive(r"\\server\share")
    ('C', '++server+share')
    """
    drive = windows.plain_path(drive)
    if drive.endswith(":"):
        return drive.removesuffix(":").upper()
    return drive.replace("\\", "+")  # The names of servers and shares cannot contain a plus sign.


def drive_of(first: str) -> str:
    """Return the drive for which the first part of a name stands."""
    first = current_drive_name(first)
    return f"{first}:" if len(first) == 1 else first.replace("+", "\\")


def is_within(name: str, folders: Iterable[str]) -> bool:
    """Return whether a name is one of these, or lies below one."""
    return any(name == each or name.startswith(f"{each}/") for each in folders)


def parents_of(name: str) -> Iterator[str]:
    """Yield the names of the folders above a name, from the innermost outwards."""
    while name := name.rpartition("/")[0]:
        yield name


def item_at(path: str | Path) -> Item | None:
    """Describe a path without following it. Sockets and devices count as those of a tool."""
    try:
        found = os.lstat(path)
    except OSError:
        return None
    is_folder = stat.S_ISDIR(found.st_mode)
    is_junction = getattr(found, "st_reparse_tag", 0) == 0xA0000003
    if stat.S_ISLNK(found.st_mode) or is_junction:
        return Item("link", 0, found.st_mtime_ns, found.st_ino)
    if not stat.S_ISREG(found.st_mode):
        return Item("folder", mode=mode_of(found)) if is_folder else Item("tool")
    is_executable = bool(found.st_mode & 0o100)
    return Item(
        "file", found.st_size, found.st_mtime_ns, found.st_ino, is_executable, mode_of(found)
    )


def is_link(path: Path) -> bool:
    """Check for a symbolic link or a junction. `Path.is_symlink` does not find junctions."""
    item = item_at(path)
    return item is not None and item.kind == "link"


def mode_of(found: os.stat_result) -> int | None:
    """Return the permissions of a file. Those of Windows mean nothing on other machines."""
    return None if os.name == "nt" else found.st_mode & 0o777


def set_mode(path: Path, mode: int | None) -> None:
    """Give a file or folder these permissions, as far as its file system allows."""
    if mode is not None and os.name != "nt" and not path.is_symlink():
        with suppress(OSError):
            path.chmod(stat.S_IMODE(path.stat().st_mode) & ~0o777 | mode)


def stamp_at(path: Path) -> str:
    """Return the stamp of a path, or "" if it does not exist."""
    return item.stamp if (item := item_at(path)) else ""


def scan(folder: str | Path, prefix: str = "") -> Tree:
    """List everything below a folder, with each folder before its contents."""
    tree: Tree = {}
    with suppress(FileNotFoundError, NotADirectoryError):  # A running job has just deleted it.
        for entry in os.listdir(folder):
            if entry not in SKIPPED and (item := item_at(path := os.path.join(folder, entry))):
                tree[prefix + entry] = item
                if item.kind == "folder":
                    tree |= scan(path, f"{prefix}{entry}/")
    return tree


def scan_project(roots: Iterable[str], max_files: int, own_run: str = "") -> Tree:
    """List a project, without the contents of tools' folders, other runs and large datasets."""
    tree: Tree = {}
    home = Path(os.path.abspath(os.path.expanduser("~")))

    def add(path: str, name: str, is_root: bool) -> int:
        if (item := item_at(path)) is None:
            return 0
        tree[name] = item
        if item.kind != "folder":
            return 1
        entries = {*os.listdir(path)} if os.access(path, os.R_OK | os.X_OK) else {JOB_MARK}
        is_setting = os.path.basename(path).startswith(".") and Path(path).parent == home
        if not (is_root or name == own_run) and (is_setting or _is_of_tool(name, entries)):
            tree[name] = Item("tool")
            return 1
        size, num_files = len(tree), 0
        is_needed = is_root
        for entry in sorted(entries.difference(SKIPPED)):
            num_files += add(os.path.join(path, entry), f"{name}/{entry}", False)
            if num_files > max_files and not (is_needed := is_needed or _has_code(path, entries)):
                while len(tree) > size:
                    tree.popitem()
                tree[name] = Item("large")
                break
        return 1 if is_needed else num_files

    for root in roots:
        add(str(path_of(root)), root, True)
    return tree


def _is_of_tool(name: str, entries: set[str]) -> bool:
    last = name.rpartition("/")[2]
    is_run = CLAIM_FILE in entries
    if EVENTS_FILE in entries:
        with suppress(OSError), (path_of(name) / EVENTS_FILE).open("rb") as log:
            is_run |= log.read(20).startswith(b'{"seq": 0, "time_s"')
    is_named = TOOL_FOLDERS.fullmatch(last) or SNAPSHOT_NAME.fullmatch(last)
    return bool(is_run or is_named or last in PACKAGE_FOLDERS or entries & TOOL_MARKS)


def _has_code(path: str, entries: Iterable[str]) -> bool:
    """Check whether a folder holds a module or, as `src` does, a package."""
    return any(e.endswith(".py") or os.path.isfile(f"{path}/{e}/__init__.py") for e in entries)


def changes(before: Tree, now: Tree) -> dict[str, Item | None]:
    """Return the deleted entries as None, and then the new and changed ones, in a usable order."""
    deleted = dict.fromkeys(sorted(before.keys() - now.keys(), reverse=True))
    changed = {n: i for n, i in now.items() if i.kind != "tool" and before.get(n) != i}
    return deleted | changed


def is_extended(path: Path, other: Path, before: Item) -> bool:
    """Return whether a file has grown, and begins as another copy of its earlier version does."""
    with suppress(OSError):
        if 0 < before.num_bytes < path.stat().st_size < MAX_MERGED_BYTES:
            with path.open("rb") as ours, other.open("rb") as theirs:
                return ours.read(before.num_bytes) == theirs.read(before.num_bytes)
    return False


def copy(source: Path, target: Path) -> None:
    """Copy a file with its time and permissions."""
    try:
        copy_shared(source, target)
    except FileNotFoundError:
        target.parent.mkdir(parents=True, exist_ok=True)
        copy_shared(source, target)


def link(source: str | Path, target: Path, is_folder: bool = False) -> None:
    """Make `target` lead to `source`, which may be relative to its folder.

    Windows allows symbolic links only in Developer Mode. Without it, a folder gets a junction, and
    a file raises `FileLinkError`. Pass `is_folder` for a folder that may not exist yet.
    """
    target.parent.mkdir(parents=True, exist_ok=True)
    absolute = target.parent / source
    is_folder = is_folder or absolute.is_dir()
    try:
        target.symlink_to(source, is_folder)
    except OSError:
        if os.name != "nt" or os.path.lexists(target):
            raise
        if not is_folder:
            raise FileLinkError(
                f"The job needs a link to {absolute.name}, which Windows allows only in Developer "
                "Mode. Turn that on in the settings of Windows."
            ) from None
        windows.make_junction(Path(os.path.normpath(absolute)), target)


def read_link(path: Path) -> str:
    """Return the path that a symbolic link or a junction holds."""
    target = os.readlink(path)
    return windows.plain_path(target) if os.name == "nt" else target


def link_target(workspace: Path, name: str) -> str:
    """Return the name to which a link leads, or "" if that is outside the workspace."""
    path = workspace / name
    target = Path(os.path.normpath(path.parent / read_link(path)))
    return target.relative_to(workspace).as_posix() if target.is_relative_to(workspace) else ""


def link_within(target: str, name: str, path: Path, is_folder: bool) -> None:
    """Create the link `name` at `path`, so that it leads to the name `target` in the same tree."""
    link(os.path.relpath(target, os.path.dirname(name)), path, is_folder)


def remove(path: Path) -> None:
    """Delete a file, a link or an empty folder."""
    item = item_at(path)
    if item is None:
        return
    if item.kind == "folder":
        with suppress(OSError):
            path.rmdir()
        return
    if os.name == "nt" and item.kind == "file" and not os.access(path, os.W_OK):
        path.chmod(stat.S_IWRITE)  # Windows does not delete read-only files.
    path.unlink()


def remove_workspace(path: Path) -> None:
    """Delete a workspace, including what its job has made read-only."""
    shutil.rmtree(path, ignore_errors=True)
    if os.name == "nt":  # There, `os.walk` would follow junctions into the project.
        for name in scan(path):
            with suppress(OSError):
                remove(path / name)
    else:
        for folder, _, _ in os.walk(path):
            set_mode(Path(folder), 0o700)
    shutil.rmtree(path, ignore_errors=True)
