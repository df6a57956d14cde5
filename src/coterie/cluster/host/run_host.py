"""The one owner of a run's or a server's port, keys, workers and offered files."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from contextlib import ExitStack
from pathlib import Path

from coterie.cluster.host.drill import ENDLESS_WARNING, LATE_WARNING, DrillTimer
from coterie.cluster.host.local_workers import local_agent_names
from coterie.cluster.host.run_keys import load_or_make_keys, remove_keys
from coterie.cluster.host.supervisor import HostAddress, WorkerExit, WorkerSupervisor
from coterie.cluster.offers.backup import BackupProvider
from coterie.cluster.offers.models import ModelOffer, ModelProvider
from coterie.cluster.transport.control.admission import OWN_KEY_FILE, Admission
from coterie.cluster.transport.control.channel import ControlServer
from coterie.cluster.transport.control.keys import CoordinatorKeys, JoinKey
from coterie.cluster.transport.fetch.broker import FetchBroker
from coterie.config.job import Job
from coterie.runs.log import events
from coterie.runs.log.event_text import Event


class RunHost:
    """Starts, admits, supervises and restarts workers, whatever they compute.

    The host knows nothing of the work. Rounds, ranks and separate tasks send messages on `control`,
    while stages and replicas get calls through the same port. Each mode recovers in its own way
    from the exits that `poll` reports.

    The port is open from the construction until `close`.
    """

    def __init__(
        self, listen: str, keys: CoordinatorKeys, admission: Admission, own_key: JoinKey
    ) -> None:
        self.keys = keys
        self.admission = admission
        self.control = ControlServer(listen, keys, admission)
        self.broker = FetchBroker(self.control.port_forwarder, keys, admission)
        self.address = HostAddress(self.control.endpoint, own_key)
        self.workers: WorkerSupervisor | None = None
        self.backup: BackupProvider | None = None
        self.keeps_keys = False  # for a next host, which the joined machines then find again
        self._log: events.Log = lambda event: None
        self._drill: DrillTimer | None = None  # until it has taken place
        self._restart_after_s: float | None = None  # replaces the supervisor's default
        self._cleanups = ExitStack()
        self._cleanups.callback(self.control.close)
        self._cleanups.callback(self.broker.close)

    @classmethod
    def for_server(cls, listen: str, keys: CoordinatorKeys, own_names: Collection[str]) -> RunHost:
        """Open the host of a server or a batch job, which keeps its keys in memory."""
        own_key = JoinKey.for_same_server(keys.join_key)
        admission = Admission(
            frozenset({keys.join_key.agent_public}),
            own_key=own_key.agent_public,
            own_names=frozenset(own_names),
        )
        return cls(listen, keys, admission, own_key)

    @classmethod
    def for_run(
        cls, job: Job, run_folder: Path, log: events.Log, past_events: Iterable[Event] = ()
    ) -> RunHost:
        """Open the host of a run, which keeps its keys in the run folder.

        `past_events` is the run's log if an earlier host has crashed. The new one then has the
        same address and keys, so that the joined machines reconnect.
        """
        is_new_run = not past_events
        listen = job.listen
        has_drilled = False
        for event in past_events:
            if event["kind"] == "run":
                listen = event["endpoint"]
            elif event["kind"] == "fault":
                has_drilled = True

        keys = load_or_make_keys(run_folder, is_new_run, job.given_keys)
        own_names = local_agent_names(job) if job.engine.kind == "local" else ()
        admission = Admission.for_run(
            keys.join_key, run_folder, job.agents.key_minutes, is_new_run, own_names
        )
        host = cls(listen, keys, admission, JoinKey.read(run_folder / OWN_KEY_FILE))
        host._cleanups.callback(host._remove_keys, run_folder)
        host._log = log
        if job.backup_on:
            host.backup = BackupProvider(job, run_folder, log)
        if job.drill is not None:
            host._restart_after_s = job.drill.restart_after_s
            if not has_drilled:
                host._drill = DrillTimer(job.drill, job.seed)
        return host

    def offer_files(self, models: ModelOffer) -> ModelProvider:
        """Serve these pretrained models to the workers, and the backup if the job has one."""
        if self.backup is not None:
            self.backup.serve(self.broker)
        return ModelProvider(self.broker, models)

    def start_workers(
        self, workers: WorkerSupervisor, running_pids: Mapping[str, int] | None = None
    ) -> None:
        """Start the workers, or adopt those that have outlived an earlier host."""
        self.workers = workers
        if running_pids is None:
            workers.start(self.address)
        else:
            workers.adopt(self.address, running_pids)

    def poll(self, now_s: float) -> list[WorkerExit]:
        """Return the workers that have ended since the last call, and restart those that are due.

        This never waits, so both a plain loop and an asyncio task can call it.
        """
        if self.workers is None:
            return []
        restart_after_s = self._restart_after_s
        if restart_after_s is None:
            restart_after_s = self.workers.restart_after_s
        return list(self.workers.reap(now_s, restart_after_s))

    def kill(self, name: str) -> None:
        """Kill a worker that this host has started. `poll` reports its exit and restarts it."""
        if self.workers is not None:
            self.workers.kill(name)

    def follow_progress(self, fraction: float | None, now_s: float) -> None:
        """Carry out the job's drill when it is due. `fraction` is None for an endless run."""
        timer = self._drill
        if timer is None:
            return
        if timer.is_due(fraction or 0.0, now_s):
            self._drill = None
            self._log(events.FaultInjected(member=timer.drill.kill, action="kill -9"))
            self.kill(timer.drill.kill)
        elif fraction is None and timer.kill_at_s is None:
            self._drill = None
            self._log(events.RunWarning(text=ENDLESS_WARNING))

    def end_training(self) -> None:
        """Warn if the job's drill has not taken place, which it now never will."""
        if self._drill is not None:
            self._drill = None
            self._log(events.RunWarning(text=LATE_WARNING))

    def end_workers(self) -> None:
        """End the workers that this host has started, which frees their memory."""
        if self.workers is not None:
            self.workers.close()

    def close(self) -> None:
        """End the workers, and close the port. Calling it again does nothing."""
        with self._cleanups:
            self.end_workers()

    def _remove_keys(self, run_folder: Path) -> None:
        if not self.keeps_keys:
            remove_keys(run_folder)
