"""Uses hard links in place of symbolic links to files, which Windows allows only in Developer Mode.

A hard link looks like any other file. Each snapshot and workspace therefore has a record of its
own, so that they are never taken for frozen files or for a job's outputs.
"""

from __future__ import annotations

import json
import os
import shutil
import stat
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from coterie.cluster.workspaces import tree
from coterie.cluster.workspaces.tree import LINKS_FILE, Item, Tree, path_of
from coterie.errors import JobError


class HardLink(NamedTuple):
    """The file to which a hard link was made."""

    source: str
    inode: int


def add(folder: Path, source: Path, path: Path) -> None:
    """Create a hard link below a folder. Raise OSError if the source is on another drive."""
    record = [path.relative_to(folder).as_posix(), str(source), source.stat().st_ino]
    with (folder / LINKS_FILE).open("a", encoding="ascii") as file:
        print(json.dumps(record), file=file)
    os.link(source.resolve(), path)


def present(folder: Path) -> dict[str, HardLink]:
    """Return the hard links below a folder that no job has deleted or replaced."""
    return {name: link for name, link in _recorded(folder).items() if _is_at(folder / name, link)}


def scan(folder: Path) -> Tree:
    """List everything below a folder as `tree.scan` does, but list its hard links as links."""
    entries = tree.scan(folder)
    for name, link in present(folder).items():
        entries[name] = Item("link", inode=link.inode)
    return entries


def refresh(folder: Path) -> None:
    """Make each hard link lead to the file that now has the name of its source."""
    for name, link in _recorded(folder).items():
        path, source = folder / name, Path(link.source)
        if _is_at(path, link) and not _is_at(source.resolve(), link):
            tree.remove(path)
        if source.is_file() and not os.path.lexists(path):
            add(folder, source, path)


def remove_all(folder: Path) -> None:
    """Delete the hard links below a folder, and their record. Call this before deleting it."""
    for name, link in present(folder).items():
        mode = (folder / name).stat().st_mode
        with suppress(OSError):  # A program may have the file open.
            tree.remove(folder / name)
        # Deleting a read-only file on Windows makes it writable under all its names.
        source = Path(link.source).resolve()
        if _is_at(source, link) and source.stat().st_mode != mode:
            source.chmod(mode)
    if not present(folder):
        (folder / LINKS_FILE).unlink(missing_ok=True)


def is_setting(path: Path) -> bool:
    """Check for a hidden file of the account or of Windows, which no job finds through `..`."""
    with suppress(OSError):
        if getattr(path.stat(), "st_file_attributes", 0) & stat.FILE_ATTRIBUTE_HIDDEN:
            return True
    return path.name.startswith(".") and path.parent == Path(os.path.expanduser("~"))


def provide(workspace: Path, names: Collection[str]) -> None:
    """Give a workspace the project's files to which it cannot have symbolic links.

    A hard link cannot lead to another drive, so the files there are copied.

    Raises:
        JobError: If those copies would take more than a quarter of the free space.
    """
    copied = []
    for name in names:
        try:
            add(workspace, path_of(name), workspace / name)
        except FileNotFoundError:  # The user has just deleted it.
            continue
        except OSError:
            copied.append(name)
    sizes_bytes = {name: path_of(name).stat().st_size for name in copied}
    if copied and sum(sizes_bytes.values()) > shutil.disk_usage(workspace).free // 4:
        largest = path_of(max(copied, key=sizes_bytes.__getitem__))
        raise JobError(
            f"The job's workspace can neither link to {largest} nor hold a copy of it. Turn on "
            "Developer Mode in the settings of Windows, or set COTERIE_WORKSPACES to a folder on "
            "that file's drive. Then submit the job again."
        )
    for name in copied:
        tree.copy(path_of(name), workspace / name)


def _recorded(folder: Path) -> dict[str, HardLink]:
    links = {}
    with suppress(FileNotFoundError, NotADirectoryError):
        for line in (folder / LINKS_FILE).read_bytes().splitlines():
            with suppress(ValueError):  # A crash has cut this line short.
                name, source, inode = json.loads(line)
                links[name] = HardLink(source, inode)
    return links


def _is_at(path: Path, link: HardLink) -> bool:
    item = tree.item_at(path)
    return item is not None and item.kind == "file" and item.inode == link.inode
