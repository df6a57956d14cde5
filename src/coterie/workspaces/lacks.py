"""Decides whether something that a job looked for on a machine would have been there at home."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator

from coterie.runs.folder.written_files import key_of
from coterie.workspaces import roles
from coterie.workspaces.home import HomeWorkspace
from coterie.workspaces.messages import Admission, Findings
from coterie.workspaces.outside import OF_SYSTEM
from coterie.workspaces.tree import is_within, name_of, parents_of, path_of

# Libraries look for programs, drivers and containers there.
OF_MACHINE = re.compile(r"/(\.|(run|snap|var/(run|lib|cache)|opt/(rocm|cuda|intel))\b)|.*/s?bin/")


class Lacks:
    """Knows which entries of the workspace one machine has not received."""

    def __init__(self, home: HomeWorkspace, admission: Admission) -> None:
        self._home = home
        same = {name for name in home.state.project if key_of(name) in admission.same}
        self.unusual_variables = {*admission.watched}.intersection(home.plan.unusual_variables)
        self.received = {*admission.entries, *same, home.plan.folder}
        self.received |= {each for name in self.received for each in parents_of(name)}
        self._unsent: dict[str, list[str]] = {}  # by their folders
        for name, item in home.state.project.items():
            if item.kind != "tool" and name not in self.received and not _is_of_tool(name):
                self._unsent.setdefault(name.rpartition("/")[0], []).append(name)

    def files(self, findings: Findings) -> set[str]:
        """Return the names of the project's files that the job has missed."""
        names = {name for name in (*findings.absent, *findings.started) if self._is_lacking(name)}
        for folder in (*findings.listed, *findings.started):
            names.update(self._unsent.get(folder, ()))
        project = self._home.state.project
        programs = (n for n in findings.started if n in project and not n.endswith(".py"))
        if not self._home.plan.inputs and any(roles.is_code(n, project[n]) for n in programs):
            names.update(*self._unsent.values())  # The reads of a shell script leave no record.
        return names

    def has_missed_git(self, findings: Findings) -> bool:
        git = f"{self._home.plan.roots[0]}/.git"
        if git not in self._home.state.project or git in self.received:
            return False
        return findings.has_git_failed or any(is_within(name, [git]) for name in findings.absent)

    def outside(self, findings: Findings) -> Iterator[str]:
        """Yield the paths outside the workspace at which the user's machine has something else."""
        plan = self._home.plan
        runs = [name_of(self._home.run), plan.snapshot]
        for path in (*findings.absent_outside, *findings.read_outside):
            here = os.path.expanduser(path) if path.startswith("~/") else path
            if not os.path.isabs(here) or here.startswith(("//", "\\")) or not os.path.exists(here):
                continue
            is_ours = is_within(name_of(here), [*plan.roots, name_of(plan.store)])
            is_of_machine = OF_SYSTEM.fullmatch(path) or OF_MACHINE.match(path)
            if is_within(name_of(here), runs) or _is_installed(here):
                continue
            if is_ours or not is_of_machine:
                yield path

    def _is_lacking(self, name: str) -> bool:
        home = self._home
        if name in self.received or _is_of_tool(name) or is_within(name, [name_of(home.run)]):
            return False
        if name in home.state.initial:
            return True
        # The workspace at home only links to large folders, other runs and the folders around it.
        above = next((each for each in parents_of(name) if each in home.state.initial), "")
        is_linked = above and home.state.initial[above].kind == "link"
        return bool(is_linked) and above not in self.received and path_of(name).exists()


def _is_of_tool(name: str) -> bool:
    return "/.git/" in name or bool(roles.OF_TOOL.search(name))


def _is_installed(path: str) -> bool:
    """Check for a path in a Python installation, of which each machine has its own."""
    folders = (path_of(each) for each in parents_of(name_of(path)))
    marks = ("pyvenv.cfg", "conda-meta", "bin/python3", "python.exe")
    has_marks = (os.path.exists(f / mark) for f in folders for mark in marks if len(f.parts) > 2)
    return "-packages" in path or any(has_marks)
