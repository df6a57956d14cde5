"""What the coordinators of one model, of separate tasks and of real ranks have in common."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping
from itertools import islice
from pathlib import Path
from typing import Any

from coterie.cluster.transport.control import messages
from coterie.cluster.transport.control.encoding import BadMessage
from coterie.cluster.transport.control.messages import SERVER, Hello, Stop, Welcome, WireMessage
from coterie.cluster.transport.control.sample_key import SampleKey
from coterie.config.job import Job
from coterie.config.user_code import digests
from coterie.rounds.coordinator.state.agents import AgentRecord, FailureDetector, torch_mismatch
from coterie.rounds.coordinator.state.membership import AgentRegistry
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData
from coterie.runs.checkpoints.file_data import FileData
from coterie.runs.checkpoints.staged_files import StagedFile, adopt
from coterie.runs.limits import INTERRUPTED, Limits
from coterie.runs.log import events
from coterie.runs.log.events import Offence, Record, RunWarning
from coterie.runs.patience import Patience
from coterie.runs.trained_time import TrainedTime

MAX_COMPARED_AGENTS = 8  # Later agents have been compared with these first ones too.


class BaseRun:
    """A run's job, clock, agents and outbox, and how it ends."""

    membership: AgentRegistry
    logs_samples = False  # whether the event log accounts for every sample
    has_transfer_graph = False  # whether the run ends by saving which learner has taught which

    def __init__(self, job: Job, num_agents: int) -> None:
        self.job = job
        self.num_agents = num_agents
        # The agents that the run starts; None means all.
        self.own_agents: Collection[str] | None = None
        self.visitors: set[str] = set()  # the remote agents that have tried to take part
        self.first_left_s: dict[str, float] = {}  # of those that have left before training began
        self.unawaited: set[str] = set()  # those of them for which the run no longer waits
        self.sample_key: SampleKey | None = None  # of a script
        self.start_files: dict[str, bytes] = {}  # the weights from which a script starts
        self.staging_folder: Path | None = None  # where local agents write large files
        self.source_files: Mapping[str, str] = {}  # the user's code, by path
        self.shipped_files: dict[str, str] = {}  # the part of it that agents are sent
        self.outbox = Outbox()
        self.now_s = self.started_s = self.training_began_s = 0.0
        self.elapsed_before_s = 0.0  # the time before a restart of the coordinator
        self.limits = Limits(job.until)
        self.patience = {"": Patience(job)}  # Separate tasks have one for each learner.
        self.stop_reason = ""  # why it ends early, with a checkpoint
        self.is_terminated = False  # whether SIGTERM has stopped it, and not Ctrl-C or a request
        self.is_save_requested = False  # separate tasks ignore this, as they are saved continually
        self.failure = self.failure_traceback = ""  # a traceback is kept only for the user's code
        self.is_restart_planned = False  # whether the scripts restart although nothing has failed
        self.is_model_lost = False  # no living agent holds the trained model
        self.has_agent_left = False  # whether the last agent that went had asked to leave
        self.trained = TrainedTime()
        self.is_auto_resumed = False  # the run has restarted by itself after losing the model
        self.is_ending = False  # all agents were asked to stop
        self.last_saving_s = 0.0  # when an agent last sent or wrote a part of its state
        self.has_sent_sigterm = False  # to the handlers of scripts; no checkpoint may follow
        self.is_abandoned = False  # it has ended without waiting for stuck agents
        self.has_script_finished = False  # It has reached its last line without an interruption.
        self.is_done = False

    @property
    def is_suspending(self) -> bool:
        """Whether a pool has stopped the run, whose script must not take that for its end."""
        return self.job.is_queued_script and self.stop_reason == INTERRUPTED

    @property
    def is_parked(self) -> bool:
        """Whether the agents have left in order, and the run continues once another one joins."""
        return self.is_model_lost and self.has_agent_left

    def trained_field(self, elapsed_s: float) -> float:
        """Return `trained_s` for a `progress` event. Only a limit in minutes needs it."""
        return self.trained.total_s(elapsed_s) if "minutes" in self.job.until else events.OPTIONAL

    def restore_patience(self, run_folder: Path, meta: Mapping[str, Any] | None) -> None:
        """Count the evaluations up to a checkpoint, or all if the agents have trained on."""
        for name, patience in self.patience.items() if self.job.has_patience else ():
            steps = {"": meta.get("num_steps", 0), **meta.get("steps", {})} if meta else {}
            patience.restore(run_folder, math.inf if meta is None else steps.get(name, 0))

    def is_remote(self, name: str) -> bool:
        """Return whether an agent joined by itself, instead of being started by the run."""
        return name != SERVER and self.own_agents is not None and name not in self.own_agents

    def is_local(self, name: str) -> bool:
        """Return whether the run has started an agent on this machine, with its own key."""
        return name in (self.own_agents or ())

    def staged_file(self, name: str, token: str) -> StagedFile | None:
        """Take a local agent's staged file, or return None if it is missing."""
        if self.staging_folder is None or not self.is_local(name):
            raise BadMessage(f"{name} offered a staged file, which only local agents may do.")
        return adopt(self.staging_folder, token)

    def is_fenced(self, hello: Hello) -> bool:
        """Return whether this is a server that has been replaced."""
        return hello.name == SERVER and hello.pid in self.membership.server.fenced_pids

    def admit(self, hello: Hello, state: str, num_files: int = 0) -> AgentRecord:
        """Register an agent, compare its PyTorch with the others', log it, and send it the job.

        Call this once the coordinator has decided that the agent may take part.

        Args:
            hello: The agent's introduction. It replaces the record of an agent with the same name.
            state: The state that the event log shows, such as "joined" or "returned".
            num_files: The number of state files that the caller sends after the job.
        """
        members = self.membership.members
        others = [other.hello for other in islice(members.values(), MAX_COMPARED_AGENTS)]
        if warning := torch_mismatch(hello, others):
            self.outbox.warn_once(warning)
        agent = AgentRecord(hello, FailureDetector(self.now_s))
        members[hello.name] = agent
        if self.is_remote(hello.name):
            self.visitors.add(hello.name)
        event = events.Agent(member=hello.name, state=state, cores=hello.cores, pid=hello.pid)
        self.outbox.log(event)
        self.outbox.send(hello.name, self.make_welcome(hello.name, num_files))
        return agent

    def make_welcome(self, name: str = "", num_files: int = 0) -> Welcome:
        """Return the message that gives a new agent the job. `num_files` state files follow it."""
        key = self.sample_key
        gets_samples = self.job.share_data or not self.is_remote(name)
        return Welcome(
            sample_key=(key.public, key.private if gets_samples else "") if key else None,
            job=self.job.model_dump(by_alias=True, mode="json"),
            num_files=num_files,
            code_digests=digests(self.source_files),
            source_files=self.shipped_files,
            staging_folder=str(self.staging_folder or "") if self.is_local(name) else "",
        )

    def expel(self, name: str, reason: str, is_mismatch: bool = False) -> None:
        """Stop and evict an agent that has sent invalid messages, or whose machine differs."""
        reason = reason.removeprefix(f"{name}: ")  # The event has its own field for the name.
        self.outbox.log(events.Offence(member=name, reason=reason))
        self.outbox.send(name, Stop(reason=reason, at_once=True, is_mismatch=is_mismatch))
        self.outbox.evicted.append(name)

    def announce_back_off(self, name: str) -> None:
        """If an agent is set aside, tell it and the user why, and when it is tried again."""
        if self.membership.is_set_aside(name, self.now_s):
            back_off = self.membership.back_offs[name]
            retry_s = back_off.until_s - self.now_s
            self.outbox.send(name, messages.SetAside(reason=back_off.reason, retry_s=retry_s))
            reason = f"{back_off.reason} It is tried again in {retry_s:.0f} s."
            self.outbox.log(events.Agent(member=name, state="set aside", reason=reason))

    def send_to_all(self, message: WireMessage) -> None:
        """Send a message to every connected agent, and to the server."""
        for name in self.membership.connected_names:
            self.outbox.send(name, message)

    def send_sigterm(self) -> bool:
        """Call the handlers of an interrupted run's scripts, and return whether there are any."""
        members = self.membership.members
        names = [name for name, each in members.items() if each.heartbeat.handles_sigterm]
        if self.has_sent_sigterm or self.stop_reason != INTERRUPTED or not names:
            return False
        self.has_sent_sigterm = True
        for name in names:
            self.outbox.send(name, messages.DeliverSigterm())
        return True

    def fail(self, reason: str) -> None:
        """End the run at once. Earlier checkpoints are kept."""
        if not self.failure and not self.is_done:
            self.failure = reason
            if not (self.is_parked or self.is_restart_planned):
                self.outbox.log(events.Error(text=reason))
            self.send_to_all(Stop(reason=reason, at_once=True, should_rejoin=self.is_model_lost))
            self.is_done = True

    # -- defaults for what only some kinds of run have --------------------------------------------

    @property
    def num_committed_samples(self) -> int:
        """The samples of all committed rounds, or 0 if the run has no rounds."""
        return 0

    @property
    def last_logged_round(self) -> float:
        """The last round whose samples are in the event log, or infinity if none are logged."""
        return math.inf

    @property
    def can_relaunch(self) -> bool:
        """Whether the run has a script that has taken no step, and so may still change its mode."""
        return False

    @property
    def shares_batches(self) -> bool:
        """Whether the run has a script whose batches the agents share."""
        return False

    @property
    def main_agent(self) -> str:
        """The agent that runs the main process of a script with shared batches, or ""."""
        return ""

    @property
    def script_end_reason(self) -> str:
        """Why a script with shared batches has ended its training, or "" if it has not."""
        return ""

    @property
    def is_folder_idle(self) -> bool:
        """Whether another machine's files may now replace those that the script has written."""
        return True  # With shared batches, only the main process sends files.

    def is_training_on(self, name: str) -> bool:
        """Return whether an agent of a script may have contributed to the model."""
        return name in self.membership.members

    def has_final_weights(self, name: str) -> bool:
        """Return whether an agent holds the weights of the run's one model at its end."""
        return False

    def connect_files(
        self, exchange: Callable[[int, Collection[str]], bool], outdated: Callable[[], list[str]]
    ) -> None:
        """Receive the methods of `FolderHub`, which only real ranks call between their attempts."""


class BaseCoordinator[RunT: BaseRun](ABC):
    """What all coordinators do about lost agents, invalid messages and requests to stop."""

    run: RunT

    @abstractmethod
    def handle_loss(self, name: str, reason: str, now_s: float) -> None:
        """Continue without an agent or a server that has failed."""

    @abstractmethod
    def summary(self) -> events.Summary:
        """Return the results of the run."""

    @abstractmethod
    def _advance(self) -> None:
        """Continue the run as far as its current state allows."""

    def restore_agreements(self, past_events: Iterable[Mapping[str, Any]]) -> None:
        """Adopt what the agents of a script with shared batches have agreed on before a restart."""
        return  # Other kinds of runs have no agreements.

    def reject(self, name: str, reason: str, now_s: float) -> None:
        """Continue without an agent that has sent an invalid message."""
        reason = reason.removeprefix(f"{name}: ")  # The events name the agent themselves.
        self.run.expel(name, reason)
        self.handle_loss(name, reason, now_s)

    def confirm_loss(self, name: str, reason: str, since_s: float, now_s: float) -> bool:
        """Check whether an agent that its engine cannot reach is lost. Return False if unclear."""
        agent = self.run.membership.find(name)
        is_lost = agent is not None and agent.detector.confirms_loss(since_s, now_s)
        if is_lost:
            self.run.outbox.evicted.append(name)
            self.handle_loss(name, reason, now_s)
        return is_lost is not None

    def stop(self, reason: str) -> None:
        """End the run with a checkpoint, after the work in progress."""
        self.run.stop_reason = self.run.stop_reason or reason
        self._advance()


class Outbox:
    """Messages, events, files and evictions, which the engine carries out and then clears.

    >>> outbox = Outbox()
    >>> outbox.log(RunWarning(text="slow disk"))
    >>> outbox.events
    [('warning', {'text': 'slow disk'})]
    """

    def __init__(self) -> None:
        self.messages: list[tuple[str, messages.WireMessage]] = []  # with the recipient's name
        self.events: list[tuple[str, dict[str, Any]]] = []
        self.checkpoints: list[CheckpointData] = []
        self.best_weights: list[tuple[str, FileData]] = []  # with the names of their files
        self.evicted: list[str] = []  # agents whose processes are to be ended
        self._logged_warnings: set[str] = set()

    def send(self, name: str, message: messages.WireMessage) -> None:
        """Send a message to one agent."""
        self.messages.append((name, message))

    def log(self, event: Record) -> None:
        """Add an event for the run's log."""
        self.events.append((event.kind, event.fields()))

    def warn_once(self, text: str, is_note: bool = False) -> None:
        """Log a warning or a note, unless it was logged before."""
        if text not in self._logged_warnings:
            self._logged_warnings.add(text)
            self.log(events.Note(text=text) if is_note else RunWarning(text=text))

    def log_problem(self, message: messages.Rejection | messages.DataWarning) -> None:
        """Log a rejected contribution, or a data warning unless it was logged before."""
        if isinstance(message, messages.Rejection):
            self.log(Offence(member=message.member, reason=message.reason))
        else:
            self.warn_once(message.text, message.is_note)

    def clear(self) -> None:
        """Empty the outbox after the engine has carried it out."""
        for done in (self.messages, self.events, self.evicted):
            done.clear()
        self.checkpoints.clear()
        self.best_weights.clear()
