"""What a job's process and the machines that work for it say to each other on the fetch channel."""

# Pydantic copies default values.
# ruff: noqa: RUF012

from __future__ import annotations

import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Annotated, Literal

from pydantic import AfterValidator, Field

from coterie.cluster.transport.fetch.files import FileInfo, block_hash, describe
from coterie.cluster.transport.fetch.messages import Message
from coterie.cluster.transport.fetch.shared_folder import Time
from coterie.cluster.workspaces import tree
from coterie.cluster.workspaces.packages import Packages
from coterie.cluster.workspaces.plan import Kind
from coterie.machine.files.file_names import stays_in_folder
from coterie.machine.files.records import read_record, records_folder, write_record
from coterie.runs.folder.written_files import key_of

TERMS = "workspace terms"
ENTER = "workspace admissions"
BLOCKS = "workspace files"
STATUS = "workspace status"
OFFERS = "workspace offers"
UPLOADS = "workspace uploads"
LACKS = "workspace lacks"
# Under this name, a machine sends the files from its `home` folder and its `tmp` folder.
OUTSIDE_FOLDER = ".outside-files"
MAX_PROBLEM_LENGTH = 1000
DISMISSED = b"dismissed"  # the response to a status after which the machine ends the job
MIN_REMEMBERED_BYTES = 256 << 20


def is_valid_name(name: str) -> bool:
    """Return whether a name is valid Unicode, and stays inside a workspace on this system."""
    return stays_in_folder(name) and not re.search(r"[\ud800-\udfff]", name)


def _check_name(name: str) -> str:
    if not is_valid_name(name):
        raise ValueError(f"a workspace cannot have a file named {name!r:.200}")
    return name


Name = Annotated[str, AfterValidator(_check_name)]
Mode = Annotated[int, Field(ge=0, le=0o777)]


class Entry(Message, frozen=True):
    """An entry of a workspace."""

    kind: Literal["file", "folder", "link", "deleted"]
    info: FileInfo = FileInfo()
    mtime_ns: Time = 0
    is_executable: bool = False
    mode: Mode | None = None
    target: Name | None = None
    is_folder_link: bool = False  # Windows needs to know this before the target exists.
    is_outer_link: bool = False  # whether it stands for a link that leads out of the workspace

    @property
    def digest(self) -> str:
        return block_hash("".join(self.info.blocks).encode())

    def create(
        self, name: str, path: Path, content: Path, put: Callable[[Path, Path], object]
    ) -> None:
        """Create this entry at a path. `put` copies or moves a file's content there."""
        if self.kind == "folder":
            path.mkdir(parents=True, exist_ok=True)
            if self.mode is not None:  # Its files have yet to arrive.
                tree.set_mode(path, self.mode | 0o700)
        elif self.target:
            tree.link_within(self.target, name, path, self.is_folder_link)
        elif self.kind == "file":
            path.parent.mkdir(parents=True, exist_ok=True)
            if os.name == "nt":  # There, `put` would write through a hard link into the project.
                tree.remove(path)
            put(content, path)
            if self.is_executable:
                path.chmod((mode := path.stat().st_mode) | (mode & 0o444) >> 2)
            tree.set_mode(path, self.mode)
            os.utime(path, ns=(self.mtime_ns, self.mtime_ns))


class Terms(Message, frozen=True):
    """What a machine should look for in its own copy of the project. Files appear as keys."""

    kind: Kind
    folder: Name = "_"
    root: Name = "_"
    withheld: set[str] = set()
    offered: set[str] = set()
    folders: set[str] = set()  # above either of these
    variables: list[str] = []


class Application(Message, frozen=True):
    """A machine's request to work for the job, with hashes of its files and variables."""

    visit: str
    own_token: str = ""  # which only the pool's machine knows
    accepts_code: bool = False
    place: str = ""  # the path that the workspace gets there
    files: dict[str, str] = {}
    variables: dict[str, str] = {}


class Admission(Message, frozen=True):
    """The response to an `Application`."""

    refusal: str = ""
    is_first: bool = False  # whether the job begins anew on this machine
    entries: dict[Name, Entry] = {}
    same: set[str] = set()  # the keys of the machine's own files that it should use
    missing: list[str] = []  # the keys of what the job would find only at home
    roots: dict[str, Name] = {}  # by their paths on the user's machine
    search_path: list[Name] = []
    words: list[str] = []  # of a command
    variables: str = "{}"  # as JSON, which can also hold bytes that are not Unicode
    packages: Packages = Packages()
    python: str = ""  # on the pool's machine
    path: str = ""  # of the workspace there
    name: str = ""  # of the job
    umask: Mode | None = None  # of the submitter
    places: list[str] = []  # the paths of a script's workspaces, which its files may contain
    watched: list[str] = []  # the variables that differ on the machine
    required: list[str] = []  # those of them without which the job must not go on
    is_guarded: bool = False  # whether an agent ends as soon as it looks for a missing file
    has_reads: bool = False  # whether the job may look for something that the machine lacks
    needs_filter: bool = False  # because the user has not declared its inputs
    needs_same_packages: bool = False


class Findings(Message, frozen=True):
    """What a job was seen to do. Paths outside its workspace use `~` for the home folder."""

    absent: list[Name] = []  # what it has looked for in vain
    listed: list[Name] = []
    absent_outside: list[str] = []
    read_outside: list[str] = []
    stamps: dict[str, str] = {}  # of those paths outside the workspace that exist by now
    digests: dict[str, str] = {}  # of the small files among those that it has read
    live_code: list[str] = []  # the Python files outside the workspace that it has run at home
    missing_modules: list[str] = []
    variables: list[str] = []
    services: list[str] = []  # the sockets through which it may have started programs
    sampled_folders: dict[str, str] = {}  # see `folder_identity`; only some reads were reported
    unobserved_packages: list[str] = []  # whose native code may have used any file
    has_hidden_writes: bool = False  # whether some programs may have written unobserved
    has_interrupted_call: bool = False  # which was waiting for the filter
    has_git_failed: bool = False
    # The other fields are known once it has ended.
    updated: list[Name] = []  # in place, or by appending
    appended: list[Name] = []  # and not changed in any other way
    replaced: list[Name] = []  # whole, among the files that the machine lacked
    removed_links: list[Name] = []
    outdated: list[Name] = []  # see `RemoteWorkspace`
    left_outside: list[str] = []
    sent_outside: dict[Name, str] = {}  # the paths of those files, by their names in the workspace
    top_folders: dict[str, str] = {}  # the paths of the machine's `home` and `tmp`
    strays: list[str] = []  # describes the `StrayProcesses`
    hard_links: list[list[Name]] = []  # the groups of names that share a file


class Status(Message, frozen=True):
    """What a machine regularly reports."""

    visit: str
    number: int = 0  # A request may arrive twice.
    phase: Literal["working", "leaving", "left"] = "working"
    is_writer: bool = False  # whether the files that are written there are the job's
    unsent: list[Name] = []
    unfinished: list[Name] = []  # the files that would be half-written if the job ended now
    output: str = ""
    exit_code: int | None = None  # of a command that has ended by itself
    was_guarded: bool = False  # whether its agent has ended instead of missing something
    problem: str = ""  # why its last files cannot be sent
    versions: dict[str, str] = {}
    findings: Findings = Findings()  # since the last report


class LackReport(Message, frozen=True):
    """What a script has missed on a machine that has joined its run without a pool."""

    agents: list[str] = []  # of that machine
    problem: Annotated[str, Field(max_length=MAX_PROBLEM_LENGTH)] = ""  # why it has no workspace
    variables: list[str] = []
    files: list[Name] = []
    absolute_paths: list[str] = []


class WorkspaceChanges(Message, frozen=True):
    """Changes of a machine's workspace. The response lists the blocks that are needed first."""

    visit: str
    entries: dict[Name, Entry]


def entry_of(workspace: Path, name: str) -> Entry:
    """Describe a file, folder or link for sending. Links out of the workspace are followed."""
    path = workspace / name
    is_link = tree.is_link(path)
    if is_link and (target := tree.link_target(workspace, name)):
        return Entry(kind="link", target=target, is_folder_link=path.is_dir())
    if not (path.is_file() or path.is_dir()):
        return Entry(kind="deleted", is_outer_link=is_link)
    found = path.stat()
    if path.is_dir():
        return Entry(kind="folder", mode=tree.mode_of(found), is_outer_link=is_link)
    return Entry(
        kind="file",
        info=_info(path),
        mtime_ns=max(0, found.st_mtime_ns),
        is_executable=bool(found.st_mode & 0o100),
        mode=tree.mode_of(found),
        is_outer_link=is_link,
    )


def content_digest(path: Path) -> str:
    """Return a digest of a file, or of everything in a folder."""
    if path.is_dir():
        files = (name for name in sorted(tree.scan(path)) if (path / name).is_file())
        return key_of(repr([(name, content_digest(path / name)) for name in files]))
    if path.suffix == ".py":  # Line endings may differ between machines.
        return block_hash(path.read_bytes().replace(b"\r\n", b"\n"))
    return key_of("".join(_info(path).blocks))


def _info(path: Path) -> FileInfo:
    found = path.stat()
    if found.st_size < MIN_REMEMBERED_BYTES or (folder := records_folder()) is None:
        return describe(path)
    version = (path.resolve(), found.st_size, found.st_mtime_ns, found.st_ctime_ns)
    record = folder / f"{key_of(repr(version))}.blocks"
    if not (text := read_record(record)):
        write_record(record, text := describe(path).model_dump_json())
    return FileInfo.model_validate_json(text)
