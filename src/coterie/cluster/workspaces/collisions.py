"""Decides how one of a job's changes fits the project, which others may have changed meanwhile."""

from __future__ import annotations

import filecmp
from pathlib import Path
from typing import Literal, NamedTuple

from coterie.cluster.workspaces import tree
from coterie.cluster.workspaces.home import HomeWorkspace, Ledger
from coterie.cluster.workspaces.tree import Item, is_within, path_of


class Step(NamedTuple):
    """What delivering a change does, and how that differs from a direct run, if it does."""

    action: Literal["skip", "append", "place"]
    difference: str = ""
    start_bytes: int = 0  # from which the job's version is appended


def choose_step(home: HomeWorkspace, name: str, item: Item | None, ledger: Ledger) -> Step:
    """Return the step for the job's version of an entry, which is None if it has deleted that."""
    state = home.state
    if home.is_protected(name):
        return Step("skip", "protected")
    if name in state.merged:  # Its delivery is being repeated.
        return Step("skip")
    if name in state.unseen:  # The job may have meant to extend it.
        step = _appending(home, name, 0) if item and name in state.appended else None
        return step or Step("skip", "unseen")
    now = tree.item_at(path_of(name))
    before = state.project.get(name)
    is_unchanged = bool(now and before and now.stamp == before.stamp)
    if now and now.kind == "folder":
        if item and item.kind == "folder":
            return Step("skip")
        if is_unchanged and tree.scan(path_of(name), f"{name}/").keys() <= state.project.keys():
            return Step("place")
        return Step("skip", "edited" if item else "")
    if now is None or is_unchanged or home.has_delivered(name, ledger):
        return Step("place")
    return _step_for_conflict(home, name, item, ledger) if item else Step("skip")


def _step_for_conflict(home: HomeWorkspace, name: str, item: Item, ledger: Ledger) -> Step:
    """Return the step for an entry that has changed in the project since the job has started.

    The user's own edits always stay, and lines that two jobs have appended are merged. Otherwise,
    the job that ends last wins, unless a direct run might have read the other job's version.
    """
    state = home.state
    is_from_other_job = name in ledger
    if is_from_other_job:
        before = state.project.get(name)
        start_bytes = before.num_bytes if before else state.shown_bytes.get(name, 0)
        is_log = bool(before and start_bytes) or name in state.appended
        if is_log and (step := _appending(home, name, start_bytes)):
            return step
    if has_same_content(home.path / name, path_of(name)):
        return Step("skip")
    if not is_from_other_job:
        return Step("skip", "edited")
    # After the other job, a direct run would have read its version. A link has no such content.
    is_input = not home.plan.inputs or is_within(name, home.plan.inputs)
    may_have_read = item.kind == "file" and (is_input or name in state.updated)
    return Step("place", "contested" if may_have_read else "shared")


def _appending(home: HomeWorkspace, name: str, start_bytes: int) -> Step | None:
    """Return the step that adds a job's lines to the project's file, if that is possible."""
    paths = (home.path / name, path_of(name))
    for path in paths:
        if not path.is_file() or path.is_symlink():
            return None
        if not start_bytes <= path.stat().st_size < tree.MAX_MERGED_BYTES:
            return None
    ours, theirs = (path.read_bytes() for path in paths)
    start = ours[:start_bytes]
    has_whole_lines = start[-1:] in (b"", b"\n") and theirs[-1:] in (b"", b"\n")
    if not (theirs.startswith(start) and has_whole_lines):
        return None
    is_unseen = name in home.state.unseen
    had_content = name in home.state.project and not is_unseen
    if had_content and start_bytes in (len(ours), len(theirs)):  # One job has added nothing.
        return None
    first_line, _, rest = ours.partition(b"\n")
    if not start_bytes and rest and theirs.startswith(first_line + b"\n"):  # It may be a header.
        return Step("append", "unseen" if is_unseen else "contested")
    return Step("append", start_bytes=start_bytes)


def has_same_content(source: Path, target: Path) -> bool:
    if tree.is_link(source) or tree.is_link(target):
        are_links = tree.is_link(source) and tree.is_link(target)
        return are_links and source.readlink() == target.readlink()
    return source.is_file() and target.is_file() and filecmp.cmp(source, target, shallow=False)
