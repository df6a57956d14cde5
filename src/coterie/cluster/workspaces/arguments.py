"""Finds the paths in a job's arguments."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from pathlib import Path

from coterie.cluster.workspaces.tree import name_of

PATH = re.compile(r"""(?<=["'\s=])(?:~|\$HOME|\.\.|[A-Za-z]:)?[/\\]+[\w.][\w./\\-]*""")
OF_SYSTEM = re.compile(r"/(s?bin|dev(?!/shm)|etc|lib\w*|proc|sys|usr)(/.*)?|/(var/)?tmp/?|~/\..*")


def named_paths(words: Iterable[str]) -> list[str]:
    """Return the names of the paths in arguments, as far as they could be read or written here."""
    parts = {part for word in words for part in (word, *re.split(r"[=,\[\]'\"]", word))}
    parts |= {found for word in words for found in PATH.findall(word)}
    return sorted({name_of(os.path.expanduser(p)) for p in parts if p and _existing_part(p)})


def pattern_of(path: str) -> str:
    r"""Return a regular expression for an absolute path. Windows accepts several spellings of one.

    >>> bool(re.fullmatch(pattern_of(r"C:\Work\project"), "c:/work/project"))
    True
    """
    if path.startswith("/"):
        return re.escape(path)
    parts = [re.escape(part) for part in path.split("\\")]
    return "(?i:" + r"[/\\]{1,2}".join(parts) + ")"  # Code and JSON double each backslash.


def why_only_on_windows(words: Iterable[str], variables: Mapping[str, str]) -> str:
    """Return why other systems might misread what a job from Windows is given, or ""."""
    found = [word for word in words if "\\" in word]
    found += [f"the variable {name}" for name, value in variables.items() if "\\" in value]
    if not found:
        return ""
    return f"Only Windows reads the backslash in {found[0]} as part of a path. Write paths with /."


def _existing_part(text: str) -> str:
    """Return the longest start of a path that exists, or "" if that says nothing about the job."""
    path = Path(text)
    if OF_SYSTEM.fullmatch(text) or text.startswith(("//", "\\")):
        return ""
    starts = (each for each in (path, *path.parents) if str(each) != each.anchor)
    return next((str(each) for each in starts if os.path.exists(os.path.expanduser(each))), "")
