"""Finds the paths outside its workspace that a job's arguments and files name.

What is found can only freeze more code, or keep a job on the user's machine.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from coterie.workspaces import roles
from coterie.workspaces.plan import Plan
from coterie.workspaces.tree import Tree, is_within, name_of, path_of, scan_project

MAX_FILES_BESIDE = 1000
PATH = re.compile(r"""(?<=["'\s=])(?:~|\$HOME|\.\.|[A-Za-z]:)?[/\\]+[\w.][\w./\\-]*""")
LEAVES_PROJECT = re.compile(
    r"""["' ]\.\.["'/\s]|\.home\(\)|\.parents\b|\.parent\.parent|\b(expanduser|pardir|HOME|git)\b"""
)
OF_SYSTEM = re.compile(r"/(s?bin|dev(?!/shm)|etc|lib\w*|proc|sys|usr)(/.*)?|/(var/)?tmp/?|~/\..*")


def named_paths(words: Iterable[str]) -> list[str]:
    """Return the names of the paths in arguments, as far as they could be read or written here."""
    parts = {part for word in words for part in (word, *re.split(r"[=,\[\]'\"]", word))}
    parts |= {found for word in words for found in PATH.findall(word)}
    return sorted({name_of(os.path.expanduser(p)) for p in parts if p and _existing_part(p)})


def text_of(files: Iterable[str]) -> str:
    """Return the text of code and configuration, without the lines that are only comments."""
    texts = []
    for name in files:
        with suppress(OSError), path_of(name).open(encoding="utf-8", errors="replace") as file:
            if not (roles.OF_TOOL.search(name) or ".egg-info/" in name):
                texts.append(re.sub(r"(?m)^[ \t]*#.*", "", file.read(1 << 20)))
    return "\n".join(texts)


def code_beside(plan: Plan, project: Tree, text: str) -> Tree:
    """Return the code in folders that the project links to, or names as in `../common`."""
    folders = {name_of(each) for each in PATH.findall(text) if each.startswith("..")}
    folders = {n for n in folders if not (is_within(n, plan.roots) or is_within(plan.folder, [n]))}
    folders |= {
        n for n, item in project.items() if item.kind == "link" and not plan.inner_target(n)
    }
    entries = (p for n in folders if any(path_of(n).glob("*.py")) for p in path_of(n).glob("[!.]*"))
    found = scan_project(map(name_of, entries), MAX_FILES_BESIDE)
    return {name: item for name, item in found.items() if roles.is_code(name, item)}


def named_runs(plan: Plan, project: Tree, run: str, text: str) -> list[str]:
    """Return the folders of other runs that a text mentions, unless `--input` names them."""
    runs = f"{run.rpartition('/')[0]}/"
    return [
        name
        for name, item in project.items()
        if item.kind == "tool" and name.startswith(runs) and name != run
        if re.search(rf"{re.escape(plan.relative(name))}(?![\w.-])", text.replace("\\", "/"))
        if not any(is_within(each, [name]) for each in plan.inputs)
    ]


def needed_paths(
    plan: Plan, words: Sequence[str], text: str, files: Iterable[str] = ()
) -> dict[str, object]:
    """Return a plan's `obstacle`, or the `needed_paths` of a job whose inputs are declared."""

    def place_of(word: str) -> str:
        found = (name for name in sorted(files) if word in text_of([name]))
        return next((f" in {plan.relative(name)}" for name in found), "")

    if names := [each for each in named_paths(words) if not is_within(each, plan.roots)]:
        remedy = "Use a path in the project, or name it with --input."
        return {"obstacle": f"It is given {path_of(names[0])}, outside the project. {remedy}"}
    found = (each.replace("$HOME", "~") for each in {*PATH.findall(text)})
    paths = sorted({part for each in found if (part := _existing_part(each))})
    paths = [each for each in paths if not (OF_SYSTEM.fullmatch(each) or each.endswith(".."))]
    above = [p for p in paths if p.startswith("..") and not is_within(name_of(p), plan.roots)]
    absolute = [each for each in paths if not each.startswith("..")]
    if unmet := above if plan.inputs else above + absolute:
        remedy = "Pass that path as an argument, and with --input."
        return {"obstacle": f"Its files name {unmet[0]}{place_of(unmet[0])}. {remedy}"}
    if not plan.inputs and (hint := LEAVES_PROJECT.search(" ".join([*words, text]))):
        remedy = "To let it move, declare what it reads with --input."
        cause = f"`{hint[0]}`{place_of(hint[0])}"
        return {"obstacle": f"Because of {cause}, it might read other folders. {remedy}"}
    return {"needed_paths": absolute}


def _existing_part(text: str) -> str:
    """Return the longest start of a path that exists, or "" if that says nothing about the job."""
    path = Path(text)
    if OF_SYSTEM.fullmatch(text) or text.startswith(("//", "\\")):
        return ""
    starts = (each for each in (path, *path.parents) if str(each) != each.anchor)
    return next((str(each) for each in starts if os.path.exists(os.path.expanduser(each))), "")
