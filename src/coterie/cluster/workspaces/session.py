"""One machine's work for one start of a job: it prepares the workspace, and reports to the job.

This happens in threads of the lending process, so files still go home after a pause has ended the
job's processes.
"""

from __future__ import annotations

import codecs
import itertools
import json
import os
import secrets
import shutil
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from coterie.cluster.transport.fetch.client import FetchClient
from coterie.cluster.transport.fetch.endpoint import FetchError
from coterie.cluster.transport.fetch.held_reads import LentReads
from coterie.cluster.workspaces import messages, overlay, roles
from coterie.cluster.workspaces.inside import EXIT_CANNOT_RUN, LOCATION_FILE, Location
from coterie.cluster.workspaces.messages import (
    Admission,
    Application,
    Status,
    Terms,
    content_digest,
)
from coterie.cluster.workspaces.observer import Observer
from coterie.cluster.workspaces.packages import other_versions
from coterie.cluster.workspaces.remote import RemoteWorkspace, own_copies
from coterie.cluster.workspaces.tree import is_within, remove_workspace
from coterie.errors import CoterieError, JobError, quoted
from coterie.machine.files.written_paths import listen_for_writes
from coterie.machine.host.lent_agents import UMASK_VARIABLE
from coterie.machine.host.stray_processes import StrayProcesses
from coterie.runs.folder.find_run import JOB_NAME_VARIABLE
from coterie.runs.folder.written_files import (
    JOB_CACHE_VARIABLE,
    WORKSPACE_VARIABLE,
    WRITER_FILE,
    key_of,
    timestamp_ns,
)

REPORT_S = 0.25
REPEAT_S = 1.0
MAX_CPU_SHARE = 0.02  # for looking at the files of a running job
ABSENCE_S = 600.0  # of the job's process, for which a machine keeps working
MAX_OUTPUT_BYTES = 1 << 20  # in one report
MAX_UNSENT = 100
EXIT_FILE = "exit-code"
OUTPUT_FILE = "output.log"


@dataclass(frozen=True)
class Machine:
    """What the owner of this machine has allowed."""

    store: Path  # for workspaces and caches
    folder: Path  # in which it has joined, and may have a copy of the project
    root: Path
    accepts_code: bool = False
    own_token: str = ""  # if it is the pool's machine

    def own_files(self, terms: Terms) -> dict[str, Path]:
        """Return this machine's copies of the files that it will not receive."""
        if self.own_token:
            return {}
        if self.accepts_code:
            keys = terms.withheld
        else:
            keys = terms.withheld | terms.offered
        own = dict(own_copies(self.folder, terms.folder, terms, keys))
        if not self.accepts_code:  # The job may run only the code below this machine's root.
            own = {name: path for name, path in own.items() if not is_within(name, [terms.root])}
        return dict(own_copies(self.root, terms.root, terms, keys)) | own


@dataclass(frozen=True)
class Setup:
    """How the job's processes start. A job without files has no folders."""

    python: str
    variables: dict[str, str]
    words: list[str] = field(default_factory=list)  # of a command
    folder: str = ""
    root: str = ""


class WorkspaceSession:
    """Call `run` in a thread, start processes once there is a `setup`, and then call `end`."""

    def __init__(self, client: FetchClient, machine: Machine) -> None:
        self._client = client
        self._machine = machine
        self.users: set[Any] = set()  # the processes, which are one for each device
        self._status = Status(visit=secrets.token_hex(6))
        self.own_folder = machine.store / f"job-{self._status.visit}.state"
        self._remote: RemoteWorkspace | None = None
        self._observer: Observer | None = None
        self._missing: set[str] = set()
        self._find_strays: Callable[[], list[str]] = list
        self._strays: list[str] = []
        self._resources = ExitStack()
        self._kind = ""
        self._has_ended = threading.Event()
        self._has_left = threading.Event()
        self._has_succeeded = False
        self._ended_ns: int | None = None
        self.setup: Setup | None = None
        self.error: Exception | None = None
        self.is_leaving = False
        self.is_dismissed = False
        self.is_over = False

    @property
    def is_sending(self) -> bool:
        return self._remote is not None and not self.is_over

    def end(self, exit_code: int) -> None:
        """Say that none of the job's processes runs here any longer."""
        self._has_succeeded = not exit_code
        if self._kind == "command":  # A script's workspace also gets the files of other machines.
            self._ended_ns = timestamp_ns()
        self._update(was_guarded=exit_code == EXIT_CANNOT_RUN)
        self.is_leaving = True
        self._has_ended.set()

    def run(self, on_ready: Callable[[], object]) -> None:
        """Prepare the workspace, and send the job's files home until `end` has been called.

        This blocks, so call it in a thread. It calls `on_ready` once `setup` is set. A failure is
        stored in `error` instead of being raised, and `is_over` is set in either case.

        A copy of the workspace is deleted at the end. If the last attempt to send its files has
        failed, it is kept, and the job is told where it is.
        """
        try:
            with closing(self._client), self._resources as stack:
                self._machine.store.mkdir(mode=0o700, parents=True, exist_ok=True)
                self.own_folder.mkdir()
                stack.callback(shutil.rmtree, self.own_folder, ignore_errors=True)
                self.setup = self._enter(stack)
                on_ready()
                self._send_files()
        except Exception as error:  # The pool must hear of it, and try another machine.
            self.error = error
        finally:
            self.is_over = True
            if self._remote and not self._status.problem:
                remove_workspace(self._remote.path)

    def _request(self, service: str, body: bytes = b"") -> Future[bytes]:
        if self._has_ended.is_set() and self.setup is None and service != messages.STATUS:
            raise FetchError("The machine has left the job.")
        return self._client.request(service, body, ABSENCE_S)

    def _update(self, **values: object) -> None:
        self._status = self._status.model_copy(update=values)

    def _enter(self, stack: ExitStack) -> Setup:
        machine = self._machine
        terms = Terms.decode(self._request(messages.TERMS).result())
        own = machine.own_files(terms)
        application = Application(
            visit=self._status.visit,
            own_token=machine.own_token,
            accepts_code=machine.accepts_code,
            place=str(self.own_folder.with_suffix("")),
            files={key_of(name): content_digest(path) for name, path in own.items()},
            variables={n: key_of(os.environ[n]) for n in terms.variables if n in os.environ},
        )
        admission = Admission.decode(self._request(messages.ENTER, application.encode()).result())
        if admission.refusal:
            raise JobError(admission.refusal)
        self._kind = terms.kind
        if admission.is_first or terms.kind != "script":
            (self.own_folder / WRITER_FILE).mkdir()
        reporter = threading.Thread(target=self._keep_reporting, daemon=True)
        reporter.start()
        stack.callback(reporter.join)
        stack.callback(self._has_left.set)
        if machine.own_token:
            return self._setup(terms, admission, admission.python, Path(admission.path), {})
        if not machine.accepts_code:  # Each of these could make it run any code.
            harmless = {"words": [], "variables": "{}", "search_path": []}
            admission = admission.model_copy(update=harmless)
        path = self.own_folder.with_suffix("")
        if terms.kind != "built-in":
            self._remote = RemoteWorkspace(path, terms.folder, self._request)
            self._remote.fill(admission, own, machine.accepts_code)
        cache = machine.store / "environments"
        python = stack.enter_context(
            overlay.provide(admission.packages, cache, machine.accepts_code, self._has_ended.is_set)
        )
        variables = dict(os.environ)
        if admission.words or python != sys.executable:
            _prepend(variables, "PATH", [*map(os.path.dirname, (python, sys.executable))])
        return self._setup(terms, admission, python, path, variables)

    def _setup(
        self, terms: Terms, admission: Admission, python: str, path: Path, own: dict[str, str]
    ) -> Setup:
        versions = overlay.installed_versions(python, admission.packages)
        _, differing = other_versions(admission.packages.required, versions)
        if differing and admission.needs_same_packages:
            raise JobError(f"The machine has {', '.join(differing)}. Install your versions there.")
        self._update(versions=versions)
        self._missing = {*admission.missing}
        location = Location(
            path=path,
            roots=admission.roots,
            missing=self._missing if admission.is_guarded else set(),
            is_script=terms.kind == "script",
            needs_filter=admission.needs_filter,
        )
        variables = own | job_variables(admission, location, own.get("PYTHONPATH", ""))
        if terms.kind == "built-in":
            return Setup(python, variables)
        if terms.kind != "task" or self._remote:
            location = self._observe(location, admission)
        if admission.umask is not None:
            variables[UMASK_VARIABLE] = str(admission.umask)
        if admission.words:
            variables[JOB_NAME_VARIABLE] = admission.name
        (self.own_folder / LOCATION_FILE).write_text(location.model_dump_json(), "utf-8")
        variables |= {WORKSPACE_VARIABLE: str(self.own_folder), "PWD": str(path / terms.folder)}
        if self._remote is not None:
            variables[JOB_CACHE_VARIABLE] = str(self.own_folder / "cache")
        words = [*map(location.relocate, admission.words)]
        if words and roles.PYTHON.fullmatch(words[0]):
            is_found = shutil.which(words[0], path=variables.get("PATH")) or os.sep in words[0]
            if self._machine.own_token and is_found:
                words[0] = admission.words[0]
            else:
                words[0] = python
        root = str(path / terms.root)
        if self._machine.own_token and terms.kind == "task":
            # At home, a task finds its code and data through the snapshot, as its model does later.
            root = ""
        return Setup(python, variables, words, str(path / terms.folder), root)

    def _observe(self, location: Location, admission: Admission) -> Location:
        """Begin to observe the job, and return what its processes must know for that."""
        observer = Observer(self.own_folder, location.path, is_at_home=self._remote is None)
        variables = observer.variables(admission.has_reads, admission.watched, admission.required)
        listener = ""
        if self._remote:  # At home, a file outside the workspace is where a direct run puts it.
            listening = listen_for_writes(
                observer.on_write,
                observer.on_read,
                observer.on_interrupt,
                # A command gets its SIGTERM from a process that has the filter.
                is_signalled=lambda: self.is_leaving and self._kind != "command",
                hold=LentReads(self.own_folder).hold if admission.has_reads else None,
            )
            listener = self._resources.enter_context(listening)
        self._observer = observer
        looking = self._has_ended, observer.unfinished.look
        threading.Thread(target=repeat_until, args=looking, daemon=True).start()
        if self._kind != "task":
            self._find_strays = partial(StrayProcesses().describe, location.path)
        return location.model_copy(update={"watch_variables": variables, "listener": listener})

    @property
    def _is_writer(self) -> bool:
        return (self.own_folder / WRITER_FILE).exists()

    def _send_files(self) -> None:
        remote = self._remote

        def send() -> None:
            os.utime(self.own_folder)  # Otherwise, it would look abandoned after some days.
            if remote:
                os.utime(remote.path)
                if self._is_writer:
                    remote.send(self._status.visit, is_last=False)

        repeat_until(self._has_ended, send)
        with suppress(OSError, ValueError):
            self._update(exit_code=int((self.own_folder / EXIT_FILE).read_bytes()))
        if self._has_succeeded and self._is_writer:
            self._strays = self._find_strays()
        if remote:
            try:
                if self._is_writer:
                    remote.send(self._status.visit, True, self._has_succeeded)
                if self._observer and self._machine.accepts_code and self._kind != "task":
                    remote.send_outside(self._status.visit, self._observer.whole_files_outside())
            except (CoterieError, OSError, ValueError) as error:
                self._update(problem=f"They are in {remote.path} there. {quoted(error)}")
                with suppress(OSError):  # `coterie pool remove` looks for this mark.
                    remote.path.with_suffix(".unsent").mkdir()

    def _keep_reporting(self) -> None:
        decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
        offset_bytes = 0
        for number in itertools.count(1):
            has_left = self._has_left.wait(REPORT_S)
            output = b""
            with suppress(OSError), (self.own_folder / OUTPUT_FILE).open("rb") as file:
                file.seek(max(offset_bytes, file.seek(0, os.SEEK_END) - MAX_OUTPUT_BYTES))
                output = file.read()
                offset_bytes = file.tell()
            if has_left:
                phase = "left"
            elif self.is_leaving:
                phase = "leaving"
            else:
                phase = "working"
            values: dict[str, object] = {
                "number": number,
                "phase": phase,
                "is_writer": self._is_writer,
                "unsent": self._remote.unsent[:MAX_UNSENT] if self._remote else [],
                "output": decoder.decode(output),
            }
            observer = self._observer
            if observer and has_left:
                findings = observer.summary(self._missing)
                findings = findings.model_copy(update={"strays": self._strays})
                if self._remote:
                    findings = findings.model_copy(update=self._remote.last_findings())
                values["findings"] = findings
            elif observer:
                values["findings"] = observer.news()
            if observer:
                ended_ns = self._ended_ns if has_left else None
                values["unfinished"] = observer.unfinished_names(ended_ns)
            request = self._status.model_copy(update=values).encode()
            try:
                if self._request(messages.STATUS, request).result():
                    self.is_dismissed = True
            except FetchError:
                if self._kind == "command":  # An agent notices that itself.
                    self.is_dismissed = True
                return
            if has_left:
                return


def repeat_until(is_over: threading.Event, step: Callable[[], object]) -> None:
    """Call a function regularly, and less often if it is costly. Its errors are ignored."""
    wait_s = REPEAT_S
    while not is_over.wait(wait_s):
        began_s = time.thread_time()
        with suppress(CoterieError, OSError, ValueError):
            step()
        wait_s = max(REPEAT_S, (time.thread_time() - began_s) / MAX_CPU_SHARE)


def job_variables(admission: Admission, location: Location, own_path: str = "") -> dict[str, str]:
    """Return the job's variables, with which it imports the frozen copies of its packages."""
    variables = {}
    if own_path:
        variables["PYTHONPATH"] = own_path
    for name, value in json.loads(admission.variables).items():
        if roles.MACHINE_VARIABLE.fullmatch(name):
            variables[name] = value
        else:
            variables[name] = location.relocate(value)
    if admission.roots and admission.search_path:
        _prepend(variables, "PYTHONPATH", [str(location.path / n) for n in admission.search_path])
    return variables


def _prepend(variables: dict[str, str], name: str, folders: list[str]) -> None:
    variables[name] = os.pathsep.join(filter(None, [*folders, variables.get(name)]))
