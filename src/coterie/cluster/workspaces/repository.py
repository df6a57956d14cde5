"""What a workspace takes from the Git repository of its project."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterable
from pathlib import Path

from coterie.cluster.workspaces.tree import is_within, name_of, path_of, scan


def find_repository() -> str:
    """Return the name of the repository around the working folder, or ""."""
    folders = (Path.cwd(), *Path.cwd().parents)
    return next((name_of(each) for each in folders if (each / ".git").exists()), "")


def state_files(project: str) -> list[str]:
    """Return the files to freeze, so that a job sees its own commit and cannot move a branch."""
    git = f"{project}/.git"
    names = [f"{git}/{each}" for each in ("HEAD", "index", "packed-refs")]
    names += scan(path_of(git) / "refs", f"{git}/refs/")
    return [name for name in names if path_of(name).is_file()]


def ignored_files(project: str, names: Iterable[str]) -> set[str]:
    """Return those of the files that Git ignores."""
    if not (path_of(project) / ".git").exists():
        return set()
    command = [
        "git",
        "ls-files",
        "-z",
        "--others",
        "--ignored",
        "--exclude-standard",
        "--directory",
    ]
    try:
        output = subprocess.check_output(command, cwd=path_of(project), stderr=subprocess.DEVNULL)
    except OSError, subprocess.CalledProcessError:
        return set()
    ignored = [f"{project}/{each.rstrip('/')}" for each in os.fsdecode(output).split("\0")[:-1]]
    return {name for name in names if is_within(name, ignored)}
