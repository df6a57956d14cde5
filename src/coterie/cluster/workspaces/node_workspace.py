"""Gives a Ray node or a joined machine the run's files and variables, and notes what it misses."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import NamedTuple

from filelock import FileLock

from coterie.cluster.transport.control.keys import JoinKey
from coterie.cluster.transport.fetch.client import FetchClient
from coterie.cluster.workspaces import messages, tree
from coterie.cluster.workspaces.inside import LOCATION_FILE, Location
from coterie.cluster.workspaces.messages import Admission, Application, Terms, content_digest
from coterie.cluster.workspaces.observer import Observer
from coterie.cluster.workspaces.remote import RemoteWorkspace, Request, own_copies
from coterie.cluster.workspaces.session import Machine, job_variables
from coterie.cluster.workspaces.startup import sitecustomize
from coterie.cluster.workspaces.tree import parents_of, path_of
from coterie.errors import JobError
from coterie.runs.folder.written_files import NODE_COPY_VARIABLE, key_of

LOCATION_VARIABLE = "COTERIE_NODE_LOCATION"
RECEIVED_FILE = ".received.json"  # appears in a workspace once it is complete
ABSENCE_S = 60.0  # of the machine that offers the project


@dataclass(frozen=True)
class ProjectAccess:
    """Where a node gets the project, and how it recognises that it has the very same folder."""

    endpoint: str
    key: str = field(repr=False)
    roots: Sequence[str]
    inodes: Mapping[str, int]  # by path


class Start(NamedTuple):
    """An agent's working folder, the folder of its code, and its additional variables."""

    folder: Path
    root: str
    variables: dict[str, str]


class Lacked(NamedTuple):
    """What the job has asked for on a node, and would have found on the user's machine."""

    variables: list[str]
    files: list[str]
    absolute_paths: Sequence[str] = ()


class NodeWorkspace:
    """The agents of one node share the files in `path`, and each keeps its state in `folder`.

    A Ray node may have the project at the same path. A `machine` that has joined by itself may
    have it in the folder in which it has joined.
    """

    def __init__(
        self, access: ProjectAccess, path: Path, folder: Path, machine: Machine | None = None
    ) -> None:
        self._machine = machine
        self._access = access
        self._path = path
        self._folder = folder
        self._observer = Observer(folder, path, is_at_home=False)

    def enter(self, agent: str) -> Start:
        """Fetch what this node lacks, and return how the agent starts."""
        client = FetchClient(self._access.endpoint, JoinKey.parse(self._access.key), agent)
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with closing(client), FileLock(self._path.with_name("fill.lock")):
            request = partial(client.request, wait_s=ABSENCE_S)
            terms = Terms.decode(request(messages.TERMS, b"").result())
            admission, is_copy = self._receive(terms, request)
        is_script = terms.kind == "script"
        base = self._path if is_copy else Path("/")
        missing = {*admission.missing} if is_copy else set()
        watch = self._observer.variables(
            is_script and is_copy, admission.required, admission.required
        )
        watch[sitecustomize.LATE_VARIABLE] = "=".join({*admission.watched} - {*admission.required})
        may_lack = missing or (is_script and is_copy) or admission.watched
        location = Location(
            path=base,
            roots=admission.roots,
            missing=missing,
            is_script=is_script,
            watch_variables=watch if may_lack else {},
        )
        (self._folder / LOCATION_FILE).write_text(location.model_dump_json(), "utf-8")
        variables = job_variables(admission, location, os.environ.get("PYTHONPATH", ""))
        folder = base / terms.folder if os.path.isdir(base / terms.folder) else self._folder
        variables |= {LOCATION_VARIABLE: str(self._folder / LOCATION_FILE), "PWD": str(folder)}
        if is_copy:
            variables[NODE_COPY_VARIABLE] = str(self._path.resolve())
        return Start(folder, str(base / terms.root), variables)

    def _receive(self, terms: Terms, request: Request) -> tuple[Admission, bool]:
        """Return the admission, and whether the agent works in a copy of the project."""
        inodes = self._access.inodes
        is_shared = bool(inodes) and all(inode_of(path) == inodes[path] for path in inodes)
        accepts_code = self._machine is None or self._machine.accepts_code
        own = {} if is_shared else self._own_files(terms)
        application = Application(
            visit="",
            accepts_code=accepts_code,
            place="" if is_shared else str(self._path),
            files={key_of(name): content_digest(path) for name, path in own.items()},
            variables={n: key_of(os.environ[n]) for n in terms.variables if n in os.environ},
        )
        admission = Admission.decode(request(messages.ENTER, application.encode()).result())
        if admission.refusal:
            raise JobError(admission.refusal)
        if not accepts_code:  # It has the same inputs, and must not use anything else from the run.
            return Admission(), False
        # A task writes no files, so it can use this node's own copy, and the data beside that.
        if is_shared or (terms.kind != "script" and terms.offered <= admission.same):
            return admission, False
        if not (self._path / RECEIVED_FILE).exists():
            tree.remove_workspace(self._path)
            RemoteWorkspace(self._path, terms.folder, request).fill(admission, own, True)
            stamps = {name: item.stamp for name, item in tree.scan(self._path).items()}
            (self._path / RECEIVED_FILE).write_text(json.dumps(stamps), "ascii")
        return admission, True

    def _own_files(self, terms: Terms) -> dict[str, Path]:
        """Find the project's files that this node has already."""
        if self._machine is not None:
            return self._machine.own_files(terms)
        keys = terms.offered | terms.withheld if terms.kind == "script" else terms.offered
        own = {}
        for name in self._access.roots:
            if key_of(name) in keys and os.access(path_of(name), os.R_OK):
                own[name] = path_of(name)
            with suppress(PermissionError):
                own.update(own_copies(path_of(name), name, terms, keys))
        return own

    def lacked(self) -> Lacked:
        """Return what the job has missed since the last call."""
        findings = self._observer.news()
        with suppress(OSError):
            os.utime(self._path)  # Otherwise, it would look abandoned after some days.
        names = [*findings.absent, *findings.listed]
        missing = _read_location(self._folder / LOCATION_FILE).missing if names else set()

        def is_missing(name: str) -> bool:
            forms = (name, *(f"{each}/" for each in parents_of(name)))
            return not missing.isdisjoint(map(key_of, forms))

        around = [name for name in findings.absent if not tree.is_within(name, self._access.roots)]
        files = [*dict.fromkeys([*filter(is_missing, names), *around])]
        return Lacked(findings.variables, files, findings.absent_outside)

    def clear(self) -> None:
        """Delete the received files. What the job has written stays, as it may be unsent."""
        with suppress(OSError):
            stamps = json.loads((self._path / RECEIVED_FILE).read_bytes())
            (self._path / RECEIVED_FILE).unlink()
            for name, stamp in reversed(stamps.items()):
                if tree.stamp_at(self._path / name) == stamp:
                    tree.remove(self._path / name)
            tree.remove(self._path)


def inode_of(path: str) -> int:
    """Return a number that the machines which share a folder agree on, or 0 if it is missing."""
    return os.stat(path).st_ino if os.path.exists(path) else 0


def node_location() -> Location | None:
    """Return the workspace of this process, if it is an agent of a run without a pool."""
    path = os.environ.get(LOCATION_VARIABLE)
    return _read_location(Path(path)) if path else None


def observe_on_node(location: Location) -> None:
    """Log what this agent and the Python processes that it starts look for."""
    if location.watch_variables:
        folders = [os.path.dirname(sitecustomize.__file__), os.environ.get("PYTHONPATH")]
        search_path = os.pathsep.join(filter(None, folders))
        os.environ.update(location.watch_variables, PYTHONPATH=search_path)
        sitecustomize.watch()


def _read_location(path: Path) -> Location:
    return Location.model_validate_json(path.read_bytes())
