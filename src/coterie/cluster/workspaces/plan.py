"""What a submission has recorded about a job's workspace, and which of its files may be sent."""

from __future__ import annotations

import json
import os
import posixpath
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path
from typing import Literal, NamedTuple

from pydantic import BaseModel

from coterie.cluster.transport.fetch.shared_folder import name_files
from coterie.cluster.workspaces import roles
from coterie.cluster.workspaces.packages import Packages
from coterie.cluster.workspaces.tree import Item, Tree, is_within, name_of, parents_of, path_of
from coterie.errors import JobError
from coterie.machine.files.atomic_file import atomic_write
from coterie.migrations.workspaces import name_in_job

FOLDER_VARIABLE = "COTERIE_WORKSPACES"
OUTSIDE = ".outside"  # holds files by their whole names, in a folder that mirrors the project
# A `built-in` job has an environment, but no files of its own. A `task` is a job file with code.
Kind = Literal["built-in", "task", "script", "command"]


class Division(NamedTuple):
    """The entries that other machines may get, those that they may not, and which they need."""

    sent: Tree
    withheld: Tree
    needed: list[str]


class Plan(BaseModel, frozen=True):
    """Describes a job's workspace. Paths are absolute, with forward slashes but no leading one."""

    id: str = ""
    kind: Kind
    python: str  # the submitter's interpreter
    private_folder: str  # the path of the folder that holds the submitter's variables
    store: str  # the path of the folder that holds the workspace on this machine
    packages: Packages = Packages()
    folder: str  # the working folder
    root: str = ""  # the folder of the job's code
    roots: list[str] = []  # what the workspace copies; the first contains the working folder
    max_files: int = 0  # in a folder of data that is copied
    max_bytes: int = 0  # of all data that is copied
    snapshot: str = ""  # the folder with the frozen files
    top: str = ""  # the folder that it mirrors
    frozen_ns: int = 0
    code: list[str] = []  # the files and folders whose code may be sent
    ignored: set[str] = set()  # the code among them that Git ignores, which may be private
    inputs: list[str] = []
    passed: list[str] = []  # the variables that may be sent
    needed_variables: list[str] = []  # that another machine must have with the same values
    watched_variables: list[str] = []  # that another machine may lack, unless the job reads them
    unusual_variables: list[str] = []  # that were set for this submission, and are needed too
    is_python: bool = False  # whether the job starts as a Python process that can be observed
    outputs: set[str] = set()  # of earlier jobs when it was submitted, if it is a Python process
    warning: str = ""
    obstacle: str = ""  # why no other machine can run it
    posix_obstacle: str = ""  # why only machines with Windows can run it

    @property
    def is_script(self) -> bool:
        """Whether the job opens its data itself, so that it might read any file."""
        return self.kind in ("script", "command")

    def shown(self, names: Iterable[str]) -> str:
        """List files for the user. Several in one folder appear as that folder."""
        groups: dict[str, list[str]] = {}
        for name in names:
            is_inside = name.startswith(f"{self.folder}/")
            path = name[len(self.folder) + 1 :] if is_inside else self.relative(name)
            groups.setdefault(path.partition("/")[0] if is_inside else path, []).append(path)
        return name_files(each[0] if len(each) == 1 else f"{n}/" for n, each in groups.items())

    @property
    def how_to_send(self) -> str:
        """The remedy for files that the job might read, and that other machines do not get."""
        if not self.inputs:
            return "To send files, name them with --input."
        return (
            "The --input of a folder leaves out private files, hidden folders and links that leave "
            "it. Name each with its own --input, or name only what the job reads."
        )

    def name_of(self, path: str | Path) -> str:
        """Return the name that a path has in this job."""
        return name_in_job(name_of(path), self.folder)

    def relative(self, name: str) -> str:
        """Return a file's path relative to the job's working folder."""
        return posixpath.relpath(f"/{name}", f"/{self.folder}")

    def name_at(self, relative: str) -> str:
        """Return the name of the file that has a path relative to the job's working folder."""
        return posixpath.normpath(f"{self.folder}/{relative}")

    def divide(self, tree: Tree, outputs: Collection[str] = ()) -> Division:
        """Decide which entries of the project may leave this machine.

        A Python process needs the `outputs` of earlier jobs only once it is seen to look for them.
        """
        division = Division({}, {}, [])
        for name, item in tree.items():
            is_of_tool = item.kind == "tool" or (item.num_bytes and roles.OF_TOOL.search(name))
            if self._may_send(name, item):
                division.sent[name] = item
            elif item.kind != "folder" and not (is_of_tool or "/.git/" in name):
                division.withheld[name] = item
                is_excused = self.is_python and (name in outputs or name in self.outputs)
                is_declared = not self.inputs or is_within(name, self.inputs)
                if self.is_script and is_declared and not is_excused:
                    division.needed.append(name)
        if self.is_script:  # A script may expect the folders for its outputs to exist.
            private = {each for name in division.withheld for each in parents_of(name)}
            for name, item in tree.items():
                is_at_top = name.rpartition("/")[0] == self.folder
                is_visible = "/." not in name.removeprefix(self.folder)
                if item.kind == "folder" and is_visible and (is_at_top or name not in private):
                    division.sent[name] = item
        return division

    def _may_send(self, name: str, item: Item) -> bool:
        # A linked or large folder is sent whole, and one on the import path may also hold data.
        is_single = item.kind in ("file", "folder") or roles.CODE.search(name)
        if name in self.inputs or (name in self.code and is_single):
            return True
        if "/.git/" in name:
            return f"{name.partition('/.git/')[0]}/.git" in self.inputs
        if item.kind == "tool" or roles.PRIVATE.search(name):
            return False
        if item.kind == "file" and not item.num_bytes and name.rpartition("/")[2][0] == ".":
            return self.is_script  # Such a file marks a project's root, or keeps a folder.
        if (
            roles.is_code(name, item)
            and name not in self.ignored
            and any(is_within(name, [each]) and "/." not in name[len(each) :] for each in self.code)
        ):
            return True
        inputs = [each for each in self.inputs if is_within(name, [each])]
        is_hidden = any(
            name.startswith(f"{each}/.") and (item.kind != "file" or "/" in name[len(each) + 1 :])
            for each in (self.folder, *self.roots)
        )
        if is_hidden or (item.kind == "link" and not self.inner_target(name)):
            return any(not is_within(self.folder, [each]) for each in inputs)
        return bool(inputs)

    def inner_target(self, name: str) -> str:
        """Return the name to which a link of the project leads, or "" if it leads outside."""
        target = self.name_of(os.path.realpath(path_of(name)))
        return target if is_within(target, self.roots) else ""

    def variables(self) -> dict[str, str]:
        """Return the submitter's variables, which are kept apart because some are secret."""
        try:
            return dict(json.loads(self.variables_path.read_bytes()))
        except (OSError, ValueError) as error:
            raise JobError(f"Cannot read the job's variables ({error}). Submit it again.") from None

    def store_variables(self, variables: Mapping[str, str]) -> None:
        self.variables_path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with atomic_write(self.variables_path, is_durable=True, is_secret=True) as partial:
            partial.write_text(json.dumps(variables), "ascii")

    @property
    def variables_path(self) -> Path:
        return Path(self.private_folder, f"{self.id}.json")


def workspaces_folder(parent: Path) -> Path:
    """Return the folder for this machine's workspaces, which by default lies in `parent`."""
    chosen = os.environ.get(FOLDER_VARIABLE)
    return (Path(chosen, parent.name) if chosen else parent / "workspaces").resolve()


def place_in(mirror: Path, top: str, name: str) -> Path:
    """Return where a folder that mirrors `top` keeps a name."""
    return mirror / (name[len(top) + 1 :] if is_within(name, [top]) else f"{OUTSIDE}/{name}")
