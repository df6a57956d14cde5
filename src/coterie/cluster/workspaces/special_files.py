"""Finds hard links, which a copy of a job's files does not preserve."""

from __future__ import annotations

import filecmp
import os
from contextlib import suppress
from pathlib import Path

from coterie.cluster.workspaces.tree import Item, Tree
from coterie.machine.files.atomic_file import atomic_write


def hard_links(entries: Tree) -> list[list[str]]:
    """Return the groups of names that share one file."""
    groups: dict[Item, list[str]] = {}
    for name, item in entries.items():
        if item.kind == "file" and item.inode:
            groups.setdefault(item, []).append(name)
    return [names for names in groups.values() if len(names) > 1]


def link_copies(source: Path, copy: Path) -> bool:
    """Replace a file's identical copy with a hard link, and return whether that has worked."""
    with suppress(OSError):
        if source.is_symlink() or copy.is_symlink() or not filecmp.cmp(source, copy, shallow=False):
            return False
        if not source.samefile(copy):
            with atomic_write(copy) as partial:
                os.link(source, partial)
        return True
    return False
