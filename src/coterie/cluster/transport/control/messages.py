"""The messages between agents and the coordinator, which are validated on arrival and not pickled.

An order carries the group version in which it was given, so that outdated orders are recognised.

Runs of separate tasks have no groups or rounds. Their agents are assigned learners instead.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from typing import Annotated, Any, ClassVar, Literal, NamedTuple

from pydantic import Field, model_validator

from coterie.cluster.transport.control.data_fingerprint import DataFingerprint
from coterie.cluster.transport.control.file_offers import (
    FileOffer,
    OfferClosed,
    OfferWeights,
    PieceRequest,
)
from coterie.cluster.transport.control.message_base import (
    Count,
    Endpoint,
    FilePath,
    LayerFields,
    NonNegative,
    Positive,
    PositiveCount,
)
from coterie.cluster.transport.control.message_base import WireMessage as WireMessage
from coterie.cluster.transport.control.script_barriers import ScriptBarriers
from coterie.cluster.transport.control.step_losses import StepPart
from coterie.cluster.transport.control.timed_messages import ScaledRound, TrainedEpoch
from coterie.config.best_metric import WantedWeights
from coterie.config.trackers import TrackerName
from coterie.leases import (
    MAX_CHUNKS,
    MIN_MEMBER_SAMPLES,
    EpochPart,
    Lease,
    Span,
    cut_block,
)
from coterie.machine.processes.activity_meter import Activity
from coterie.runs.comparison import BatchLosses
from coterie.runs.contents import Contents
from coterie.runs.signature import Signature

CHUNK_BYTES = 1 << 16  # small enough for a slow link to send between two heartbeats
MAX_CHUNK_BYTES = 1 << 20
NUM_FULL_REPORTS = 3  # of a timed round; see `RoundReport.as_sent_by`
NUM_FULL_HISTORIES = 16  # for a restarted coordinator; see `reports_to_repeat`
ChunkBytes = Annotated[int, Field(gt=0, le=MAX_CHUNK_BYTES)]

SERVER = "hub"  # the parameter server's name, as stored in event logs

HEARTBEAT_S = 0.5  # between an agent's heartbeats


ECHO_TICKET = (
    -3
)  # The coordinator returns such a `StateChunk`, so that agents can measure the link.

OUT_OF_MEMORY = "out of memory"


# -- state files -----------------------------------------------------------------------------------


class StateChunk(WireMessage):
    """Chunk `index` of the `total` chunks of a state file. Both sides send it."""

    kind: Literal["state-chunk"] = "state-chunk"
    ticket: int  # the round of the request; -1 for a checkpoint that a run resumes from
    file: FilePath
    index: int = Field(ge=0)
    total: int
    blob: bytes = Field(default=b"", exclude=True, repr=False)

    @model_validator(mode="after")
    def _check_index(self) -> StateChunk:
        if self.index >= self.total:
            raise ValueError(f"the index {self.index} must be below {self.total}")
        return self


class StateCopied(WireMessage):
    """The agent has copied its state, which paused training for `pause_s`. Files follow."""

    kind: Literal["state-copied"] = "state-copied"
    ticket: int
    pause_s: NonNegative


class SendState(WireMessage):
    """Asks an agent to send its state."""

    kind: Literal["send-state"] = "send-state"
    group_version: int
    ticket: int
    includes_model: bool
    offers_weights: bool = False  # whether to provide pieces of the model that another agent sends
    lists_pieces: bool = False  # whether a staged file's pieces may save other agents an upload
    runs_on: bool = False  # whether a script then runs to its end, because a limit was reached
    # The oldest round to which the run may still return. A copy for the memory has none.
    oldest_round: int | None = None
    # Set after training has ended. This and the next two fields are as in `Block`.
    next_epoch: int | None = None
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
    endpoint: Endpoint  # where the agent's links or the parameter server listen
    torch_version: str = ""
    machine_id: str = ""  # tells apart machines in separate networks that share an address
    version: str = ""  # Coterie's version
    limit_bytes: Count | None = None  # from `--memory`
    allowed_bytes: Count | None = None  # the part of the limit that is still free


class BatchDivision(WireMessage):
    """Whether agents may cut the micro-batches of a script, as far as its losses have shown."""

    kind: Literal["batch-division"] = "batch-division"
    cuts: Literal["untested", "exact", "inexact", "never"]
    num_parts: int = Field(ge=1)  # the most agents that can share a step without a cut
    restart_reason: str = ""  # set if the current step was divided otherwise and cannot be repeated
    advice: str = ""  # why micro-batches stay whole, and what would be faster
    needs_main: bool = False  # whether the main process must hold the whole gradient
    divides_calls: bool = False  # whether the loop sees whole batches, and only its model a part
    num_exchanges: Count = 0  # within each step, which gather the outputs of such calls
    exchanged_bytes: Count = 0


class ScriptSteps(WireMessage):
    """How a framework counts its steps, which screens show. 0 means that a number is unknown."""

    first: Count = 0  # which is later if the script has loaded its own checkpoint
    total: Count = 0
    per_epoch: Count = 0


class SimulatorUse(WireMessage):
    """Describes how agents can divide the work of a task that steps a simulator."""

    can_share_rollouts: bool
    has_adaptive_evaluation: bool  # whether it may skip evaluations, and evaluate within an epoch


class TaskReady(WireMessage):
    """The agent has built the task."""

    kind: Literal["task-ready"] = "task-ready"
    names: tuple[str, ...]  # parameter names
    shapes: tuple[tuple[Count, ...], ...]
    num_train: PositiveCount
    needs_closure: bool
    collects_samples: bool = False  # as in reinforcement learning, which counts as a closure too
    order_digest: int = 0  # differs between agents that order their samples differently
    batch: PositiveCount | None = None  # samples per step of all agents, if a user's loop sets it
    # For each of several data sources, the tasks that share it and its number of samples.
    sources: tuple[tuple[tuple[str, ...], Count], ...] = ()
    rates_fall: bool = False  # learning rates decay, so later steps cannot undo an overshoot
    can_scale_steps: bool = False  # whether the optimizer suits scaled timed rounds
    has_batch_norm: bool = False  # that sees only an agent's part of a batch
    has_fragile_embeddings: bool = False  # which not even one local step may train
    has_padding_row: bool = False  # in an embedding, which must not change
    schedule_follows: Literal["nothing", "loss", "scores"] = "nothing"  # per epoch
    signature: Signature = Signature()  # stored for prediction, export and serving
    data: DataFingerprint | None = None  # set for a script's training data
    # These are summarised only if the run may span machines.
    data_contents: Contents = Field(default_factory=dict)
    frozen_contents: Contents = Field(default_factory=dict)  # of weights outside the state dict
    sample_costs: tuple[Count, ...] = ()  # the relative work for each sample, if it varies
    num_test: Count = 0  # if agents can divide the test samples
    score_batch_size: Count = 0  # if it is known before the first evaluation
    max_steps: Count = 0  # after which a script's loop ends, if that is known
    script_steps: ScriptSteps | None = None
    counts_steps: bool = False  # whether a framework passes through every step on every agent
    needs_common_steps: bool = False  # whether the agents exchange values within each step
    division: BatchDivision | None = None  # of a script, before its first step
    barriers: ScriptBarriers | None = None  # of a script that can follow timed rounds
    local_obstacle: str = ""  # why `auto` must not give a script local steps
    stable_shares: bool = False  # whether a user's loop needs the same rows of every batch
    fixed_rounds: Literal["", "hooks", "stream", "falling-rate"] = ""  # why it cannot use `Timed`
    has_gradient_hooks: bool = False  # of the user, on any parameter
    platform: str = ""  # differs between agents that are known to round differently
    libraries: dict[str, str] = Field(default_factory=dict)  # the versions that built the task
    simulator: SimulatorUse | None = None


class JobRefused(WireMessage):
    """This agent cannot run the job."""

    kind: Literal["job-refused"] = "job-refused"
    reason: str
    traceback: str = ""  # set if the user's code raised
    will_retry: bool = False  # see `Welcome.may_retry`


MAX_PLACE_LENGTH = 200


class Heartbeat(WireMessage):
    """The sender is alive. Both sides send it."""

    kind: Literal["heartbeat"] = "heartbeat"
    computing_s: NonNegative = 0.0  # how long an agent's current computation has taken so far
    memory_bytes: Count = 0  # resident in an agent's process
    round_trip_s: NonNegative = 0.0  # to the coordinator
    num_connections: Count = 0  # Messages may have been lost whenever this has grown.
    endpoint: Endpoint = ""  # as in `Hello`, but following the agent's address
    waiting_s: NonNegative = 0.0  # for other machines, during which no data has moved
    # Where an agent stands and what it does there, if it has been in one operation for seconds.
    place: Annotated[str, Field(max_length=MAX_PLACE_LENGTH)] = ""
    activity: Activity = ""
    handles_sigterm: bool = False  # whether its script has a handler of its own


class StepProfile(WireMessage):
    """The measured time and memory of single training steps."""

    kind: Literal["step-profile"] = "step-profile"
    timings: tuple[tuple[PositiveCount, Positive], ...]  # (batch size, seconds), if any were timed
    fixed_bytes: Count
    bytes_per_sample: NonNegative
    chain: tuple[LayerFields, ...] = ()  # if the model is sequential
    cores: NonNegative | None = None  # granted during the measurement, see RoundReport
    warning: str = ""  # why the measurement may be inaccurate
    frozen_digest: str = ""  # a digest of the frozen weights, if they are large
    frozen_bytes: Count = 0
    seconds: NonNegative = 0.0  # that the measurement took
    data_s: NonNegative | None = None  # see RoundReport
    keeps_samples: bool = False  # see RoundReport
    receives_test: bool = False  # whether its test samples come from the first machine


class LinkMeasurements(WireMessage):
    """The response to `ProbeLink`, which has no links if the peer is unreachable."""

    kind: Literal["link-measurements"] = "link-measurements"
    peer: str
    links: tuple[tuple[str, NonNegative, Positive], ...]  # (peer, latency in s, bytes per second)


class HostReachability(WireMessage):
    """Which of the hosts in `ProbeHosts` accepted a connection."""

    kind: Literal["host-reachability"] = "host-reachability"
    hosts: dict[str, bool]
    round_trips_s: dict[str, NonNegative] = Field(default_factory=dict)  # of those connections


class RoundAborted(WireMessage):
    """A synchronisation was aborted. The agent keeps its contribution for the next group."""

    kind: Literal["round-aborted"] = "round-aborted"
    group_version: Count
    unreachable: str = ""  # the peer whose link was silent for too long, if that was the cause


class GroupFormed(WireMessage):
    """The agent has connected to the group. Its last committed round is `round`."""

    kind: Literal["group-formed"] = "group-formed"
    group_version: Count
    round: Count
    last_valid_round: Count = 0  # Orders from earlier groups hold up to this round.
    has_restored_state: bool
    queue: str = ""  # the ID of its open queue under timed rounds
    seconds: NonNegative


class RoundReport(WireMessage):
    """What an agent did in rounds `first_round` to `last_round`."""

    kind: Literal["round-report"] = "round-report"
    group_version: Count
    first_round: Count
    last_round: Count
    cohort: tuple[str, ...]  # the agents that contributed
    num_samples: Count
    num_steps: Count
    loss: float
    compute_s: NonNegative
    exchange_s: NonNegative
    regroup_gap_s: NonNegative = 0.0  # between the commits before and after a change of membership
    # For the last round: |own|², |agreed|², own·agreed, own samples, and their share of the weight.
    norms: tuple[float, float, float, float, float] | None = None
    scaled: ScaledRound | None = None
    compute_timings: tuple[tuple[Count, Count, NonNegative], ...] = ()  # latest (samples, steps, s)
    cores: NonNegative | None = None  # cores at full clock that the machine grants now, if known
    digest: int | None = None  # a digest of the state after the last round, if requested
    sketch: str | None = None  # of the same state, if requested; see `sync.drift`
    digest_s: NonNegative = 0.0  # the time that both took
    realign_s: NonNegative = 0.0  # the time of the agent's last `Realign`, sent with a digest
    edits_gradients: bool = False  # whether the user's own loop changes gradients before a step
    cpu_s: NonNegative | None = None  # the agent's CPU time since its previous report
    learning_rate: float | None = None  # the first parameter group's rate
    first_loss: float | None = None  # of the agent's first step, in its first report with samples
    padding_s: NonNegative = 0.0  # the part of `compute_s` that went into padding
    input_s: NonNegative = 0.0  # the part of `compute_s` in which the device waited for batches
    in_steps_s: NonNegative = 0.0  # the part of `exchange_s` that went into exchanges within steps
    transfer_s: NonNegative = 0.0  # further waits for samples, which `compute_s` leaves out
    sync_s: NonNegative = 0.0  # the part of `compute_s` in which an exchange took a step's core
    excess_cost: float = 0.0  # the samples' work beyond that of average ones, in average samples
    data_s: NonNegative | None = None  # to receive a sample; the other times do not include it
    keeps_samples: bool = False  # whether it can keep received samples for later epochs
    trained: tuple[TrainedEpoch, ...] | None = None  # for each number of a timed round
    background_s: NonNegative = (
        0.0  # the duration of its exchange, including what steps have hidden
    )

    def as_sent_by(self, name: str) -> RoundReport:
        """Return what an agent sends. Only the group's first agents list the samples of all.

        The others keep that list, and send it if the group is aborted.
        """
        if self.trained is None or name in self.cohort[:NUM_FULL_REPORTS]:
            return self
        return self.model_copy(update={"cohort": (), "trained": ()})

    def without_work(self) -> RoundReport:
        """Return a report that commits the same rounds, but adds no measurements."""
        return RoundReport(
            group_version=self.group_version,
            first_round=self.first_round,
            last_round=self.last_round,
            cohort=self.cohort,
            trained=self.trained,
            num_samples=0,
            num_steps=0,
            loss=0.0,
            compute_s=0.0,
            exchange_s=0.0,
        )


def reports_to_repeat(name: str, reports: Sequence[RoundReport]) -> tuple[RoundReport, ...]:
    """Return those of an agent's reports that it sends when it reconnects.

    The reports of a timed round list the samples of all agents, so a few agents speak for a large
    group. If all of them are lost, `Membership.needs_report` asks the others for the last round.
    """
    repeated = list(reports)
    while repeated and repeated[-1].trained is not None:
        cohort = repeated[-1].cohort
        if len(cohort) <= NUM_FULL_HISTORIES or name in cohort[:NUM_FULL_HISTORIES]:
            break
        repeated.pop()
    return tuple(repeated)


class Reconnected(WireMessage):
    """An agent introduces itself to a restarted coordinator, with its state and reports."""

    kind: Literal["reconnected"] = "reconnected"
    hello: Hello
    ready: TaskReady
    group_version: Count
    round: Count
    reports: tuple[RoundReport, ...]


class RoundSkipped(WireMessage):
    """The agent's contribution was not finite, so it contributes nothing to this round."""

    kind: Literal["round-skipped"] = "round-skipped"
    round: Count
    reason: str
    num_in_a_row: Count


class GradientsChecked(WireMessage):
    """The agent has compared gradients with its own loss. A right gradient has a slope of 1."""

    kind: Literal["gradients-checked"] = "gradients-checked"
    slopes: tuple[float, ...]


class Rejection(WireMessage):
    """The parameter server rejected what an agent sent."""

    kind: Literal["rejection"] = "rejection"
    member: str
    reason: str


class ScoreBatchInfo(NamedTuple):
    """The batches of an evaluation that could be divided among agents."""

    bounds: tuple[Count, ...]  # the indices at which they begin and end
    output_bytes: Count


class Scores(WireMessage):
    """The evaluation metrics of the synchronised model after `round`.

    A policy has none if its evaluation was optional or ran out of time.
    """

    kind: Literal["scores"] = "scores"
    round: Count
    metrics: dict[str, float]
    seconds: NonNegative
    batches: ScoreBatchInfo | None = None  # if this agent evaluated all of them
    baseline: dict[str, dict[str, list[float]]] = Field(default_factory=dict)
    alone_s: NonNegative = 0.0  # that this agent would have needed, if it had helpers
    helpers: tuple[str, ...] = ()
    batch_losses: BatchLosses | None = None
    has_best_weights: bool = False  # If true, the weights follow as a file.
    snapshot_steps: Count | None = None  # of the evaluated weights, if training has continued


class RunFailed(WireMessage):
    """The run cannot continue."""

    kind: Literal["run-failed"] = "run-failed"
    reason: str
    traceback: str = ""  # set if the user's script raised


class UserEpochStarted(WireMessage):
    """The user's own loop has started this epoch, so its samples can be leased."""

    kind: Literal["user-epoch-started"] = "user-epoch-started"
    data_epoch: Count


class UserLoopEnded(WireMessage):
    """The user's own loop has ended and takes no more batches."""

    kind: Literal["user-loop-ended"] = "user-loop-ended"


class ScriptOutput(WireMessage):
    """One or more lines that the user's script printed."""

    kind: Literal["script-output"] = "script-output"
    text: str
    stream: str = ""  # such as "stdout"; empty for `me.print` and Coterie's own lines
    is_unfinished: bool = False  # such as a progress bar, which later text replaces
    # The last committed round, or -1 before training. It is None if only one agent prints this.
    round: int | None = None


class RestartNeeded(WireMessage):
    """A script's variables are no longer right, so all scripts must restart from a checkpoint."""

    kind: Literal["restart-needed"] = "restart-needed"
    reason: str


class ChangedVariables(WireMessage):
    """Names the variables that later steps use, and that training has changed on this agent."""

    kind: Literal["changed-variables"] = "changed-variables"
    names: tuple[str, ...]


class MovePrepared(WireMessage):
    """The response to `PrepareMove`."""

    kind: Literal["move-prepared"] = "move-prepared"
    obstacle: str = ""  # completes "because"
    num_steps_left: Count = 0  # of the script's training
    digests: dict[str, str] = Field(default_factory=dict)  # of the files that were sent, by name
    state_digests: dict[str, str] = Field(default_factory=dict)  # of the script's state, by name


class StepLoss(WireMessage):
    """An agent's parts of some steps, which the others need for their logs."""

    # A SharedValue whose key begins with this requests the totals of the ranges in its value.
    TOTALS_KEY: ClassVar[str] = "totals of steps"

    kind: Literal["step-loss"] = "step-loss"
    parts: tuple[StepPart, ...]


class WeightsUsed(WireMessage):
    """A script has evaluated, saved or ended within an epoch of local steps."""

    kind: Literal["weights-used"] = "weights-used"
    needs_restart: bool  # whether the weights were not the common ones, so that the script ended
    last_step: Count = 0  # after which it has ended by itself


class DataWarning(WireMessage):
    """A problem with the agent's data that does not stop the run."""

    kind: Literal["data-warning"] = "data-warning"
    text: str
    is_for_summary: bool = False  # of a script with shared batches
    is_note: bool = False  # whether the task has already solved the problem


class Goodbye(WireMessage):
    """The agent leaves on purpose."""

    kind: Literal["goodbye"] = "goodbye"
    reason: str = ""  # empty if the coordinator asked it to leave


class LeaveRequest(WireMessage):
    """The agent has received SIGTERM, and keeps training until it is dismissed."""

    REASON: ClassVar[str] = "it received SIGTERM"

    kind: Literal["leave-request"] = "leave-request"


# -- coordinator to agent --------------------------------------------------------------------------


class Dismissal(WireMessage):
    """The run no longer needs an agent that has asked to leave."""

    kind: Literal["dismissal"] = "dismissal"


class DeliverSigterm(WireMessage):
    """The run takes no further checkpoint, so the script's own SIGTERM handler may be called."""

    kind: Literal["deliver-sigterm"] = "deliver-sigterm"


class Welcome(WireMessage):
    """The agent is admitted."""

    kind: Literal["welcome"] = "welcome"
    job: dict[str, Any]
    num_files: int = 0  # state files that follow, to resume from
    code_digests: dict[str, str] = Field(default_factory=dict)  # by path of the user's files
    source_files: dict[str, str] = Field(default_factory=dict)  # their text, if it is shipped
    staging_folder: str = ""  # where a local agent writes large files
    sample_key: tuple[str, str] | None = None  # of a script's run; see `SampleKey`
    may_retry: bool = False  # whether the agent starts again if its script fails in the set-up


class WhoAreYou(WireMessage):
    """The coordinator does not know the sender, which should introduce itself."""

    kind: Literal["who-are-you"] = "who-are-you"
    at_once: bool = True


class ProbeSteps(WireMessage):
    """Asks an agent to time steps of these batch sizes on a model copy, for `seconds` each."""

    kind: Literal["probe-steps"] = "probe-steps"
    is_baseline: bool = False  # whether the job has asked for these times
    batch_sizes: tuple[int, ...]
    seconds: float
    cuts: tuple[str, ...] = ()  # the requested pipeline's cuts, whose stages are timed too
    # Another agent's fixed and per-sample memory. If it is given, the agent need not time a step.
    like_bytes: tuple[Count, NonNegative] | None = None
    like_sample_s: NonNegative = 0.0  # that agent's time per sample


class EndProbe(WireMessage):
    """Asks an agent with slow steps to report its timings so far, because others are waiting."""

    kind: Literal["end-probe"] = "end-probe"


class ProbeHosts(WireMessage):
    """Asks an agent to test whether it can connect to these hosts."""

    kind: Literal["probe-hosts"] = "probe-hosts"
    endpoints: dict[str, str]  # the contact of one agent on each host


class Membership(WireMessage):
    """Announces the group's agents. `at_once` aborts the previous group's synchronisation."""

    kind: Literal["membership"] = "membership"
    version: int
    members: tuple[str, ...]
    contacts: tuple[str, ...] = ()  # each agent's current endpoint
    devices: tuple[str, ...] = ()  # each agent's device, as in `Hello`
    server_address: str = ""  # set if the group uses the parameter server
    is_asynchronous: bool = False  # whether agents synchronise only with the server
    names: tuple[str, ...] = ()  # parameter names, since the server builds no model
    shapes: tuple[tuple[int, ...], ...] = ()
    strategy: str = ""  # the strategy that the server runs
    needs_equal_optimizers: bool = False  # true if all agents step on the same gradient
    judges_updates: bool = False  # whether an update may lose its weight for being an outlier
    last_issued_round: int = 0  # A server that started later has not seen this round.
    at_once: bool = False
    discards_work: bool = False  # whether the receiver discards its unfinished rounds
    agreeing: tuple[str, ...] = ()  # agents whose parameters differed at most by rounding
    needs_report: bool = False  # whether the samples of the last timed round are still unknown
    changes: dict[str, tuple[str | Span, ...]] = Field(default_factory=dict)  # see `group_changes`
    lists_digest: str = ""  # set if another member sends the lists that are missing here
    children: tuple[str, ...] = ()  # the members to which the receiver sends those lists


class SetAside(WireMessage):
    """Tells an agent why the run continues without it, and when it is tried again."""

    kind: Literal["set-aside"] = "set-aside"
    reason: str
    retry_s: NonNegative

    def describe(self) -> str:
        """Return the text for the owner of the agent's machine."""
        return f"The run has set this agent aside for {self.retry_s:.0f} s. {self.reason}"


class FinishSync(WireMessage):
    """Asks an agent to finish a synchronisation that overlaps with local steps, and to report."""

    kind: Literal["finish-sync"] = "finish-sync"
    group_version: int


class HoldRounds(WireMessage):
    """Asks a script's agent to begin no further round until `EndBlocks` arrives."""

    kind: Literal["hold-rounds"] = "hold-rounds"
    group_version: int


class RoundsHeld(WireMessage):
    """The response to `HoldRounds`."""

    kind: Literal["rounds-held"] = "rounds-held"
    group_version: int
    last_round: Count  # that the agent has begun


class EndBlocks(WireMessage):
    """Cancels the rounds after `last_round` in all blocks that were sent before this message."""

    kind: Literal["end-blocks"] = "end-blocks"
    last_round: Count


class Realign(WireMessage):
    """Asks agents to copy tensors that have drifted apart by rounding from `source`."""

    kind: Literal["realign"] = "realign"
    group_version: int
    source: str
    targets: tuple[str, ...]
    tensors: dict[int, float]  # by index into the shared parameters: the largest distance to undo


class Introduction(WireMessage):
    """Lets another agent connect, because it is about to measure the link or to send a group."""

    kind: Literal["introduction"] = "introduction"
    contact: Endpoint


class ProbeLink(WireMessage):
    """Asks an agent to measure its link to a peer. `SERVER` stands for the coordinator's port."""

    kind: Literal["probe-link"] = "probe-link"
    peer: str
    contact: Endpoint = ""


class ChunksHeld(WireMessage):
    """Lists the chunks of samples that have arrived at an agent."""

    kind: Literal["chunks-held"] = "chunks-held"
    chunks: Annotated[tuple[Count, ...], Field(max_length=MAX_CHUNKS)]


class RolloutOrder(WireMessage):
    """Asks agents to collect a rollout together, and to let one of them train on it."""

    players: tuple[str, ...]  # the agents that may play evaluation episodes
    wanted: WantedWeights | None  # set if they may evaluate the weights with which they collect
    minutes: NonNegative  # of the run, when the rollout is expected to begin


class Block(WireMessage):
    """Assigns the next rounds: the sample positions, each agent's share, and the strategy."""

    kind: Literal["block"] = "block"
    term: int  # the group version
    first_round: int
    data_epoch: int
    spans: tuple[Span, ...]
    shares: dict[str, int]
    every: int  # steps per round
    strategy: str
    batch: int | None = None  # a common batch size, if agents differ only in their steps
    epoch_loss: float | None = None  # mean loss of the previous epoch, for ReduceLROnPlateau
    epoch_scores: dict[str, float] = Field(default_factory=dict)  # its metrics, if needed
    trust: dict[str, float] = Field(default_factory=dict)  # sample weights other than 1, by agent
    digest: bool = False  # whether to report a digest of the state after the last round
    sketch: bool = False  # whether to add a sketch, because agents may round differently
    tells: int = 0  # the round after which all agents report, or 0 for the last
    parts: tuple[EpochPart, ...] = ()  # the owners of positions, if agents hold different data
    least: int = MIN_MEMBER_SAMPLES  # the fewest samples per agent, if others can take them over
    grid: int = 0  # the positions of a step, if steps follow the batches of a script's loader
    keeps_whole: bool = False  # whether agents must not cut the micro-batches of a script
    hands_out: bool = True  # whether gradients are reduced as they are computed, or all at the end
    anchor_epoch: int | None = None  # see `epoch_order`
    chunks: dict[str, tuple[int, ...]] = Field(default_factory=dict)  # that agents keep
    rollout: RolloutOrder | None = None

    @cached_property
    def rounds(self) -> Sequence[dict[str, Lease]]:
        """The leases of each round, by agent."""
        rounds = cut_block(
            self.spans, self.shares, self.every, self.batch, self.parts, self.least, self.grid
        )
        if self.anchor_epoch is None:
            return rounds
        return [
            {name: replace(lease, anchor_epoch=self.anchor_epoch) for name, lease in leases.items()}
            for leases in rounds
        ]


class Evaluate(WireMessage):
    """Asks an agent to evaluate the model, and to send the weights if they are the best so far."""

    kind: Literal["evaluate"] = "evaluate"
    group_version: int
    wanted: WantedWeights | None = None
    # The bounds of each agent's test batches, if they are divided. The first agent responds.
    bounds: dict[str, tuple[int, ...]] = Field(default_factory=dict)
    includes_start: bool = False  # whether the initial weights are evaluated on these batches too
    needs_baseline: bool = True
    players: tuple[str, ...] = ()  # that share the episodes of a simulator. The first one responds.
    is_optional: bool = False  # whether they may skip it
    max_s: NonNegative | None = None  # after which they stop
    holds_best: bool = False  # whether to hold the weights until the next SendState or Membership
    held_frozen: str = ""  # see SendState
    chunk_bytes: ChunkBytes = CHUNK_BYTES


class OfferEpoch(WireMessage):
    """Asks whether the user's loop starts this epoch, now that the earlier ones are complete."""

    kind: Literal["offer-epoch"] = "offer-epoch"
    group_version: int
    data_epoch: int
    epoch_loss: float | None = None
    barrier: tuple[int, bool] | None = None  # under timed rounds; see `ScriptBarriers.position`


MoveTask = Literal["check", "send", "receive"]


class PrepareMove(WireMessage):
    """Asks a script whether its main process can move, or to send or receive that one's files."""

    kind: Literal["prepare-move"] = "prepare-move"
    group_version: int
    task: MoveTask
    goes_home: bool  # whether the main process returns to the agent that it has left
    sent: MovePrepared | None = None  # describes what the successor must have


StopSignal = Literal["SIGINT", "SIGTERM"]


class Stop(WireMessage):
    """Tells an agent to leave the run. `at_once` aborts a synchronisation."""

    kind: Literal["stop"] = "stop"
    reason: str
    at_once: bool = False
    should_rejoin: bool = False  # If true, it rejoins as a new agent, since the run resumes.
    is_mismatch: bool = False  # whether the agent's data, weights or libraries are not the run's
    signal: StopSignal | None = None  # that interrupts a script, unless the run has reached a limit


# -- user scripts and user errors ------------------------------------------------------------------


class SharedValue(WireMessage):
    """A value that one script proposes to the others. The coordinator replies with the first's.

    The message is repeated until the reply arrives, because the first agent may have left.
    """

    SET_UP: ClassVar[str] = "script set-up"  # asks for the first agent, its folders, and links
    IS_RESTART: ClassVar[str] = "is restart"  # asks whether the run has restarted by itself
    kind: Literal["shared-value"] = "shared-value"
    key: str  # the same on all agents
    value: str  # as JSON
    # The sender's group version and number of epochs, if it requests the values of all agents.
    collected_in: tuple[int, int] | None = None


class EpochOrder(WireMessage):
    """A checksum of the batches that a script's sampler has formed, which must equal the others."""

    kind: Literal["epoch-order"] = "epoch-order"
    data_epoch: Count
    digest: int


class TrackersWanted(WireMessage):
    """The script has named experiment trackers in `coterie.join`."""

    kind: Literal["trackers-wanted"] = "trackers-wanted"
    trackers: list[TrackerName]


class ScriptEndedEarly(WireMessage):
    """The user's script ended before it received a batch."""

    kind: Literal["script-ended-early"] = "script-ended-early"
    reason: str = ""  # the exception; empty if it ended normally
    output: str = ""  # its traceback, or what it printed
    is_exit: bool = False  # whether the reason is its own exit code, and not an exception


class CodeRaised(WireMessage):
    """The user's code raised an exception. The agent keeps its state and waits for orders."""

    kind: Literal["code-raised"] = "code-raised"
    reason: str  # the exception in one line
    remedy: str = ""  # what to do about it, if that is known
    traceback: str = ""
    place: str  # where it was raised, which is equal on all agents if the code is at fault
    is_certain_elsewhere: bool = False  # whether other agents will raise it too, perhaps late
    # The fraction of the batch that fits into memory: 0 if unknown, and None outside a batch.
    fitting_fraction: NonNegative | None = None


_BY_KIND = Field(discriminator="kind")
AgentMessage = Annotated[
    Hello | TaskReady | JobRefused | Heartbeat | StepProfile | HostReachability | LinkMeasurements
    | RoundAborted | GroupFormed | RoundReport | Scores | RoundSkipped | Rejection | RunFailed
    | StateCopied | StateChunk | Reconnected | UserEpochStarted | UserLoopEnded | ScriptOutput
    | WeightsUsed | RoundsHeld | GradientsChecked
    | RestartNeeded | ChangedVariables | StepLoss | MovePrepared | ScriptBarriers
    | DataWarning | Goodbye | LeaveRequest | SharedValue | ScriptEndedEarly | TrackersWanted
    | FileOffer | CodeRaised | EpochOrder | BatchDivision | ChunksHeld,
    _BY_KIND,
]  # fmt: skip
CoordinatorMessage = Annotated[
    Welcome | WhoAreYou | ProbeSteps | EndProbe | ProbeHosts | Membership | ProbeLink | Block
    | FinishSync | Evaluate | OfferEpoch | SendState | Stop | StateChunk | Heartbeat | Dismissal
    | PieceRequest | OfferClosed | OfferWeights | SharedValue | SetAside | Introduction
    | DeliverSigterm | Realign | PrepareMove | HoldRounds | EndBlocks,
    _BY_KIND,
]  # fmt: skip


# -- separate tasks --------------------------------------------------------------------------------


class TaskCapabilities(WireMessage):
    """The tasks that an agent can train, and the learners that it holds."""

    kind: Literal["task-capabilities"] = "task-capabilities"
    step_s: dict[str, NonNegative]  # seconds per step, by task
    refused: dict[str, str] = Field(default_factory=dict)  # reasons, by task
    traceback: str = ""  # the user's traceback for the last refusal
    holds: dict[str, Count] = Field(default_factory=dict)  # steps done, by learner
    signatures: dict[str, Signature] = Field(default_factory=dict)  # by task, stored for serving


class LearnerProgress(WireMessage):
    """A learner's progress, and the bytes of knowledge updates that it sent and received."""

    kind: Literal["learner-progress"] = "learner-progress"
    pupil: str
    num_steps: Count
    num_samples: Count
    data_epoch: Count
    num_epochs: NonNegative  # with the fraction of the current one
    num_train: Count = 0  # samples in an epoch
    loss: float
    learning_rate: float | None = None  # of the first parameter group
    metrics: dict[str, float] = Field(default_factory=dict)  # the latest
    is_evaluated: bool = False  # whether `metrics` are from this step
    baseline: dict[str, dict[str, list[float]]] = Field(default_factory=dict)
    published_bytes: dict[str, Count] = Field(default_factory=dict)  # by transfer method
    received_bytes: dict[str, Count] = Field(default_factory=dict)


class TransferOutcome(WireMessage):
    """A student accepted or rejected a knowledge update."""

    kind: Literal["transfer-outcome"] = "transfer-outcome"
    pupil: str
    teacher: str
    currency: str  # the transfer method
    num_bytes: Count
    num_steps: Count  # the student's steps
    reason: str = ""  # why it was rejected, if it was
    gain: float = 0.0  # the gain in held-out utility from all updates applied together
    gain_error: float = 0.0
    weight: NonNegative = 0.0  # this update's share among them, from 0 to 1


class UpdateStoreLost(WireMessage):
    """A learner cannot reach the store of knowledge updates, and continues alone."""

    kind: Literal["update-store-lost"] = "update-store-lost"
    pupil: str
    num_steps: Count
    reason: str


class AffinityReport(WireMessage):
    """How well other learners predict this one's samples, as (affinity, standard error)."""

    kind: Literal["affinity-report"] = "affinity-report"
    pupil: str
    num_steps: Count
    affinities: dict[str, tuple[float, float]]
    gain: tuple[float, float] | None = None  # of the helpful scouts' mean over training alone
    reason: str = ""  # why it could not be measured
    is_too_late: bool = False  # whether too little of its training is left to join a group
    compares_models: bool = False  # whether it can go on to compare whole models
    is_of_models: bool = False  # whether this is the result of that comparison


class StateSent(WireMessage):
    """The agent has sent all files of a learner's state after `num_steps`."""

    kind: Literal["state-sent"] = "state-sent"
    pupil: str
    num_steps: Count


class LearnerReleased(WireMessage):
    """The agent no longer holds this learner, whose state was sent before."""

    kind: Literal["learner-released"] = "learner-released"
    pupil: str
    num_steps: Count


class LearnerFailed(WireMessage):
    """A learner cannot continue. The agent's other learners keep training."""

    kind: Literal["learner-failed"] = "learner-failed"
    pupil: str
    reason: str
    traceback: str = ""  # set if the user's code raised


class AssignLearners(WireMessage):
    """All learners that the agent holds from now on.

    The state of a learner that moves here was sent before this message.
    """

    kind: Literal["assign-learners"] = "assign-learners"
    students: dict[str, Count]  # steps done, by learner
    groups: tuple[tuple[str, ...], ...] = ()  # learners that exchange knowledge updates
    idle: tuple[str, ...] = ()  # failed, finished or not started: do not wait for them
    seeking_affinity: tuple[str, ...] = ()  # learners whose related tasks are still to be measured
    comparing_models: tuple[str, ...] = ()  # learners whose scouts of whole models are awaited
    seeking_models: tuple[str, ...] = ()  # those of them that have not reported yet
    sharing_models: tuple[str, ...] = ()  # learners whose groups average whole models
    store_address: str = ""  # where knowledge updates are stored


LearnerMessage = (
    TaskCapabilities
    | LearnerProgress
    | TransferOutcome
    | UpdateStoreLost
    | AffinityReport
    | StateSent
    | LearnerReleased
    | LearnerFailed
)
