"""The queue of jobs, in a SQLite database that commands, the pool and its jobs all write to.

Each change of a job's state names the state that it expects, so two processes cannot both start
or end a job.
"""

from __future__ import annotations

import json
import os
import sqlite3
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, Literal

from filelock import FileLock, Timeout
from pydantic import BaseModel, ConfigDict, Field

from coterie.errors import CoterieError, JobError
from coterie.machine.host.identity import config_folder
from coterie.migrations.inference import migrate_submission
from coterie.migrations.queue import is_migrated, migrate_device, migrate_queue

if TYPE_CHECKING:
    from coterie.cluster.workspaces.plan import Plan

FOLDER_VARIABLE = "COTERIE_POOL"
PRIORITIES = {"low": -1, "normal": 0, "high": 1}
BUSY_TIMEOUT_S = 60.0
# A job's process outlives an upgrade, and then records its end here. It rejects a higher version
# and unknown columns in `jobs` or `details`, so further fields need a new table.
VERSION = 2
SCHEMA = f"""
BEGIN IMMEDIATE;
CREATE TABLE IF NOT EXISTS jobs (
    id INTEGER PRIMARY KEY AUTOINCREMENT, submission TEXT NOT NULL, priority INTEGER NOT NULL,
    state TEXT DEFAULT 'queued', submitted_s REAL, started_s REAL, waiting_since_s REAL,
    ended_s REAL, is_cancelled INTEGER DEFAULT 0, is_stopping INTEGER DEFAULT 0,
    run_id TEXT DEFAULT '', port INTEGER DEFAULT 0, num_awaited INTEGER DEFAULT 0,
    pid INTEGER DEFAULT 0, num_crashes INTEGER DEFAULT 0, reason TEXT DEFAULT '',
    fraction REAL, eta_s REAL);
CREATE INDEX IF NOT EXISTS active_jobs ON jobs (ended_s);
CREATE TABLE IF NOT EXISTS turns (device TEXT, job INTEGER, from_s REAL, to_s REAL);
CREATE INDEX IF NOT EXISTS open_turns ON turns (to_s);
CREATE TABLE IF NOT EXISTS facts (name TEXT PRIMARY KEY, value TEXT);
CREATE TABLE IF NOT EXISTS details (
    id INTEGER PRIMARY KEY, stop_cause TEXT, is_held INTEGER, is_reported INTEGER,
    num_retries INTEGER, url TEXT);
CREATE INDEX IF NOT EXISTS submitted_jobs ON jobs (submitted_s);
CREATE TABLE IF NOT EXISTS ends (
    id INTEGER PRIMARY KEY AUTOINCREMENT, job INTEGER, submission TEXT, state TEXT, reason TEXT);
CREATE TRIGGER IF NOT EXISTS record_end AFTER UPDATE OF ended_s ON jobs
WHEN old.ended_s IS NULL AND new.ended_s IS NOT NULL
BEGIN INSERT INTO ends VALUES (NULL, new.id, new.submission, new.state, new.reason); END;
PRAGMA user_version = {VERSION};
COMMIT;
"""
DETAILS = ("stop_cause", "is_held", "is_reported", "num_retries", "url")
State = Literal["queued", "running", "done", "failed", "cancelled", "stopped early"]
STOPPED_EARLY: Final = "stopped early"  # a trial that its search has given up


class StopCause(StrEnum):
    """Why a job has been told to end."""

    CANCELLED = "cancelled"
    FAILED = "failed"
    PRUNED = "pruned"


class Submission(BaseModel):
    """What a job runs, and what it needs. Only a search changes it, once, before it starts."""

    model_config = ConfigDict(frozen=True)
    words: list[str]  # the command line, without `coterie submit` and its options
    folder: str  # the working folder
    run_folder: str  # relative to the working folder
    claim: str = ""  # the token with which it has marked that folder
    num_events: int = 0  # that the log of a resumed run already had
    job: str = ""  # the text of the job file, which a server lacks
    inference: str = ""  # the inputs and the settings of a server or a batch job, as JSON
    root: str = ""  # the folder of the code
    is_script: bool = False
    is_language_model: bool = False
    has_ranks: bool = False  # whether it has several real ranks, which must start together
    min_devices: int = 1
    max_devices: int | None = None
    memory_bytes: int = 0  # that each agent is predicted to need
    http_port: int = 0  # on which a server listens for requests
    grpc_port: int | None = None
    sweep: str = ""  # the name of the sweep of which it is a trial
    sweep_alias: str = ""  # the value of `--name`, which also refers to that sweep
    settings: dict[str, Any] = Field(default_factory=dict)  # of that trial
    search: str = ""  # the space from which the pool chooses these settings, as JSON
    score_file: str = ""  # the JSON file, relative to the working folder, with a trial's score
    is_command: bool = False  # whether the arguments of its job's script are a whole command line
    is_resumable: bool = False  # whether that command continues from the files that it has written
    is_on_one_machine: bool = False  # because its processes may read each other's files
    workspace: str = ""  # its plan as JSON, which it gets before it is queued
    after: int = 0  # the job that trains the model that this one uses
    model: str = ""  # the path of that model
    on: list[str] = []  # the only machines or devices that it may use
    is_batch: bool = False  # whether it predicts or evaluates rows on any number of devices
    after_jobs: list[int] = Field(default_factory=list)  # that `--after` names
    # The files that this job and its dependencies write without a workspace.
    batch_outputs: list[str] = Field(default_factory=list)
    time_limit_s: float | None = None  # for all its starts together

    @property
    def dependencies(self) -> list[int]:
        """The jobs that must finish before this one starts."""
        return sorted({self.after, *self.after_jobs} - {0})

    @property
    def plan(self) -> Plan:
        return _parse_plan(self.workspace)

    @property
    def is_unchosen(self) -> bool:
        """Whether this is a trial that cannot start yet, because it has no settings."""
        return bool(self.search) and not self.settings

    @property
    def is_server(self) -> bool:
        return self.words[0] == "serve"

    @property
    def run_path(self) -> Path:
        return Path(self.folder, self.run_folder)

    @property
    def files_path(self) -> Path:
        """The folder that keeps what the job has written, in the layout of the working folder."""
        return self.run_path.with_name(f"{self.run_path.name}.files")


@dataclass(frozen=True)
class Entry:
    """A row of the queue. Its times are Unix times."""

    id: int
    submission: Submission
    priority: int
    state: State
    submitted_s: float
    started_s: float | None  # its newest start
    waiting_since_s: float
    ended_s: float | None
    is_cancelled: bool
    is_stopping: bool
    run_id: str  # of its newest start
    port: int
    num_awaited: int  # the agents with which that start begins
    pid: int
    num_crashes: int  # since it last made progress
    reason: str  # why it has its devices, waits or has failed
    fraction: float | None
    eta_s: float | None
    stop_cause: StopCause | None = None
    is_held: bool = False  # by `coterie stop`, until it is resumed
    is_reported: bool = False  # whether `wait` has reported its failure
    num_retries: int = 0
    url: str = ""  # of a server

    @property
    def shown_state(self) -> str:
        return "stopped" if self.is_held and self.state == "queued" else self.state

    @property
    def is_aborted(self) -> bool:
        """Whether the job has ended without its result."""
        return self.state in ("failed", "cancelled")

    @property
    def name(self) -> str:
        return Path(self.submission.run_folder).name

    @property
    def names(self) -> tuple[str, ...]:
        """The job's own name, and those of its sweep."""
        return self.name, self.submission.sweep, self.submission.sweep_alias


class Queue:
    """The database in a pool's folder. Each call connects anew, so threads may share it."""

    def __init__(self, folder: Path | None = None) -> None:
        default = os.environ.get(FOLDER_VARIABLE) or config_folder() / "pool"
        self.folder = Path(folder or default).absolute()
        self.path = self.folder / "queue.sqlite"
        self.lock_path = self.folder / "pool.lock"  # The pool's process holds it.

    def has_pool(self) -> bool:
        """Return whether a pool's process works on this queue."""
        with suppress(Timeout), FileLock(self.lock_path, timeout=0.1):
            return False
        return True

    def is_on_ray(self) -> bool:
        """Return whether a pool is running that starts its jobs on a Ray cluster."""
        return self.path.exists() and self.fact("engine") == "ray" and self.has_pool()

    @contextmanager
    def connect(self) -> Iterator[sqlite3.Connection]:
        """Yield a connection, whose changes are committed together when the block ends."""
        try:
            self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            if not self.path.exists():
                self.path.touch(mode=0o600)  # It holds the invitation code.
            connection = sqlite3.connect(self.path, timeout=BUSY_TIMEOUT_S)
            with closing(connection), connection:
                connection.row_factory = sqlite3.Row
                (version,) = connection.execute("PRAGMA user_version").fetchone()
                if version > VERSION:
                    raise CoterieError(
                        f"A newer version of Coterie has written {self.path}. Upgrade Coterie."
                    )
                if not is_migrated(connection):  # This includes a new queue.
                    connection.executescript(SCHEMA)
                    migrate_queue(connection, self.folder)
                yield connection
        except (OSError, sqlite3.Error) as error:
            raise CoterieError(
                f"Cannot use the queue in {self.path}: {error}. Check that its disk has space, or "
                f"set {FOLDER_VARIABLE} to a writable folder on a local disk."
            ) from error

    def job_folder(self, job_id: int) -> Path:
        """Return the folder for a job's keys, lock and output."""
        return self.folder / "jobs" / str(job_id)

    def add(self, submissions: Sequence[Submission], priority: int) -> list[Entry]:
        """Add all of these jobs, or none."""
        statement = (
            "INSERT INTO jobs (submission, priority, submitted_s, waiting_since_s) "
            "VALUES (:text, :priority, :now_s, :now_s)"
        )
        values = {"priority": priority, "now_s": time.time()}
        with self.connect() as connection:
            ids = [
                connection.execute(statement, values | {"text": each.model_dump_json()}).lastrowid
                for each in submissions
            ]
        return self._select("id BETWEEN ? AND ?", ids[0], ids[-1]) if ids else []

    def entries(self) -> list[Entry]:
        """Return all jobs in the order of their submission."""
        return self._select("1")

    def active(self) -> list[Entry]:
        """Return the jobs that have not ended."""
        return self._select("ended_s IS NULL")

    def recent(self, num_ended: int) -> list[Entry]:
        """Return the active jobs and those that have ended last. A sweep counts as one job."""
        return self._select(
            "submitted_s IN (SELECT submitted_s FROM jobs WHERE ended_s IS NULL) OR submitted_s IN "
            "(SELECT submitted_s FROM jobs GROUP BY 1 ORDER BY max(ended_s) DESC LIMIT ?)",
            num_ended,
        )

    def count(self) -> int:
        with self.connect() as connection:
            return int(connection.execute("SELECT count(*) FROM jobs").fetchone()[0])

    def trials_with(self, trial: Entry) -> list[Entry]:
        """Return all trials of a trial's sweep."""
        together = self._select("submitted_s = ?", trial.submitted_s)
        return [each for each in together if each.submission.sweep == trial.submission.sweep]

    def existing(self, ids: Iterable[int]) -> list[Entry]:
        """Return those of these jobs that have not been removed."""
        listed = ", ".join(f"{each:d}" for each in ids)
        return self._select(f"id IN ({listed})") if listed else []

    def get(self, job_id: int) -> Entry:
        if not (found := self.existing([job_id])):
            raise JobError(
                f"The queue has no job {job_id}. List the jobs with: coterie queue --all"
            )
        return found[0]

    def remove(self, job_id: int) -> None:
        with self.connect() as connection:
            for table, column in (("jobs", "id"), ("details", "id"), ("turns", "job")):
                connection.execute(f"DELETE FROM {table} WHERE {column} = ?", [job_id])

    def find(self, text: str) -> list[Entry]:
        """Return the job with this ID or name, or the trials of the sweep with this name.

        Projects may use the same name, so jobs of the working folder take precedence.
        """
        entries = self.entries()
        if found := [each for each in entries if str(each.id) == text]:
            return found
        named = [each for each in entries if text and text in each.names]
        named = [each for each in named if each.submission.folder == os.getcwd()] or named
        if not named:
            raise JobError(
                f"The queue has no job {text!r}. List the jobs with: coterie queue --all"
            )
        if len({each.submission.folder for each in named}) > 1:
            ids = ", ".join(str(each.id) for each in named)
            raise JobError(f"Several projects have a job named {text}. Use one of the IDs {ids}.")
        if named[-1].submission.sweep_alias == text:
            return self.trials_with(named[-1])
        return [each for each in named if each.submission.sweep == text] or named[-1:]

    def update(self, job_id: int, expected: Mapping[str, object], **changes: object) -> bool:
        """Change a job if its columns have the expected values, and return whether they had."""
        with self.connect() as connection:
            return update_job(connection, job_id, expected, changes)

    def fact(self, name: str) -> Any:
        """Return a value that the pool has stored about itself, or None."""
        with self.connect() as connection:
            row = connection.execute("SELECT value FROM facts WHERE name = ?", [name]).fetchone()
        return row and json.loads(row[0])

    def devices(self) -> list[dict[str, Any]]:
        """Return what the pool has last stored about its devices."""
        return [migrate_device(each) for each in self.fact("devices") or ()]

    def set_fact(self, name: str, value: object) -> None:
        with self.connect() as connection:
            connection.execute("REPLACE INTO facts VALUES (?, ?)", [name, json.dumps(value)])

    def turns(self, since_s: float) -> list[dict[str, Any]]:
        """Return which job each device has worked for. A current turn has no `to_s`."""
        statement = "SELECT * FROM turns WHERE to_s IS NULL OR to_s > ? ORDER BY from_s"
        with self.connect() as connection:
            return [dict(row) for row in connection.execute(statement, [since_s])]

    def record_turns(self, working: Mapping[str, int]) -> None:
        """Record the job for which each device works now, and end all other turns."""
        now_s = time.time()
        with self.connect() as connection:
            rows = connection.execute("SELECT device, job FROM turns WHERE to_s IS NULL")
            earlier = {(device, job) for device, job in rows}
            connection.executemany(
                "UPDATE turns SET to_s = coalesce((SELECT ended_s FROM jobs WHERE id = job), ?) "
                "WHERE device = ? AND job = ? AND to_s IS NULL",
                [(now_s, *turn) for turn in earlier - working.items()],
            )
            connection.executemany(
                "INSERT INTO turns VALUES (?, ?, ?, NULL)",
                [(*turn, now_s) for turn in working.items() - earlier],
            )

    def _select(self, condition: str, *values: object) -> list[Entry]:
        with self.connect() as connection:
            query = f"SELECT * FROM jobs LEFT JOIN details USING (id) WHERE {condition} ORDER BY id"
            return [_entry(dict(row)) for row in connection.execute(query, values)]


def _entry(row: dict[str, Any]) -> Entry:
    if row["stop_cause"]:
        row["stop_cause"] = StopCause(row["stop_cause"])
    row["submission"] = _parse(row["submission"])
    return Entry(**{name: value for name, value in row.items() if value or name not in DETAILS})


def update_job(
    connection: sqlite3.Connection,
    job_id: int,
    expected: Mapping[str, object],
    changes: Mapping[str, object],
) -> bool:
    """Change a job within a transaction, if its columns have the expected values."""
    columns = {name: value for name, value in changes.items() if name not in DETAILS}
    assignments = ", ".join(f"{name} = ?" for name in columns) or "state = state"
    conditions = "".join(f" AND {name} IS ?" for name in expected)
    statement = f"UPDATE jobs SET {assignments} WHERE id = ?{conditions}"
    values = [*columns.values(), job_id, *expected.values()]
    if not connection.execute(statement, values).rowcount:
        return False
    for name in changes.keys() - columns.keys():
        connection.execute("INSERT OR IGNORE INTO details (id) VALUES (?)", [job_id])
        connection.execute(f"UPDATE details SET {name} = ? WHERE id = ?", [changes[name], job_id])
    return True


def forget_parsed() -> None:
    """Empty the caches, which would otherwise fill up with jobs that have ended."""
    _parse.cache_clear()
    _parse_plan.cache_clear()


@lru_cache(maxsize=4096)
def _parse(text: str) -> Submission:
    return Submission.model_validate(migrate_submission(json.loads(text)))


@lru_cache(maxsize=1024)
def _parse_plan(text: str) -> Plan:
    from coterie.cluster.workspaces.plan import Plan

    return Plan.model_validate_json(text)


def priority_of(name: str) -> int:
    """Return the number of a priority.

    >>> priority_of("high") > priority_of("normal") > priority_of("low")
    True
    """
    if name not in PRIORITIES:
        raise JobError(f"There is no priority {name!r}. Use low, normal or high.")
    return PRIORITIES[name]
