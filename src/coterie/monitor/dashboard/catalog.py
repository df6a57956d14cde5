"""The runs that a dashboard shows. A run's whole log is read when it is first viewed."""

from __future__ import annotations

import asyncio
import math
import os
import threading
import time
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, Protocol

import orjson

from coterie.errors import CoterieError
from coterie.machine.console.shell_commands import shell_words
from coterie.monitor.dashboard.actions import (
    Action,
    Job,
    Work,
    job_actions,
    run_actions,
    work_of_run,
)
from coterie.monitor.dashboard.index import IndexedLog
from coterie.monitor.dashboard.view import failure, run_state, sections
from coterie.monitor.run_table.facts import RunFacts
from coterie.monitor.run_table.table import RunTable
from coterie.monitor.settings import Settings, compared, differing, read_settings, setting_text
from coterie.runs.folder.find_run import EVENTS_FILE, runs_in
from coterie.runs.folder.overview import has_state_of_job
from coterie.runs.folder.run_lock import find_user
from coterie.runs.log.event_text import printable

MAX_TABLE_ROWS = 200  # The table of runs lists the newest ones.
POOL_READ_S = 0.5  # for which a description of the pool is used again


class Pool(Protocol):
    """The queue of a pool, which the command supplies."""

    def describe(self) -> dict[str, Any] | None:
        """Return the section of the page, in which each of the `jobs` has a `folder`."""

    def change(self, job_id: int, action: str) -> None:
        """Stop, resume or cancel a job, or give it the priority that `action` names."""


class WatchedRun:
    """A run's log and its sections as JSON, shared by all viewers."""

    def __init__(self, folder: Path) -> None:
        self.log = IndexedLog(folder)
        self.state = self.error = ""
        self._revision = ""
        self._sections: dict[str, bytes] = {}
        self._start: object = ()  # The `run` event for which the settings were read.
        self.settings: Settings = {}
        self._settings_json = b"[]"

    async def catch_up(self, limit_s: float = math.inf) -> bool:
        """Read new events for up to `limit_s`, and return whether all of them were read."""
        # Check this first. Otherwise a run that ends during the read would look cut short.
        is_in_use = find_user(self.log.folder) is not None
        until_s = time.monotonic() + limit_s
        self.error = ""
        try:
            while (has_more := self.log.read_piece()) and time.monotonic() < until_s:
                await asyncio.sleep(0)
        except OSError as error:
            has_more, self.error = False, f"The event log cannot be read: {error.strerror}."
        self.state = "reading" if has_more else run_state(self.log.digest, is_in_use)
        if self._start != (start := self.log.digest.latest.get("run")):  # A resume may change them.
            self._start = start
            self.settings = _read_settings(self.log.folder)
            texts = [(printable(k), setting_text(k, v)) for k, v in self.settings.items()]
            self._settings_json = orjson.dumps(texts)
        return not has_more

    def sections(self, name: str, job: Job | None = None) -> dict[str, bytes]:
        """Return the JSON of each section of the page. `job` is the run's newest one in a queue."""
        if self._revision != self.log.revision:
            parts = sections(self.log.digest)
            self._sections = {key: orjson.dumps(part) for key, part in parts.items()}
            self._revision = self.log.revision
        status = orjson.dumps(self._status(name, job))
        return {"status": status, "settings": self._settings_json, **self._sections}

    def actions(self, name: str, job: Job | None) -> list[Action]:
        """Return what the user can do with the run now."""
        start = self.log.digest.latest.get("run", {})
        work = self._work() if self.state == "running" else None
        return run_actions(name, start, work, job if _is_active(job) else None)

    def _work(self) -> Work:
        latest = self.log.digest.latest
        has_job = os.path.exists(self.log.folder / "job.yaml")
        is_script = "script.path" in self.settings
        return work_of_run(latest.get("run", {}), latest.get("progress", {}), has_job, is_script)

    def _status(self, name: str, job: Job | None) -> dict[str, Any]:
        digest = self.log.digest
        job_state = _job_state(job, self.log.folder) if self.state != "reading" else None
        state = job_state or self.state
        work = self._work()
        has_checkpoint = work is Work.TRAINING and digest.latest.get("stopped", {}).get("resumable")
        can_resume = state in ("interrupted", "failed") and has_checkpoint and job is None
        return {
            "state": state,
            "read": self.log.fraction_read,
            "error": self.error,
            "actions": self.actions(name, job),
            "argument": _command_argument(self.log.folder),
            "can_resume": bool(can_resume),
            "failure": state == "failed" and failure(digest) | {"advice": job and job["advice"]},
        }


def _is_active(job: Job | None) -> bool:
    return job is not None and not job["ended_s"]


def _job_state(job: Job | None, folder: Path) -> str | None:
    """Return the state that a run takes from its job, if it takes one."""
    return job["state"] if job and has_state_of_job(folder, job["state"], job["ended_s"]) else None


def _command_argument(folder: Path) -> str:
    """Return the word by which a command in the dashboard's working folder finds a run."""
    is_in_default_place = folder.resolve().parent == Path("runs").resolve()
    return printable(shell_words(folder.name if is_in_default_place else folder))


def _read_settings(folder: Path) -> Settings:
    """Return the job's settings with secrets hidden, or none if the file is damaged."""
    try:
        return read_settings(folder)
    except CoterieError, OSError:
        return {}


def differences(runs: Sequence[WatchedRun]) -> list[list[str]]:
    """Return each setting in which the runs differ, followed by its value in each run."""
    values = [compared(run.settings) for run in runs]
    return [
        [printable(key), *(setting_text(key, each.get(key)) for each in values)]
        for key in differing([run.settings for run in runs])
    ]


def jobs_by_run(queue: Mapping[str, Any] | None) -> dict[str, Job]:
    """Return the job of each run in the pool's section: its active one, or else its newest."""
    jobs = sorted(queue["jobs"] if queue else (), key=_is_active)
    return {job["run"]: job for job in jobs if job["run"]}


class RunCatalog:
    """The given runs, or else all runs in a folder, including those that start later.

    Unless runs are given, the catalog also has those of the pool's jobs, in whichever project.
    """

    def __init__(
        self, folders: Iterable[Path] = (), runs: Path | None = None, pool: Pool | None = None
    ) -> None:
        self._folders = list(dict.fromkeys(f.resolve() for f in folders))
        self._runs = runs
        self.pool = pool
        self._lists_jobs = not self._folders
        self._described: dict[str, Any] | None = None
        self._described_s = -math.inf
        self._num_compared = max(1, len(self._folders))
        self._watched: dict[Path, WatchedRun] = {}
        self._facts: dict[Path, RunFacts] = {}
        self._table_lock = threading.Lock()  # Each viewer asks for the table in its own thread.

    def add(self, folder: Path) -> None:
        """Add a run and show it first. This may be called from any thread."""
        self._folders = list(dict.fromkeys([folder.resolve(), *self._folders]))

    def folders(self) -> dict[str, Path]:
        """Return the run folders by name, or by path if a name is already taken."""
        if self._runs is not None:
            with suppress(OSError):  # A run was deleted during the listing.
                self._folders = runs_in(self._runs)
        named: dict[str, Path] = {}
        for folder in (*self._folders, *self._job_folders()):
            named[printable(folder if folder.name in named else folder.name)] = folder
        return named

    def queue(self) -> dict[str, Any] | None:
        """Return the pool's section, in which each job names its run if that is in the catalog."""
        if (described := self._describe_pool()) is None:
            return None
        names = {folder.resolve(): name for name, folder in self.folders().items()}
        jobs = [j | {"run": names.get(Path(j["folder"]).resolve())} for j in described["jobs"]]
        return described | {"jobs": [job | {"actions": job_actions(job)} for job in jobs]}

    def forget_queue(self) -> None:
        """Read the queue again when it is next needed."""
        self._described_s = -math.inf

    def _describe_pool(self) -> dict[str, Any] | None:
        if self.pool is not None and time.monotonic() > self._described_s + POOL_READ_S:
            try:
                self._described = self.pool.describe()
            except (CoterieError, OSError) as error:
                self._described = {"error": str(error), "jobs": []}
            self._described_s = time.monotonic()
        return self._described

    def _job_folders(self) -> list[Path]:
        if not (self._lists_jobs and (described := self._describe_pool())):
            return []
        known = {folder.resolve() for folder in self._folders}
        folders = dict.fromkeys(Path(job["folder"]).resolve() for job in described["jobs"])
        return [f for f in folders if f not in known and os.path.isfile(f / EVENTS_FILE)]

    def table(self) -> dict[str, Any]:
        """Return the cells and the note of `coterie runs`. Only changed runs are read again."""
        with self._table_lock:
            folders = dict(islice(self.folders().items(), MAX_TABLE_ROWS))
            runs = {}
            for name, folder in folders.items():
                with suppress(OSError):  # The run has just been deleted.
                    runs[name] = self._current_facts(folder)
            self._facts = {folders[name]: facts for name, facts in runs.items()}
            jobs = jobs_by_run(self.queue())
            states = {name: _job_state(jobs.get(name), folders[name]) for name in runs}
            table = RunTable({name: each.in_state(states[name]) for name, each in runs.items()})
            numbers = {row.name: row.numbers() for row in table.rows}
            return {"rows": table.cells(), "numbers": numbers, "note": table.note}

    def _current_facts(self, folder: Path) -> RunFacts:
        facts = self._facts.get(folder)
        if facts is None or facts.overview.state == "running":
            return RunFacts.read(folder, facts)
        is_current = facts.overview.changed_s == (folder / EVENTS_FILE).stat().st_mtime
        return facts if is_current else RunFacts.read(folder, facts)

    def first_names(self) -> list[str]:
        """Return the runs that a page opens with: all given runs, or else the newest."""
        return list(self.folders())[: self._num_compared]

    def watch(self, names: Iterable[str]) -> dict[str, WatchedRun]:
        """Start watching the named runs, and return those that exist."""
        folders = self.folders()
        wanted = {name: folders[name] for name in names if name in folders}
        kept = {f: self._watched[f] for f in folders.values() if f in self._watched}
        self._watched = kept | {f: WatchedRun(f) for f in wanted.values() if f not in kept}
        return {name: self._watched[folder] for name, folder in wanted.items()}

    def current(self) -> dict[str, WatchedRun]:
        """Return the runs to export metrics for: the first, the running and the watched ones."""
        active = [n for n, f in self.folders().items() if f in self._watched or find_user(f)]
        return self.watch([*self.first_names(), *active])
