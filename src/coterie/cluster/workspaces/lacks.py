"""Decides whether something that a job looked for on a machine would have been there at home."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator

from coterie.cluster.workspaces import roles
from coterie.cluster.workspaces.arguments import OF_SYSTEM
from coterie.cluster.workspaces.file_links import is_setting
from coterie.cluster.workspaces.home import HomeWorkspace
from coterie.cluster.workspaces.interpreter import distributions, probe
from coterie.cluster.workspaces.messages import Admission, Findings
from coterie.cluster.workspaces.observer import (
    OF_ACCOUNT,
    OF_LIBRARY,
    folder_identity,
    small_file_digest,
)
from coterie.cluster.workspaces.tree import is_within, name_of, parents_of, path_of
from coterie.runs.folder.find_run import EVENTS_FILE
from coterie.runs.folder.written_files import key_of, stamp_of

NUM_EXAMPLES = 3
# Libraries look for programs, drivers and containers there.
OF_MACHINE = re.compile(
    r"/(\.|(run|snap|nix|var/(run|lib|cache|db)|opt/(rocm|cuda|intel|homebrew))\b)|.*/s?bin(/|$)"
    r"|(~|\w:)?/(System|Library|Applications|AppData(?!/Local/Temp)|Windows|Program Files)\b"
    r"|.*/lib[^/]*\.so[.\d]*$"
)


class Lacks:
    """Knows which entries of the workspace one machine has not received."""

    def __init__(self, home: HomeWorkspace, admission: Admission) -> None:
        self._home = home
        same = {name for name in home.state.project if key_of(name) in admission.same}
        self.received = {*admission.entries, *same, home.plan.folder}
        self.received |= {each for name in self.received for each in parents_of(name)}
        self._unsent: dict[str, list[str]] = {}  # by their folders
        project = home.state.project
        names = [n for n, i in project.items() if i.kind != "tool" or _is_trained_run(n)]
        names += [n for n in home.state.initial if not is_within(n, home.plan.roots)]
        for name in names:
            if name not in self.received and not _is_of_tool(name):
                self._unsent.setdefault(name.rpartition("/")[0], []).append(name)
        self.absent_paths: set[str] = set()  # outside the workspace, including the system's
        self.missing_modules: set[str] = set()

    def files(self, findings: Findings) -> set[str]:
        """Return the names of the files in and around the project that the job has missed."""
        names = {*filter(self._is_lacking, findings.absent)}
        return names.union(*(self._unsent.get(folder, ()) for folder in findings.listed))

    def has_missed_software(self) -> bool:
        """Return whether the user's machine has a program, library or module that was missing."""
        if any(map(_path_at_home, self.absent_paths)):
            return True
        if not self.missing_modules:
            return False
        installed = distributions(probe(self._home.plan.python).path).values()
        return any(each.modules & self.missing_modules for each in installed)

    def has_missed_git(self, findings: Findings) -> bool:
        git = f"{self._home.plan.roots[0]}/.git"
        if git not in self._home.state.project or git in self.received:
            return False
        return findings.has_git_failed or any(is_within(name, [git]) for name in findings.absent)

    def outside(self, findings: Findings) -> Iterator[str]:
        """Yield the paths outside the workspace at which the user's machine has something else."""
        plan = self._home.plan
        runs = [plan.name_of(self._home.run), plan.snapshot]
        for path in (*findings.absent_outside, *findings.read_outside):
            here = _path_at_home(path)
            if not here or _is_same(findings, path, here):
                continue
            is_ours = is_within(plan.name_of(here), [*plan.roots, plan.name_of(plan.store)])
            if is_within(plan.name_of(here), runs) or is_installed(here):
                continue
            if is_ours or not _is_of_machine(path):
                yield path

    def left_outside(self, findings: Findings) -> Iterator[str]:
        """Yield what the job has written outside its workspace, unless the machines share that."""
        for path in findings.left_outside:
            here = _path_at_home(path)
            if not (here and _is_same(findings, path, here)):
                yield path

    def uncompared(self, findings: Findings) -> Iterator[str]:
        """Yield the folders whose copy on the machine may differ in files that were not checked."""
        for path, identity in findings.sampled_folders.items():
            here = _path_at_home(path)
            is_users = here and not (_is_of_machine(path) or is_installed(here))
            if is_users and identity != folder_identity(here):
                yield path

    def _is_lacking(self, name: str) -> bool:
        home = self._home
        run = home.plan.name_of(home.run)
        if name in self.received or _is_of_tool(name) or is_within(name, [run]):
            return False
        if name in home.state.initial:
            return True
        # The workspace at home only links to large folders, other runs and the folders around it.
        above = next((each for each in parents_of(name) if each in home.state.initial), "")
        is_linked = above and home.state.initial[above].kind == "link"
        return bool(is_linked) and above not in self.received and path_of(name).exists()


def unlinked_files(home: HomeWorkspace, findings: Findings) -> set[str]:
    """Return the files above the project that a job has missed in its workspace at home."""
    above = {each for root in home.plan.roots for each in parents_of(root)}
    names = {name for name in findings.absent if name.rpartition("/")[0] in above}
    for folder in above.intersection(findings.listed):
        names |= {f"{folder}/{path.name}" for path in path_of(folder).glob("*")}
    return {n for n in names - home.state.initial.keys() if path_of(n).is_file()}


def nearest_unlinked_files(home: HomeWorkspace) -> list[str]:
    """Return examples of the user's files above the project that the workspace at home lacks."""
    above = [each for root in home.plan.roots for each in parents_of(root)]
    names = unlinked_files(home, Findings.model_construct(listed=above))
    own = [name for name in names if not is_setting(path_of(name))]
    return sorted(own, key=lambda name: (-name.count("/"), name))[:NUM_EXAMPLES]


def _is_same(findings: Findings, path: str, here: str) -> bool:
    """Compare another machine's file with the user's, by content too if it has a digest."""
    if findings.stamps.get(path) != stamp_of(os.path.realpath(here)):
        return False
    return path not in findings.digests or findings.digests[path] == small_file_digest(here)


def _is_of_machine(path: str) -> bool:
    """Check for a path at which machines are expected to differ."""
    is_own = OF_ACCOUNT.match if path.startswith("~/.") else OF_SYSTEM.fullmatch
    return bool(is_own(path) or OF_MACHINE.match(path))


def users_path(path: str) -> str:
    """Return the local form of a reported path if the user's own files are there, or else ""."""
    here = _path_at_home(path)
    is_of_library = "/." in path or OF_LIBRARY.search(path)
    if not here or _is_of_machine(path) or is_of_library or is_installed(here):
        return ""
    return here


def _path_at_home(path: str) -> str:
    """Return the local form of a path that another machine reports, or "" if nothing is there."""
    here = os.path.expanduser(path) if path.startswith("~/") else path
    is_local = os.path.isabs(here) and not here.startswith(("//", "\\"))
    return here if is_local and os.path.exists(here) else ""


def _is_trained_run(name: str) -> bool:
    """Check for a run with weights. The run of a command holds only the pool's records."""
    folder = path_of(name)
    return bool(stamp_of(folder / EVENTS_FILE)) and any(folder.glob("*.safetensors"))


def _is_of_tool(name: str) -> bool:
    return "/.git/" in name or bool(roles.OF_TOOL.search(name))


def is_installed(path: str) -> bool:
    """Check for a path in a Python installation, of which each machine has its own."""
    folders = (path_of(each) for each in parents_of(name_of(path)))
    marks = ("pyvenv.cfg", "conda-meta", "bin/python3", "python.exe")
    has_marks = (os.path.exists(f / mark) for f in folders for mark in marks if len(f.parts) > 2)
    return "-packages" in path or any(has_marks)
