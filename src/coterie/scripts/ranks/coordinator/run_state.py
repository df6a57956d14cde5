"""The coordinator's state for real ranks: the agents, the current attempt and the last snapshot."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field

from coterie.cluster.transport.control.file_chunks import FileAssembler
from coterie.cluster.transport.control.file_offers import FileOffer
from coterie.cluster.transport.control.messages import StateChunk
from coterie.cluster.transport.control.rank_messages import (
    RankExit,
    RankOrder,
    RanksSaved,
    RankStatus,
    TrainedSoFar,
)
from coterie.config.job import Job
from coterie.machine.network.addresses import host_of, is_loopback
from coterie.rounds.coordinator.state.base_run import BaseRun
from coterie.rounds.coordinator.state.membership import AgentRegistry
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData, ResumeState
from coterie.runs.checkpoints.file_data import FileData
from coterie.runs.folder.written_files import timestamp_ns
from coterie.runs.limits import RecentSpeed
from coterie.runs.log import events


@dataclass
class Attempt:
    """One start of all ranks."""

    number: int
    ranks: Mapping[str, list[int]]  # by agent
    orders: Mapping[str, RankOrder] = field(default_factory=dict)
    exits: dict[int, RankExit] = field(default_factory=dict)  # in the order of their arrival
    lost_agents: list[str] = field(default_factory=list)
    began_unix_s: float = field(default_factory=lambda: timestamp_ns() / 1e9)
    failed_at_s: float | None = None
    first_step_s: float | None = None
    stop_reason: str = ""
    num_save_requests: int = 0
    has_saved_end: bool = False  # whether rank 0 has sent the state at the end of its script
    leaving_agents: set[str] = field(default_factory=set)  # have received SIGTERM
    dismissed_agents: set[str] = field(default_factory=set)  # have then left in order
    stepped_s: float | None = None  # when rank 0 last reported a step
    step_s: float = 0.0  # the time between its last two reports
    chunks: FileAssembler = field(default_factory=FileAssembler)
    staged: dict[str, FileData] = field(default_factory=dict)

    def agent_of(self, rank: int) -> str:
        """Return the agent that runs a rank."""
        return next(name for name, ranks in self.ranks.items() if rank in ranks)


@dataclass
class Dials:
    """A test of the connections between the agents, which follows a failure of the network."""

    is_due: bool = False
    until_s: float | None = None  # set once the requests are sent
    awaited: set[str] = field(default_factory=set)
    failed: set[tuple[str, str]] = field(default_factory=set)


class RanksRun(BaseRun):
    """A run of real ranks."""

    def __init__(self, job: Job, num_agents: int, resume: ResumeState | None) -> None:
        super().__init__(job, num_agents)
        self.membership = AgentRegistry()
        self.statuses: dict[str, RankStatus] = {}  # of the agents that are ready
        self.attempt: Attempt | None = None  # None while no rank runs
        self.num_attempts = self.num_failures = 0
        self.dials = Dials()
        self.dialled_for: object = None  # the attempt and the agents of the last test
        # Given an attempt and its remote agents, it returns whether they have the script's files.
        self.exchange_files: Callable[[int, Collection[str]], bool] = lambda attempt, names: True
        self.outdated_files: Callable[[], list[str]] = list  # see FolderHub
        self.home = ""  # the agent of rank 0
        self.rank_bytes: dict[str, int] = {}  # the peak memory of a rank, by type of device
        self.max_ranks: dict[str, int] = {}  # of agents that have run out of memory
        self.proven: set[str] = set()  # the agents on which the script has trained
        self.has_begun = False
        self.may_skip = True  # until a restarted script has failed to skip its finished steps
        self.restore_from = job.restore_from
        self.is_resumed = resume is not None
        self.first_step_unix_s: float | None = None  # also that of a run which is resumed
        self.end_reason = ""
        self.notes: list[str] = []  # for the summary
        self.progress = TrainedSoFar()
        self.snapshot: CheckpointData | None = None
        if resume is not None and resume.meta.get("is_restorable", True):
            self.snapshot = CheckpointData(resume.meta["num_steps"], resume.files, resume.meta)
            self.progress = TrainedSoFar(num_steps=self.snapshot.step)
        self._speed = RecentSpeed()
        self._said: set[str] = set()

    @property
    def can_relaunch(self) -> bool:
        return not self.has_begun

    def is_training_on(self, name: str) -> bool:
        attempt = self.attempt
        return attempt is not None and attempt.first_step_s is not None and name in attempt.ranks

    @property
    def is_folder_idle(self) -> bool:
        return self.attempt is None or self.is_done

    def connect_files(
        self, exchange: Callable[[int, Collection[str]], bool], outdated: Callable[[], list[str]]
    ) -> None:
        self.exchange_files = exchange
        self.outdated_files = outdated

    def say_once(self, event: events.ScriptMode | events.RunWarning) -> None:
        """Log a note or a warning, unless it is empty or was logged before."""
        if event.text and event.text not in self._said:
            self._said.add(event.text)
            self.outbox.log(event)

    def device_type(self, name: str) -> str:
        """Return the type of a connected agent's device."""
        return self.membership.members[name].hello.device.partition(" ")[0]

    # -- progress ---------------------------------------------------------------------------------

    @property
    def elapsed_s(self) -> float:
        """The time since the first step."""
        return self.now_s - self.training_began_s

    def done(self) -> dict[str, float]:
        """Return the known figures that `until` can limit."""
        minutes = self.trained.total_s(self.elapsed_s) / 60 if self.has_begun else 0.0
        epochs = {} if self.progress.num_epochs is None else {"epochs": self.progress.num_epochs}
        return {"steps": self.progress.num_steps, "minutes": minutes, **epochs}

    def reached_limit(self) -> str:
        """Return why the run ends, or "". The ranks count steps and epochs themselves."""
        return self.end_reason or self.limits.reached({"minutes": self.done()["minutes"]})

    def record_progress(self, attempt: Attempt, progress: TrainedSoFar) -> None:
        """Log the progress of rank 0, and what its first step has shown about the script."""
        if not self.has_begun:
            self.has_begun = True
            self.training_began_s = self.now_s
            self.first_step_unix_s = self.first_step_unix_s or timestamp_ns() / 1e9
            size = progress.global_batch_size
            text = f"{size:,}" if size else f"{self.job.num_ranks} times that of one rank"
            self.say_once(events.ScriptMode(text=f"The global batch size is {text}."))
        if attempt.first_step_s is None:
            attempt.first_step_s = attempt.stepped_s = self.now_s
            self.proven.update(attempt.ranks)
            for name in attempt.ranks.keys() & self.membership.back_offs.keys():
                self.membership.back_offs[name].working_since_s = self.now_s
        if (reason := progress.why_not_restorable) and not progress.has_passed_over:
            self.snapshot = None
            remedy = "After a failure, the script starts again and must load its own checkpoint."
            self.say_once(events.ScriptMode(text=f"{reason} {remedy}"))
        if progress.num_steps != self.progress.num_steps:
            attempt.step_s = self.now_s - (attempt.stepped_s or self.now_s)
            self.progress = progress
            attempt.stepped_s = self.now_s
            self.outbox.log(self._progress_event())
        self.progress = progress

    def _progress_event(self) -> events.Progress:
        progress = self.progress
        samples = self.progress.num_samples
        return events.Progress(
            steps=progress.num_steps,
            loss=progress.loss,
            per_s=None if samples is None else self._speed.update(self.now_s, samples),
            elapsed_s=self.elapsed_s,
            trained_s=self.trained_field(self.elapsed_s),
            can_resume=not progress.why_not_restorable,
            epochs=events.OPTIONAL if progress.num_epochs is None else progress.num_epochs,
            samples=samples,
            fraction=self.limits.fraction(self.done()),
            eta_s=self.limits.time_left_s(self.now_s, self.done()),
        )

    def summary(self) -> events.Summary:
        """Return the results. The script reports its metrics itself."""
        return events.Summary(
            metrics={},
            accuracy=None,
            seconds=self.now_s - self.started_s,
            agents=self.num_agents,
            ranks=self.job.num_ranks,
            rank_bytes=self.rank_bytes.get("cpu", events.OPTIONAL),
            steps=self.progress.num_steps,
            epochs=int(self.progress.num_epochs or 0),
            kills_survived=self.num_failures,
            notes=[*dict.fromkeys(self.notes)],
        )

    def is_on_loopback(self, name: str) -> bool:
        """Return whether other machines cannot connect to an agent, as behind a tunnel."""
        return is_loopback(host_of(self.membership.members[name].hello.endpoint))

    # -- snapshots --------------------------------------------------------------------------------

    def add_file(self, attempt: Attempt, message: StateChunk | FileOffer) -> None:
        """Add a part of the snapshot that the agent of rank 0 is sending."""
        if isinstance(message, StateChunk):
            attempt.chunks.add(message)
        elif (staged := self.staged_file(self.home, message.token)) is not None:
            attempt.staged[message.file] = staged

    def add_snapshot(self, attempt: Attempt, saved: RanksSaved) -> None:
        """Turn the received files into a checkpoint, if all of them have arrived."""
        received: dict[str, FileData] = {**attempt.chunks.files, **attempt.staged}
        attempt.chunks = FileAssembler()
        attempt.staged = {}
        if not received.keys() >= set(saved.files):
            text = f"The checkpoint of step {saved.num_steps:,} was lost on its way from rank 0."
            self.outbox.log(events.RunWarning(text=text))
            return
        meta = {
            "num_epochs": int(self.progress.num_epochs or 0),
            **saved.meta,
            **{"round": saved.num_steps, "num_steps": saved.num_steps, "num_train": 0, "free": {}},
            "job": self.job.model_dump(by_alias=True, mode="json"),
            "has_real_ranks": True,
        }
        data = CheckpointData(saved.num_steps, {n: received[n] for n in saved.files}, meta)
        self.outbox.checkpoints.append(data)
        attempt.has_saved_end = bool(meta.pop("is_end", False))
        is_restorable = meta.get("is_restorable", True) and not self.progress.why_not_restorable
        if is_restorable or not self.progress.has_passed_over:
            self.snapshot = data if is_restorable else None
