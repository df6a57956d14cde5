"""The messages between agents and the coordinator: typed, validated on arrival, never pickled.
Orders carry the group version that they were given in, so that outdated ones are recognised.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field, model_validator

from coterie.config.best_metric import WantedWeights
from coterie.config.trackers import TrackerName
from coterie.leases import MIN_MEMBER_SAMPLES, EpochPart, Lease, Span, cut_block
from coterie.runs.signature import Signature
from coterie.transport.control.data_fingerprint import DataFingerprint
from coterie.transport.control.message_base import (
    Count,
    Endpoint,
    FilePath,
    LayerFields,
    NonNegative,
    Positive,
    PositiveCount,
)
from coterie.transport.control.message_base import WireMessage as WireMessage

CHUNK_BYTES = 1 << 16  # a slow link sends it between two heartbeats
MAX_CHUNK_BYTES = 1 << 20
ChunkBytes = Annotated[int, Field(gt=0, le=MAX_CHUNK_BYTES)]

SERVER = "hub"  # the parameter server's name, as stored in event logs

HEARTBEAT_S = 0.5  # between an agent's heartbeats


OUT_OF_MEMORY = "out of memory"


# -- state files -----------------------------------------------------------------------------------


class StateChunk(WireMessage):
    """Chunk `index` of `total` of a state file; both sides send it."""

    kind: Literal["state-chunk"] = "state-chunk"
    ticket: int  # the round of the request; -1 for a checkpoint that a run resumes from
    file: FilePath
    index: int = Field(ge=0)
    total: int
    blob: bytes = Field(default=b"", exclude=True, repr=False)

    @model_validator(mode="after")
    def _check_index(self) -> StateChunk:
        if self.index >= self.total:
            raise ValueError(f"expected an index below {self.total}, found {self.index}")
        return self


class StateCopied(WireMessage):
    """The state is copied, which paused training for `pause_s`; its chunks follow."""

    kind: Literal["state-copied"] = "state-copied"
    ticket: int
    pause_s: NonNegative


class SendState(WireMessage):
    """Send the member's state."""

    kind: Literal["send-state"] = "send-state"
    group_version: int
    ticket: int
    includes_model: bool
    next_epoch: int | None = None  # where training is over; then these are as in `Block`
    epoch_loss: float | None = None
    epoch_scores: dict[str, float] = Field(default_factory=dict)
    held_frozen: str = ""  # digest of the frozen weights that need not be sent
    chunk_bytes: ChunkBytes = CHUNK_BYTES


# -- agent to coordinator ------------------------------------------------------------------------


class Hello(WireMessage):
    """An agent or the parameter server asks to join."""

    kind: Literal["hello"] = "hello"
    name: str
    pid: Count
    cores: Positive
    memory_bytes: Count
    device: str
    endpoint: Endpoint  # of its address store; of the parameter server, where it listens
    torch_version: str = ""
    machine_id: str = ""  # tells apart machines in separate networks that share an address
    version: str = ""  # of Coterie


class TaskReady(WireMessage):
    """The task is built."""

    kind: Literal["task-ready"] = "task-ready"
    names: tuple[str, ...]  # of the parameters
    shapes: tuple[tuple[Count, ...], ...]
    num_train: PositiveCount
    needs_closure: bool
    order_digest: int = 0  # differs where samples are ordered differently
    batch: PositiveCount | None = None  # samples per step of all agents, if a user's loop sets it
    # with several data sources: the tasks that share one, and its number of samples
    sources: tuple[tuple[tuple[str, ...], Count], ...] = ()
    rates_fall: bool = False  # learning rates decay, so later steps cannot undo an overshoot
    schedule_follows: Literal["nothing", "loss", "scores"] = "nothing"  # of each epoch
    signature: Signature = Signature()  # for those who use the model
    data: DataFingerprint | None = None  # of a script's training data


class JobRefused(WireMessage):
    """This agent cannot run the job."""

    kind: Literal["job-refused"] = "job-refused"
    reason: str
    traceback: str = ""  # of the user's code, if it raised


class Heartbeat(WireMessage):
    """The sender is alive; both sides send it."""

    kind: Literal["heartbeat"] = "heartbeat"
    computing_s: NonNegative = 0.0  # how long an agent's current computation has taken so far
    memory_bytes: Count = 0  # resident in an agent's process


class StepProfile(WireMessage):
    """Times of single steps and the memory that they used."""

    kind: Literal["step-profile"] = "step-profile"
    timings: tuple[tuple[PositiveCount, Positive], ...]  # (batch size, seconds)
    fixed_bytes: Count
    bytes_per_sample: NonNegative
    chain: tuple[LayerFields, ...] = ()  # if the model is sequential
    cores: NonNegative | None = None  # granted during the measurement, see RoundReport
    warning: str = ""  # why the measurement may be inaccurate
    frozen_digest: str = ""  # of the weights that are not trained, if there are many
    frozen_bytes: Count = 0


class LinkMeasurements(WireMessage):
    """Measured links from this member: (peer, latency in s, bytes per s)."""

    kind: Literal["link-measurements"] = "link-measurements"
    group_version: Count
    links: tuple[tuple[str, NonNegative, Positive], ...]


class HostReachability(WireMessage):
    """Which of the hosts in `ProbeHosts` accepted a connection."""

    kind: Literal["host-reachability"] = "host-reachability"
    hosts: dict[str, bool]


class RoundAborted(WireMessage):
    """A synchronisation was aborted; the member keeps its contribution for the next group."""

    kind: Literal["round-aborted"] = "round-aborted"
    group_version: Count


class GroupFormed(WireMessage):
    """The member has connected to the group; its last committed round is `round`."""

    kind: Literal["group-formed"] = "group-formed"
    group_version: Count
    round: Count
    last_valid_round: Count = 0  # up to which orders of earlier groups still hold
    has_restored_state: bool
    seconds: NonNegative


class RoundReport(WireMessage):
    """What a member did in rounds `first_round` to `last_round`."""

    kind: Literal["round-report"] = "round-report"
    group_version: Count
    first_round: Count
    last_round: Count
    cohort: tuple[str, ...]  # the members that contributed
    num_samples: Count
    num_steps: Count
    loss: float
    compute_s: NonNegative
    exchange_s: NonNegative
    regroup_gap_s: NonNegative = 0.0  # between the commits before and after a change of membership
    # of the last round: |own|², |agreed|², own·agreed, own samples, their fraction of all weight
    norms: tuple[float, float, float, float, float] | None = None
    compute_timings: tuple[tuple[Count, Count, NonNegative], ...] = ()  # latest (samples, steps, s)
    cores: NonNegative | None = None  # cores at full clock that the machine grants now, if known
    digest: int | None = None  # of the agreed state after the last round, if requested
    edits_gradients: bool = False  # whether the user's own loop changes gradients before a step
    cpu_s: NonNegative | None = None  # of the agent's process, since its report before
    learning_rate: float | None = None  # of the first parameter group


class Reconnected(WireMessage):
    """An agent introduces itself to a restarted coordinator, with its state and reports."""

    kind: Literal["reconnected"] = "reconnected"
    hello: Hello
    ready: TaskReady
    group_version: Count
    round: Count
    reports: tuple[RoundReport, ...]


class RoundSkipped(WireMessage):
    """The member's contribution was not finite, so it contributes nothing to this round."""

    kind: Literal["round-skipped"] = "round-skipped"
    round: Count
    reason: str
    num_in_a_row: Count


class Rejection(WireMessage):
    """The parameter server rejected what a member sent."""

    kind: Literal["rejection"] = "rejection"
    member: str
    reason: str


class Scores(WireMessage):
    """Metrics of the agreed model on held-out data after `round`."""

    kind: Literal["scores"] = "scores"
    round: Count
    metrics: dict[str, float]
    seconds: NonNegative
    has_best_weights: bool = False  # which follow as chunks of a file


class RunFailed(WireMessage):
    """The run cannot continue."""

    kind: Literal["run-failed"] = "run-failed"
    reason: str
    traceback: str = ""  # of the user's script, if it raised


class UserEpochStarted(WireMessage):
    """The user's own loop has started this epoch, so its samples can be leased."""

    kind: Literal["user-epoch-started"] = "user-epoch-started"
    data_epoch: Count


class UserLoopEnded(WireMessage):
    """The user's own loop has ended and takes no more batches."""

    kind: Literal["user-loop-ended"] = "user-loop-ended"


class ScriptOutput(WireMessage):
    """A line that the user's own loop printed."""

    kind: Literal["script-output"] = "script-output"
    text: str


class DataWarning(WireMessage):
    """A problem with the agent's data that does not stop the run."""

    kind: Literal["data-warning"] = "data-warning"
    text: str


class Goodbye(WireMessage):
    """The agent leaves on purpose."""

    kind: Literal["goodbye"] = "goodbye"
    reason: str = ""  # empty if the coordinator asked it to leave


class LeaveRequest(WireMessage):
    """The agent has received SIGTERM, and works on until it is dismissed."""

    REASON: ClassVar[str] = "it received SIGTERM"

    kind: Literal["leave-request"] = "leave-request"


# -- coordinator to agent --------------------------------------------------------------------------


class Dismissal(WireMessage):
    """The run no longer needs an agent that has asked to leave."""

    kind: Literal["dismissal"] = "dismissal"


class Welcome(WireMessage):
    """The agent is admitted."""

    kind: Literal["welcome"] = "welcome"
    job: dict[str, Any]
    num_files: int = 0  # state files that follow, to resume from
    code_digests: dict[str, str] = Field(default_factory=dict)  # of the user's files, by path
    source_files: dict[str, str] = Field(default_factory=dict)  # their text, if it is shipped


class WhoAreYou(WireMessage):
    """The coordinator does not know the sender, which should introduce itself."""

    kind: Literal["who-are-you"] = "who-are-you"
    at_once: bool = True


class ProbeSteps(WireMessage):
    """Time single steps of these batch sizes on a copy of the model, for `seconds` each."""

    kind: Literal["probe-steps"] = "probe-steps"
    batch_sizes: tuple[int, ...]
    seconds: float
    cuts: tuple[str, ...] = ()  # of the requested pipeline, whose stages are timed too


class EndProbe(WireMessage):
    """Others wait: report what is timed so far, where steps are long."""

    kind: Literal["end-probe"] = "end-probe"


class ProbeHosts(WireMessage):
    """Try to connect to these hosts."""

    kind: Literal["probe-hosts"] = "probe-hosts"
    endpoints: dict[str, str]  # of an address store on each, by host


class Membership(WireMessage):
    """The members from now on; `at_once` aborts a synchronisation of the previous group."""

    kind: Literal["membership"] = "membership"
    version: int
    members: tuple[str, ...]
    store_endpoint: str  # of the first member's address store
    spare_store_endpoint: str = ""  # of the second member's, in case the first one dies
    devices: tuple[str, ...] = ()  # of the members, as in `Hello`
    server_address: str = ""  # of the parameter server, if the group uses it
    is_asynchronous: bool = False  # whether members synchronise with the server only
    names: tuple[str, ...] = ()  # of the parameters, as the server builds no model
    shapes: tuple[tuple[int, ...], ...] = ()
    strategy: str = ""  # that the server carries out
    needs_equal_optimizers: bool = False  # as all will step on the same gradient
    last_issued_round: int = 0  # which a server that was started later has not received
    at_once: bool = False
    discards_work: bool = False  # whether the receiver drops what it has of unfinished rounds
    only_probes: bool = False  # the group measures its links and no more: no state is sent


class FinishSync(WireMessage):
    """Wait for a synchronisation that overlaps with local steps, and report."""

    kind: Literal["finish-sync"] = "finish-sync"
    group_version: int


class ProbeLinks(WireMessage):
    """Measure the link to every other member, one pair at a time."""

    kind: Literal["probe-links"] = "probe-links"
    group_version: int


class Block(WireMessage):
    """The next rounds: positions of samples, shares of the members, and the strategy."""

    kind: Literal["block"] = "block"
    term: int  # the group version
    first_round: int
    data_epoch: int
    spans: tuple[Span, ...]
    shares: dict[str, int]
    every: int  # steps per round
    strategy: str
    batch: int | None = None  # of every member, if members differ in steps and not in batch size
    epoch_loss: float | None = None  # mean loss of the previous epoch, for ReduceLROnPlateau
    epoch_scores: dict[str, float] = Field(default_factory=dict)  # of its end, if awaited
    trust: dict[str, float] = Field(default_factory=dict)  # weights of samples, by member, if not 1
    digest: bool = False  # whether to report a digest of the state after the last round
    tells: int = 0  # the round after which all report; 0: the last one
    parts: tuple[EpochPart, ...] = ()  # of the positions, with owners, if not all own everything
    least: int = MIN_MEMBER_SAMPLES  # samples per member, where others can take them over
    hands_out: bool = True  # whether gradients are reduced as they are computed, or all at the end

    @cached_property
    def rounds(self) -> Sequence[dict[str, Lease]]:
        """Each round's leases by member, in order."""
        return cut_block(self.spans, self.shares, self.every, self.batch, self.parts, self.least)


class Evaluate(WireMessage):
    """Score the agreed model on held-out data, and send its weights if they are the best."""

    kind: Literal["evaluate"] = "evaluate"
    group_version: int
    wanted: WantedWeights | None = None
    holds_best: bool = False  # whether they wait for the next SendState or Membership
    held_frozen: str = ""  # see SendState
    chunk_bytes: ChunkBytes = CHUNK_BYTES


class OfferEpoch(WireMessage):
    """All earlier epochs are complete; report whether the user's own loop starts this one."""

    kind: Literal["offer-epoch"] = "offer-epoch"
    group_version: int
    data_epoch: int
    epoch_loss: float | None = None


class Stop(WireMessage):
    """Leave the run; `at_once` aborts a synchronisation."""

    kind: Literal["stop"] = "stop"
    reason: str
    at_once: bool = False
    should_rejoin: bool = False  # as a new agent: the run continues from its checkpoint


# -- user scripts and user errors ------------------------------------------------------------------


class SharedValue(WireMessage):
    """A value of one script for the others; the coordinator answers with that of the first.

    Repeated until the answer comes, since the first agent may have left.
    """

    kind: Literal["shared-value"] = "shared-value"
    key: str  # the same on all agents
    value: str  # as JSON


class TrackersWanted(WireMessage):
    """The script has named experiment trackers in `coterie.join`."""

    kind: Literal["trackers-wanted"] = "trackers-wanted"
    trackers: list[TrackerName]


class ScriptEndedEarly(WireMessage):
    """The user's script ended before it received a batch."""

    kind: Literal["script-ended-early"] = "script-ended-early"
    reason: str = ""  # the exception; empty if it ended normally
    output: str = ""  # its traceback, or what it printed


class CodeRaised(WireMessage):
    """The user's own code raised an exception. The agent keeps its state, and awaits orders."""

    kind: Literal["code-raised"] = "code-raised"
    reason: str  # the exception in one line
    remedy: str = ""  # what to do about it, if that is known
    traceback: str = ""
    place: str  # where it was raised: the same on all agents if the code is at fault
    is_certain_elsewhere: bool = False  # whether other agents will raise it too, perhaps late
    # Of the batch that did not fit into memory; 0 if unknown, None where none was in progress.
    fitting_fraction: NonNegative | None = None


_BY_KIND = Field(discriminator="kind")
AgentMessage = Annotated[
    Hello | TaskReady | JobRefused | Heartbeat | StepProfile | HostReachability | LinkMeasurements
    | RoundAborted | GroupFormed | RoundReport | Scores | RoundSkipped | Rejection | RunFailed
    | StateCopied | StateChunk | Reconnected | UserEpochStarted | UserLoopEnded | ScriptOutput
    | DataWarning | Goodbye | LeaveRequest | SharedValue | ScriptEndedEarly | TrackersWanted
    | CodeRaised,
    _BY_KIND,
]  # fmt: skip
CoordinatorMessage = Annotated[
    Welcome | WhoAreYou | ProbeSteps | EndProbe | ProbeHosts | Membership | ProbeLinks | Block
    | FinishSync | Evaluate | OfferEpoch | SendState | Stop | StateChunk | Heartbeat | Dismissal
    | SharedValue,
    _BY_KIND,
]  # fmt: skip
