"""The pool's view of the jobs' processes: it starts them, and notices when they listen or end."""

from __future__ import annotations

import subprocess
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field

from coterie.cluster.transport.control.admission import RUN_KEY_FILE
from coterie.cluster.transport.control.keys import JoinKey
from coterie.cluster.transport.pairing.assignments import WorkspaceAccess
from coterie.config.engine import Engine
from coterie.errors import CoterieError
from coterie.machine.network.addresses import (
    MAX_PORT,
    dial,
    dialable_host,
    format_host_port,
    listen_on,
    split_host_port,
)
from coterie.machine.processes.fork_client import ForkedProcess, ForkServer
from coterie.pool import job_process
from coterie.pool.decision.inputs import Measurements
from coterie.pool.decision.run_watch import RunWatch
from coterie.pool.file_stamp import file_stamp
from coterie.pool.moves import Start
from coterie.pool.queue import Entry, Queue

NUM_PORTS = 64  # after the pool's own, so that a firewall needs only one range


@dataclass
class RunningJobs:
    """Tracks the jobs' processes. A restarted pool rebuilds this from the queue and logs."""

    queue: Queue
    endpoint: str  # of the pool
    fork_server: ForkServer | None = None
    workspaces: dict[str, WorkspaceAccess | None] = field(default_factory=dict)  # by run ID
    _children: dict[int, subprocess.Popen[bytes] | ForkedProcess] = field(default_factory=dict)
    _watches: dict[int, RunWatch] = field(default_factory=dict)
    _keys: dict[str, str] = field(default_factory=dict)  # by the run IDs of starts that listen
    _steps: dict[int, float] = field(default_factory=dict)  # of each job when it last started
    _empty_stamp: object = None  # of the queue's file, while it has no active job

    def refresh(self) -> list[Entry]:
        """Notice what has happened to the jobs, and return those that have not ended."""
        self._children = {job: each for job, each in self._children.items() if each.poll() is None}
        if (stamp := file_stamp(self.queue.path)) == self._empty_stamp:
            return []
        for entry in self.queue.active():
            is_unwanted = entry.is_cancelled or (entry.is_held and entry.state == "running")
            if is_unwanted and not entry.is_stopping:
                job_process.enforce(self.queue, entry)
            if entry.state == "running" and entry.id not in self._children:
                job_process.settle(self.queue, entry)
        entries = self.queue.active()
        self._empty_stamp = None if entries else stamp
        self._watches = {entry.id: self._watch(entry) for entry in entries}
        self._steps = {job: steps for job, steps in self._steps.items() if job in self._watches}
        running = [entry for entry in entries if entry.state == "running"]
        self.workspaces = {
            e.run_id: self.workspaces.get(e.run_id) or job_process.workspace_access(self.queue, e)
            for e in running
        }
        self._keys = {entry.run_id: key for entry in running if (key := self._key(entry))}
        for entry in running:
            self._steps.setdefault(entry.id, self.progress(entry))
            if entry.num_crashes and self.has_progressed(entry):
                self.queue.update(entry.id, {}, num_crashes=0)
        return entries

    def measured(self, entry: Entry) -> Measurements:
        return self._watches[entry.id].measured

    def progress(self, entry: Entry) -> float:
        """Return a job's steps or, for a server, how often a replica has become ready."""
        measured = self.measured(entry)
        return measured.num_ready if entry.submission.is_server else measured.steps

    def has_progressed(self, entry: Entry) -> bool:
        """Return whether a running job has made progress since it started."""
        return self.progress(entry) != self._steps.get(entry.id)

    def key_of(self, entry: Entry) -> str:
        """Return the key with which agents join a job, or "" while it does not listen."""
        return self._keys.get(entry.run_id, "")

    def start_of(self, entry: Entry) -> Start:
        has_finished = self._watches[entry.id].stopped_unix_s > (entry.started_s or 0)
        is_ending = bool(entry.is_stopping or has_finished)
        return Start(entry.id, bool(self.key_of(entry)), is_ending, entry.submission.is_server)

    def start(
        self,
        starting: Sequence[tuple[Entry, int]],
        taken_ports: Collection[int],
        engines: Mapping[int, Engine] | None = None,
    ) -> None:
        """Start jobs, each with the number of agents that it waits for."""
        host, own_port = split_host_port(self.endpoint)
        taken_ports = {*taken_ports, *(each.port for each in self.workspaces.values() if each)}
        ports = range(own_port + 1, min(own_port + NUM_PORTS, MAX_PORT) + 1)
        free = (_free_port(host, port) for port in ports if port not in taken_ports)
        for entry, num_awaited in starting:
            port = next(filter(None, free), 0) or _free_port(host, 0)
            if entry.submission.is_command:  # It has no run that listens.
                workspace_port = port
            else:
                workspace_port = next(filter(None, free), 0) or _free_port(host, 0)
            self._steps[entry.id] = self.progress(entry)
            engine = (engines or {}).get(entry.id)
            child = job_process.start(
                self.queue,
                entry,
                host,
                (port, workspace_port),
                num_awaited,
                engine,
                self.fork_server,
            )
            if child:
                self._children[entry.id] = child

    def _watch(self, entry: Entry) -> RunWatch:
        watch = self._watches.get(entry.id) or RunWatch(entry.submission.run_path)
        if entry.started_s is not None or entry.id not in self._watches:
            with suppress(OSError, CoterieError):  # Its project may be on a disk that is away.
                watch.update()
        return watch

    def _key(self, entry: Entry) -> str:
        if known := self._keys.get(entry.run_id):
            return known
        host = dialable_host(split_host_port(self.endpoint)[0])
        if entry.pid and dial({"run": format_host_port(host, entry.port)})["run"]:
            with suppress(CoterieError):  # The job has just ended.
                keys = self.queue.job_folder(entry.id) / job_process.KEYS_FOLDER
                return JoinKey.read(keys / RUN_KEY_FILE).text()
        return ""


def _free_port(host: str, port: int) -> int:
    with suppress(OSError), listen_on(host, port) as listener:
        return int(listener.getsockname()[1])
    return 0
