"""A typed record for each kind of event in a run's log.

Writers create these records, and the reference of events is generated from their docstrings. Kinds
and field names are stored in users' runs, so they never change, even where today's term differs:
`member` is an agent, `term` the version of a group, and `pupil` a separate task.

>>> event = Agent(member="laptop", state="lost", reason="killed")
>>> event.kind, event.fields()
('agent', {'member': 'laptop', 'state': 'lost', 'reason': 'killed'})
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, dataclass_transform

OPTIONAL: Any = object()  # the default of a field that is left out of the log unless it is given
RECORDS: dict[str, type[Record]] = {}  # by kind, in the order of this file


@dataclass_transform(kw_only_default=True)
class Record:
    """The base class of events. A subclass is a dataclass that names its `kind`."""

    kind: ClassVar[str]

    def __init_subclass__(cls, kind: str) -> None:
        cls.kind = kind
        RECORDS[kind] = cls
        dataclass(kw_only=True, eq=False, repr=False)(cls)

    def fields(self) -> dict[str, Any]:
        """Return the fields that were given."""
        return {name: value for name, value in vars(self).items() if value is not OPTIONAL}


Log = Callable[[Record], object]  # writes an event


# -- The start and the end of a run ----------------------------------------------------------------


class Run(Record, kind="run"):
    """A run starts or resumes."""

    name: str = OPTIONAL
    """The name of the run folder."""
    folder: str | Path = OPTIONAL
    """The path of the run folder."""
    agents: int = OPTIONAL
    """The number of agents."""
    guests: int = OPTIONAL
    """The number of guests of a federation."""
    batch: int | None = OPTIONAL
    """The global batch size, or null if a script's data loader sets it."""
    num_train: int = OPTIONAL
    """The number of training samples."""
    strategy: str = OPTIONAL
    """The strategy that the job asks for."""
    until: Mapping[str, float] = OPTIONAL
    """The stop conditions of the job."""
    endpoint: str = OPTIONAL
    """The address to which agents or guests connect."""
    offers: Sequence[str] = OPTIONAL
    """What machines that join can receive, if the run awaits any."""
    is_split: bool = OPTIONAL
    """Whether the agents hold stages or roles, and get all samples from the coordinator."""
    cores: float = OPTIONAL
    """The CPU cores that the coordinator's machine grants."""
    memory_bytes: int = OPTIONAL
    """The free memory of the coordinator's machine."""
    logs: str = OPTIONAL
    """A sentence that says where the other agents' scripts print."""
    simulated: bool = OPTIONAL
    """Whether the agents or guests are simulated."""
    resumed_from: str = OPTIONAL
    """The point from which the run resumes, such as "step 40"."""
    resumed_round: int = OPTIONAL
    """The last round before the resume. Later rounds in the log were abandoned."""
    parent: Mapping[str, Any] = OPTIONAL
    """The `folder`, `step` and `sha256` of the weights from which the run has started."""
    remaining: Mapping[str, Sequence[Sequence[int]]] = OPTIONAL
    """In a resumed run with a `parent`, the ranges of samples still to train on in each epoch."""
    settings: Mapping[str, Any] = OPTIONAL
    """The settings of a tracked script that runs alone."""
    model: str = OPTIONAL
    """The name of the model, in the log of a server."""
    version: str = OPTIONAL
    """The version of the model, in the log of a server."""
    url: str = OPTIONAL
    """The address of the server, in the log of a server."""
    prepared_s: float = OPTIONAL
    """The time from the start of `coterie train` or `coterie finetune` until this event."""
    group_s: float = OPTIONAL
    """The part of `prepared_s` in which the processes of a group were starting."""
    format_version: int = OPTIONAL
    """The version of the run folder's format, from version 5 on."""


class TaskBuilt(Record, kind="task"):
    """The first agent has built the task."""

    num_train: int
    """The number of training samples."""
    num_parameters: int
    """The number of trainable values in the model."""


class ModelSignature(Record, kind="signature"):
    """The model's inputs are known. Commands that use the trained model read this event."""

    task: str = OPTIONAL
    """The name of the task, if the job has separate tasks."""
    inputs: Sequence[Mapping[str, Any]]
    """The name, datatype and shape of each input."""
    classes: Sequence[str]
    """The class names."""
    columns: Sequence[str]
    """The column names of tabular data."""
    content: str
    """What a sample is before its transform: "numbers", "text", "image" or ""."""
    raw_shape: Sequence[int]
    """The shape of a numeric sample before its transform."""
    changed_by: str = OPTIONAL
    """The task's own function that changes the inputs: "collate", "predict" or "" for neither."""
    is_chat: bool = OPTIONAL
    """Whether a language model is trained with a chat template."""
    template_options: Mapping[str, Any] = OPTIONAL
    """The options with which that template is rendered."""
    tokens_per_sample: float = OPTIONAL
    """The mean number of tokens in a language model's training examples, or else 0."""
    processor_files: Mapping[str, str] = OPTIONAL
    """The SHA-256 of the configuration, tokenizer and processor files of a pretrained model."""
    unstored_weights: Mapping[str, Sequence[float]] = OPTIONAL
    """A checksum of each tensor that the user's model holds outside its state dict."""


class ModelLayout(Record, kind="layout"):
    """The model's parameters are known."""

    names: Sequence[str]
    """The parameter names."""
    shapes: Sequence[Sequence[int]]
    """The parameter shapes."""
    sources: Sequence[Any] = OPTIONAL
    """The tasks and the size of each data set of a multi-task model."""


class Summary(Record, kind="summary"):
    """The run has ended with these results. The fields depend on the kind of run."""

    metrics: Mapping[str, float]
    """The metrics of the last evaluation."""
    seconds: float
    """The duration of the run."""
    metrics_step: int = OPTIONAL
    """The step of the last evaluation, if training continued after it."""
    accuracy: float | None = OPTIONAL
    """The metric `accuracy`, if the task has it."""
    notes: Sequence[str] = OPTIONAL
    """Sentences that qualify a script's results, such as where its files are."""
    agents: int = OPTIONAL
    """The number of agents."""
    steps: int = OPTIONAL
    """The number of optimizer steps."""
    epochs: int = OPTIONAL
    """The number of complete epochs."""
    ranks: int = OPTIONAL
    """The world size of a script that ran as real ranks."""
    rank_bytes: int = OPTIONAL
    """The peak memory of a real rank on a CPU."""
    rounds: int = OPTIONAL
    """The number of federated rounds."""
    strategy: str | None = OPTIONAL
    """The strategy that was used."""
    shares: Mapping[str, int] = OPTIONAL
    """Each agent's share of the batch."""
    reasons: Sequence[str] = OPTIONAL
    """The reasons for the plan."""
    per_s: float = OPTIONAL
    """The mean number of samples per second on a single device."""
    steps_per_cpu_s: float = OPTIONAL
    """The samples per second of CPU time on a single device."""
    memory_bytes: int = OPTIONAL
    """The resident memory of a single device's process."""
    compute_s: float = OPTIONAL
    """The time of all steps on a single device."""
    padding_s: float = OPTIONAL
    """The part of `compute_s` that was spent on padding tokens."""
    input_s: float = OPTIONAL
    """The part of `compute_s` in which the device waited for its batches."""
    speed_up: float = OPTIONAL
    """The estimated speed-up of the whole command over running it on `fastest` alone."""
    fastest: str = OPTIONAL
    """The agent that would have been fastest alone."""
    ideal_fraction: float | None = OPTIONAL
    """The speed divided by the sum of the agents' standalone speeds."""
    vs_equal: float | None = OPTIONAL
    """The speed divided by the measured speed with equal shares."""
    predicted_per_s: float | None = OPTIONAL
    """The predicted speed of the last plan of a simulation."""
    achieved_per_s: float | None = OPTIONAL
    """The achieved speed of the last plan of a simulation."""
    kills_survived: int = OPTIONAL
    """The number of lost agents, including those before a resume."""
    suspected: int = OPTIONAL
    """How often an agent was suspected of having failed."""
    rejoined: int = OPTIONAL
    """How often an agent rejoined."""
    pause_s: float | None = OPTIONAL
    """The longest pause that a failure caused."""
    samples_lost: int = OPTIONAL
    """The samples of complete epochs that were never trained on."""
    samples_repeated: int = OPTIONAL
    """The samples that were trained on more than once in an epoch."""
    handed_over: int = OPTIONAL
    """How often a separate task moved to another agent."""
    lessons_taken: int = OPTIONAL
    """The number of accepted knowledge updates."""
    lessons_refused: int = OPTIONAL
    """The number of rejected knowledge updates."""
    published_bytes: Mapping[str, int] = OPTIONAL
    """The size of the knowledge updates, by transfer method."""
    groups: Sequence[Sequence[str]] = OPTIONAL
    """The groups of separate tasks that exchanged knowledge."""
    pupils: Mapping[str, Any] = OPTIONAL
    """The last state of each separate task."""
    guest_scores: Mapping[str, Any] = OPTIONAL
    """Each guest's metrics on its own test data."""
    refusals: int = OPTIONAL
    """The number of guests' messages that were refused."""
    privacy: Mapping[str, Any] = OPTIONAL
    """The privacy guarantee: `unit`, `epsilon` and `delta`."""
    simulated_s: float = OPTIONAL
    """The simulated time of a simulated federation."""
    folder: str = OPTIONAL
    """The path of the run folder."""
    checkpoint: str | None = OPTIONAL
    """The path of the newest checkpoint."""
    best: Sequence[Mapping[str, Any]] = OPTIONAL
    """The fields of the last `best` event of each task."""
    baseline: Sequence[Mapping[str, Any]] = OPTIONAL
    """The trivial baseline of each `task`, with its `name` and its `value` of a `metric`. The
    `warning` is empty if the best weights beat it."""
    load_code: Sequence[str] = OPTIONAL
    """Lines of Python that load the weights."""
    load_in: str = OPTIONAL
    """The folder in which to run `load_code`."""
    acts: bool = OPTIONAL
    """Whether the model is a policy."""


class Stopped(Record, kind="stopped"):
    """The run has ended. This is the last event until the run is resumed."""

    reason: str
    """The limit that was reached, "interrupted", or the error."""
    ok: bool
    """Whether the run finished, as opposed to being interrupted or failing."""
    resumable: bool
    """Whether the run has a checkpoint to resume from."""


# -- Training --------------------------------------------------------------------------------------


class Progress(Record, kind="progress"):
    """The run reports its progress, about twice a second. Unknown figures are null."""

    steps: float | None
    """The number of optimizer steps, or of rounds in a federation."""
    loss: float | None
    """The mean training loss since the previous `progress` event."""
    per_s: float | None
    """The recent speed in samples per second."""
    elapsed_s: float
    """The time since training started."""
    trained_s: float = OPTIONAL
    """The time that counts towards `until.minutes`, including that before a restart."""
    can_resume: bool = OPTIONAL
    """Whether Coterie can save a script's state, so that it loses no step if it is stopped now."""
    learning_rate: float | None = OPTIONAL
    """The learning rate of the first parameter group. It is null if separate tasks differ in it."""
    round: int = OPTIONAL
    """The number of committed rounds."""
    data_epoch: int = OPTIONAL
    """The number of complete epochs."""
    epochs: float = OPTIONAL
    """The number of epochs, including the fraction of the current one."""
    samples: int | None = OPTIONAL
    """The number of samples that were trained on."""
    metrics: Mapping[str, float] = OPTIONAL
    """The metrics of the last evaluation."""
    fraction: float | None = OPTIONAL
    """How much of its nearest limit the run has reached, from 0 to 1."""
    eta_s: float | None = OPTIONAL
    """The estimated time until the first limit is reached."""
    arm: str = OPTIONAL
    """What is being timed: "ours" for the plan, or the baseline "solo" or "equal"."""
    ideal_per_s: float | None = OPTIONAL
    """The sum of the working agents' standalone speeds."""
    equal_per_s: float | None = OPTIONAL
    """The measured or predicted speed with equal shares."""
    vs_equal: float | None = OPTIONAL
    """The measured speed divided by the measured speed with equal shares."""
    predicted_vs_equal: float | None = OPTIONAL
    """The predicted speed divided by that with equal shares."""
    at_work_s: Mapping[str, float] = OPTIONAL
    """How long each agent has been training."""
    pupils: Mapping[str, Any] = OPTIONAL
    """The state of each separate task."""


class Epoch(Record, kind="epoch"):
    """An epoch is complete."""

    data_epoch: int
    """The index of the epoch, counted from 0."""
    loss: float | None
    """The mean training loss of the epoch."""
    steps: int
    """The number of optimizer steps so far."""


class Scores(Record, kind="scores"):
    """The model was evaluated."""

    member: str
    """The agent that evaluated it."""
    metrics: Mapping[str, float]
    """The metrics by name."""
    round: int = OPTIONAL
    """The round after which it was evaluated."""
    steps: int = OPTIONAL
    """The number of optimizer steps so far."""
    epochs: int = OPTIONAL
    """The number of complete epochs."""
    seconds: float = OPTIONAL
    """The duration of the evaluation."""
    helpers: Sequence[str] = OPTIONAL
    """The agents that evaluated some of the batches."""
    alone_s: float = OPTIONAL
    """The estimated duration of the evaluation on `member` alone."""
    baseline: Mapping[str, Any] = OPTIONAL
    """The name of the trivial baseline, with its lowest and highest value of each metric."""


class RecordScores(Record, kind="record_scores"):
    """A language model was scored on each held-out record. The event `scores` follows."""

    samples: int
    """The number of held-out records."""
    values: Mapping[str, Sequence[float | None]]
    """Each metric for each record, or for each group of consecutive records."""
    weights: Mapping[str, Sequence[float]]
    """The number of tokens behind each value, for the metrics that are means over tokens."""
    start: Mapping[str, Sequence[float | None]] = OPTIONAL
    """The values of the model from which the run has started, unless step 0 has its own event."""


class Compared(Record, kind="compared"):
    """After the run has stopped, `coterie finetune` has compared the result with its start."""

    seconds: float
    """The duration of the comparison."""


class Note(Record, kind="note"):
    """The coordinator tells the user about a choice, such as starting without other machines."""

    text: str
    """The explanation."""


class Responses(Record, kind="responses"):
    """The responses of a step of GRPO or distillation are complete."""

    steps: int
    """The number of that step."""
    reward: float | None
    """Their mean reward, or null if none of them has a reward."""
    useful: float
    """The fraction of them that has a gradient. In GRPO, a group with equal rewards has none."""
    cut_off: float
    """The fraction of them that a limit has ended."""
    tokens: float
    """Their mean number of generated tokens."""
    lag: float
    """The mean number of steps by which their adapter was older than the learner's."""
    generators: Mapping[str, int]
    """The number of prompts to which each agent has responded."""
    wait_s: float
    """The time for which the learner has waited for them."""
    kl: float = OPTIONAL
    """Their mean KL divergence per token from the reference, if the job has a KL penalty."""
    rewards: Mapping[str, float] = OPTIONAL
    """The mean of each of several rewards before weighting, and the metrics that they log."""
    skipped: int = OPTIONAL
    """The number of responses that no reward has judged."""


class SampleResponse(Record, kind="sample"):
    """An evaluation has generated this response to a held-out prompt. Long texts are shortened."""

    steps: int
    """The number of optimizer steps so far."""
    prompt: str
    """The last message of the prompt."""
    response: str
    """The response, with its tool calls and their results."""
    reward: float | None
    """Its reward, or null if it has none."""


class Checkpoint(Record, kind="checkpoint"):
    """A checkpoint was written."""

    step: int
    """The step that names the checkpoint."""
    round: int
    """The last round that it includes."""
    path: str = OPTIONAL
    """The path of its folder."""
    num_bytes: int = OPTIONAL
    """Its size."""
    seconds: float = OPTIONAL
    """The time that writing took."""
    pause_s: float = OPTIONAL
    """The longest time that an agent paused training for it."""


class Backup(Record, kind="backup"):
    """The machine that `backup_on` names has copied the run, or the run waits for that."""

    member: str
    """The name of its agent."""
    text: str
    """A description for the screen."""
    step: int = OPTIONAL
    """The step of the copied checkpoint."""


class Changed(Record, kind="changed"):
    """A run resumes with other settings."""

    step: int
    """The step after which they apply."""
    settings: Mapping[str, Sequence[Any]]
    """The old and the new value of each changed key of the job."""


class Best(Record, kind="best"):
    """New best weights were written."""

    path: str
    """The path of the file."""
    metric: str
    """The metric that selects the best weights."""
    value: float
    """The value of that metric."""
    step: int
    """The number of optimizer steps that the weights were trained for."""
    epochs: float
    """The number of epochs that the weights were trained for."""
    steps: int = OPTIONAL
    """The number of optimizer steps of a tracked script."""
    extreme: str = OPTIONAL
    """`lowest` or `highest`, if the metric's course beside the loss has shown its direction."""


class Block(Record, kind="block"):
    """The coordinator has assigned the next rounds. A restarted coordinator reads this event."""

    term: int
    """The version of the group."""
    first_round: int
    """The first round of the block."""
    data_epoch: int
    """The index of the epoch."""
    spans: Sequence[Sequence[int]]
    """The positions of the samples in the epoch's order, as [start, stop)."""
    shares: Mapping[str, int]
    """Each agent's samples per step."""
    every: int
    """The number of steps per round."""
    strategy: str
    """The strategy of these rounds."""
    batch: int | None
    """The common batch size, if agents differ in their number of steps instead."""
    parts: Sequence[Any]
    """The parts of the epoch that only some agents own."""
    least: int
    """The smallest number of samples that an agent gets."""
    grid: int = OPTIONAL
    """The number of positions in a step if steps follow the batches of a script's loader, or 0."""
    first_step: int | None = OPTIONAL
    """The number of steps before a timed round. Such a round has no `spans`, because the agents
    report them, and it has one event and one number for each epoch in progress."""


class Committed(Record, kind="committed"):
    """Rounds have become final. `coterie audit` reads this event."""

    term: int = OPTIONAL
    """The version of the group."""
    first_round: int = OPTIONAL
    """The first of the rounds."""
    last_round: int
    """The last of the rounds."""
    data_epoch: int
    """The index of the epoch."""
    leases: Mapping[str, Any]
    """The positions of the samples that each agent trained on. A merged event lists them in the
    order of their rounds, under `*` if several agents have trained on them."""
    parts: Sequence[Sequence[int]] = OPTIONAL
    """The events that were merged, as triples of a count, rounds and samples. Each of that many
    events has advanced `last_round` by those rounds, and had that many of the positions."""


class Ledger(Record, kind="books"):
    """The whole sample ledger is logged. A restarted coordinator reads this event."""

    num_train: int
    """The number of samples in an epoch."""
    committed: int
    """The last committed round."""
    next_round: int
    """The next round to be assigned."""
    num_steps: int
    """The number of committed steps."""
    num_samples: int
    """The number of samples in committed rounds."""
    num_epochs: int
    """The number of complete epochs."""
    free: Mapping[str, Any]
    """The positions that are not assigned yet, by epoch."""
    in_parts: Sequence[int]
    """The epochs that are divided among the owners of tasks."""
    issued: Sequence[Any]
    """The rounds that are assigned but not committed."""
    provisional: Sequence[Any]
    """The committed rounds that a failure could still undo."""
    anchor_epoch: int = OPTIONAL
    """The epoch whose order defines the chunks of samples, if agents keep received samples."""
    kept_chunks: Mapping[str, Sequence[int]] = OPTIONAL
    """The chunks that each of these agents keeps."""


# -- Agents and failures ---------------------------------------------------------------------------


class Agent(Record, kind="agent"):
    """An agent, a guest or a replica has changed its state."""

    member: str
    """Its name."""
    state: str
    """The new state, such as "joined", "ready", "suspected", "set aside", "lost" or "left"."""
    reason: str = OPTIONAL
    """Why the state has changed."""
    cores: float = OPTIONAL
    """The CPU cores that its machine grants."""
    pid: int = OPTIONAL
    """Its process ID."""


class Server(Record, kind="server"):
    """The parameter server has changed its state."""

    state: str
    """The new state: "joined", "suspected" or "lost"."""
    reason: str = OPTIONAL
    """Why the state has changed."""
    pid: int = OPTIONAL
    """Its process ID."""
    seconds: float = OPTIONAL
    """The time that it took to start."""


class CoordinatorReturned(Record, kind="coordinator"):
    """A new coordinator has taken over from one that was killed."""

    state: str
    """Always "returned"."""
    pid: int
    """Its process ID."""


class Group(Record, kind="term"):
    """The agents have formed a new group."""

    number: int
    """The version of the group."""
    members: Sequence[str]
    """The agents in the group."""
    by_star: bool
    """Whether they synchronise through a parameter server."""


class Memory(Record, kind="memory"):
    """An agent's resident memory has changed by more than 5 %."""

    member: str
    """The agent."""
    used_bytes: int
    """Its resident memory."""


class FaultInjected(Record, kind="fault"):
    """A drill or a simulation has injected a fault."""

    member: str
    """The agent that is affected."""
    action: str
    """What was done to it."""


class Pause(Record, kind="pause"):
    """An agent has resumed training after the failure of another one."""

    member: str
    """The agent that paused."""
    seconds: float
    """The duration of the pause."""


class Takeover(Record, kind="takeover"):
    """An idle agent continues from a copy of the state of a lost agent."""

    member: str
    """The agent that takes over."""
    resumed_round: int
    """The last round of the copy."""
    text: str
    """A description for the screen."""


class Offence(Record, kind="offence"):
    """A message or a contribution was rejected."""

    member: str
    """The sender."""
    reason: str
    """Why it was rejected."""
    field: str = OPTIONAL
    """The invalid field of a guest's message."""
    expected: object = OPTIONAL
    """The valid values of that field."""
    found: object = OPTIONAL
    """The value that the guest sent."""


class Disagreement(Record, kind="disagreement"):
    """Agents that should hold the same parameters hold different ones."""

    round: int
    """The round after which they were compared."""
    digests: Mapping[str, Any]
    """Each agent's digest of its parameters."""
    members: Sequence[str] = OPTIONAL
    """The agents that differ from the majority by more than rounding."""


class Realignment(Record, kind="realignment"):
    """Tensors that have drifted apart by rounding are copied from one agent to others."""

    source: str
    """The agent whose tensors are kept."""
    members: Sequence[str]
    """The agents that receive them."""
    num_tensors: int
    """The number of parameter tensors."""


class Trust(Record, kind="trust"):
    """The weight of an agent's contributions has changed."""

    member: str
    """The agent."""
    trust: float
    """The new weight, from 0 to 1."""
    reason: str
    """Why it has changed."""


class Unreachable(Record, kind="reach"):
    """An agent cannot connect to some other agents."""

    member: str
    """The agent."""
    origin: str
    """Its host."""
    silent: Sequence[str]
    """The hosts that did not respond."""
    text: str
    """A description for the screen."""


class Approximate(Record, kind="approximate"):
    """`auto` has begun to use local steps or compression, which change the optimisation."""

    text: str
    """A description for the screen."""


class Quorum(Record, kind="quorum"):
    """Too few agents or guests are present for the quorum."""

    members: int = OPTIONAL
    """The quorum that is used instead."""
    asked: int = OPTIONAL
    """The quorum that the strategy asks for."""
    text: str
    """A description for the screen."""


class Waiting(Record, kind="waiting"):
    """The run has been waiting for more than 10 s, or such a wait has ended."""

    members: Sequence[str]
    """The agents or guests that it waits for."""
    over: bool
    """Whether the wait has ended."""
    seconds: float = OPTIONAL
    """The duration of the wait so far."""
    text: str
    """A description for the screen."""


class Placed(Record, kind="placed"):
    """Ray has placed an agent, or the state of the Ray cluster has changed."""

    text: str
    """A description for the screen."""


class ScriptMode(Record, kind="mode"):
    """The run says how it runs a script."""

    text: str
    """A description for the screen."""
    is_relaunch: bool = OPTIONAL
    """Whether the script starts again in another mode, before its first step."""


class Ranks(Record, kind="ranks"):
    """All real ranks of a script start, or start again."""

    attempt: int
    """The number of starts since the run was started or resumed."""
    ranks: Mapping[str, Sequence[int]]
    """The ranks of each agent."""
    text: str
    """A description for the screen."""
    reasons: Sequence[str]
    """The reasons for this placement."""


class Roles(Record, kind="roles"):
    """The agents of GRPO, distillation or a batch job have new roles."""

    roles: Mapping[str, Sequence[str]]
    """What each agent does: "learns", "generates", "teaches" or "predicts"."""
    text: str
    """A description for the screen."""
    reasons: Sequence[str]
    """The reasons for these roles."""


class RunWarning(Record, kind="warning"):
    """Something needs the user's attention, but the run continues."""

    text: str
    """The warning."""
    pupil: str = OPTIONAL
    """The separate task that it concerns."""


class Error(Record, kind="error"):
    """The run has failed."""

    text: str
    """The error message."""
    traceback: str = OPTIONAL
    """The traceback, if the user's code raised the error."""


# -- Measurements and plans ------------------------------------------------------------------------


class Measured(Record, kind="measured"):
    """An agent has timed its training steps."""

    member: str
    """The agent."""
    solo_per_s: float
    """Its standalone speed in samples per second."""
    overhead_s: float
    """The fixed time of a step."""
    per_sample_s: float
    """The time per sample."""
    max_batch: int
    """The largest batch that fits into its memory."""
    memory_bytes: float | None
    """Its memory."""
    spare_bytes: float | None
    """The memory that is left for batches."""
    seconds: float = OPTIONAL
    """The time that the measurement took."""
    assumed: bool = OPTIONAL
    """Whether the times are those of another agent, until its real steps replace them."""


class LinkMeasured(Record, kind="link"):
    """The link between two agents was measured."""

    a: str
    """One agent."""
    b: str
    """The other agent."""
    latency_s: float
    """The latency."""
    bytes_per_s: float
    """The bandwidth."""
    assumed: bool = OPTIONAL
    """Whether the bandwidth is taken from other links until it is measured."""


class LinksDoubted(Record, kind="doubt"):
    """Links are measured again because they may have changed."""

    text: str
    """A description for the screen."""


class CoresChanged(Record, kind="grant"):
    """The CPU quota of an agent has changed."""

    member: str
    """The agent."""
    before: float
    """The cores that it had before."""
    cores: float
    """The cores that it has now."""
    text: str
    """A description for the screen."""


class Work(Record, kind="work"):
    """An agent has reported its work since its previous report."""

    member: str
    """The agent."""
    last_round: int
    """The last round of the report."""
    num_samples: int
    """The number of samples."""
    num_steps: int
    """The number of steps."""
    compute_s: float
    """The time spent computing."""
    exchange_s: float
    """The time spent synchronising."""
    cpu_s: float = OPTIONAL
    """The CPU time of its process."""
    padding_s: float = OPTIONAL
    """The part of `compute_s` that went into the padding of a table's texts."""
    input_s: float = OPTIONAL
    """The part of `compute_s` in which the device waited for its batches."""
    transfer_s: float = OPTIONAL
    """The further time in which it waited for samples from another machine."""
    sync_s: float = OPTIONAL
    """The part of `compute_s` in which an exchange kept the agent's steps from the CPU."""
    excess_cost: float = OPTIONAL
    """The samples' work beyond that of average ones, in average samples."""


class Pace(Record, kind="pace"):
    """The estimate of an agent's speed was updated."""

    member: str
    """The agent."""
    batch: float
    """Its mean batch size."""
    step_s: float
    """The time of a step."""
    meeting_s: float
    """The time of a synchronisation."""
    cosine: float = OPTIONAL
    """The cosine similarity of its update and the combined update."""
    stretch: float = OPTIONAL
    """The norm of its update divided by that of the combined update."""


class Decision(Record, kind="decision"):
    """The coordinator has chosen a plan."""

    number: int
    """The number of the decision, counted from 1."""
    cause: str
    """What prompted it."""
    chosen: Mapping[str, Any]
    """The strategy, the shares and the predicted times."""
    reasons: Sequence[str]
    """The reasons for the choice."""
    rejected: Sequence[Mapping[str, Any]] = OPTIONAL
    """The alternatives."""
    world: Mapping[str, Any] = OPTIONAL
    """The estimates of devices and links that the planner used."""
    text: str = OPTIONAL
    """A short name of the plan, if it has no shares."""


class Outcome(Record, kind="outcome"):
    """A plan has ended, and its prediction is compared with the measurement."""

    decision: int
    """The number of the decision."""
    achieved_per_s: float | None
    """The measured speed in samples per second."""
    predicted_per_s: float = OPTIONAL
    """The predicted speed."""
    achieved_round_s: float = OPTIONAL
    """The measured time of a round."""
    predicted_round_s: float = OPTIONAL
    """The predicted time of a round."""
    error: float = OPTIONAL
    """The relative error of the predicted speed."""


class PeakMemory(Record, kind="peak_memory"):
    """A plan of a split model has ended, and a process reports its peak memory."""

    decision: int
    """The number of the decision."""
    process: str
    """The agent's name, or "coordinator"."""
    peak_bytes: int
    """The most memory that the process has used since it started."""
    predicted_bytes: int
    """The highest prediction for the process among the plans so far."""
    text: str
    """A description for the screen."""


class Compression(Record, kind="compression"):
    """Encodings of a split model's activations were compared on held-out samples."""

    decision: int
    """The number of the current decision."""
    codec: str
    """The chosen encoding: "int8", "bfloat16" or "exact"."""
    text: str
    """A description for the screen."""


class Trial(Record, kind="trial"):
    """Another strategy was tried for a short time."""

    decision: int
    """The number of the current decision."""
    strategy: str
    """The strategy that was tried."""
    predicted_per_s: float
    """Its predicted speed."""
    achieved_per_s: float
    """Its measured speed."""
    gain: float
    """Its relative gain over the current strategy."""
    seconds: float
    """The time spent on all trials so far."""
    text: str
    """A description for the screen."""


class Efficiency(Record, kind="kept"):
    """The statistical efficiency of a strategy was estimated from the training loss."""

    decision: int
    """The number of the current decision."""
    strategy: str
    """The strategy."""
    believed: float
    """The efficiency that the planner assumed."""
    measured: float
    """The estimate."""
    doubt: float
    """The relative uncertainty of the estimate."""
    num_reports: int
    """The number of reported losses behind the estimate."""
    text: str
    """A description for the screen."""


class Baseline(Record, kind="window"):
    """A baseline was measured."""

    arm: str
    """The baseline: "solo" or "equal"."""
    per_s: float | None
    """Its speed in samples per second."""
    seconds: float
    """The duration of the measurement."""


class Owners(Record, kind="owners"):
    """The tasks of a multi-task model were assigned to agents."""

    decision: int
    """The number of the decision."""
    tasks: Mapping[str, Any]
    """For each task, the fraction that each agent owns."""


class Handover(Record, kind="handover"):
    """A task of a multi-task model has changed its owners."""

    decision: int
    """The number of the decision."""
    task: str
    """The task."""
    lost: Sequence[str]
    """The agents that no longer own it."""
    came: Sequence[str]
    """Its new owners."""
    reason: str
    """What prompted the decision."""
    text: str
    """A description for the screen."""


# -- Scripts ---------------------------------------------------------------------------------------


class ScriptOutput(Record, kind="said"):
    """A script has printed a line."""

    member: str
    """The agent that runs the script."""
    text: str
    """The line."""


class ScriptProgress(Record, kind="script_progress"):
    """A script's unfinished line, such as a progress bar, has changed. It is sampled every 2 s."""

    member: str
    """The agent that runs the script."""
    text: str
    """The line so far, or "" once it is finished or erased."""


class MainProcess(Record, kind="main_process"):
    """Another agent now runs the script's main process, which prints, logs and writes files."""

    member: str
    """The agent that has taken over."""
    previous: str
    """The agent that ran the main process before."""
    text: str
    """A description for the screen."""
    reason: str = ""
    """Why the run has chosen to move it, or "" after a failure."""
    home: str = ""
    """The agent to which it will return, if any."""
    return_step: int = 0
    """The step from which it returns for the end of training."""


class MainProcessStays(Record, kind="main_process_stays"):
    """A script's main process should move, but files or state would be lost."""

    member: str
    """The agent that keeps it."""
    text: str
    """The obstacle."""


class Agreed(Record, kind="agreed"):
    """The run has settled on a value, which also holds after a restart."""

    key: str
    """The name of the value."""
    value: str
    """The value as text."""


class Track(Record, kind="track"):
    """A script has asked for experiment trackers."""

    member: str
    """The agent that runs the script."""
    trackers: Sequence[str]
    """The names of the trackers."""


# -- Separate tasks --------------------------------------------------------------------------------


class Placement(Record, kind="homes"):
    """Separate tasks were placed on agents."""

    homes: Mapping[str, str]
    """The agent of each task."""
    cause: str
    """What prompted the placement."""
    text: str
    """A description for the screen."""


class TaskMoved(Record, kind="rehomed"):
    """A separate task continues on another agent."""

    pupil: str
    """The task."""
    to: str
    """The new agent."""
    from_steps: int
    """The step from which it continues."""
    steps_again: int
    """The number of steps that it repeats."""


class TaskScores(Record, kind="learned"):
    """A separate task was evaluated."""

    pupil: str
    """The task."""
    member: str
    """The agent that trains it."""
    metrics: Mapping[str, float]
    """The metrics by name."""
    steps: int
    """The number of its optimizer steps so far."""
    baseline: Mapping[str, Any] = OPTIONAL
    """The scores of its trivial baseline, as in `scores`."""


class Affinity(Record, kind="kinship"):
    """A separate task has measured its affinity to the other tasks."""

    pupil: str
    """The task."""
    row: Mapping[str, Any]
    """The affinity to each other task, with its standard error."""
    gain: Sequence[float] | None = OPTIONAL
    """With `method: auto`, the estimated gain in held-out utility over training alone, with its
    standard error."""
    is_too_late: bool = OPTIONAL
    """Whether too little of the task's training is left for it to join a group."""
    compares_models: bool = OPTIONAL
    """Whether the task compares whole models if it finds no trunk to share."""
    is_of_models: bool = OPTIONAL
    """Whether this is that comparison, whose affinities are correlations of predictions."""


class TaskGroups(Record, kind="groups"):
    """The groups of tasks that exchange knowledge were decided."""

    groups: Sequence[Sequence[str]]
    """The tasks of each group."""
    by: str = OPTIONAL
    """It is "the job" if the job file names the groups."""
    model_groups: Sequence[Sequence[str]] = OPTIONAL
    """The groups for which `share: auto` chose to average whole models."""


class UpdateAccepted(Record, kind="lesson_taken"):
    """A task has accepted a knowledge update."""

    pupil: str
    """The task that received the update."""
    teacher: str
    """The task that published it."""
    currency: str
    """The transfer method."""
    num_bytes: int
    """The size of the update."""
    num_steps: int
    """The number of the receiver's optimizer steps so far."""
    gain: float
    """The improvement that was measured on held-out samples."""
    gain_error: float
    """The standard error of the gain."""
    weight: float
    """The weight with which the update was applied."""


class UpdateRejected(Record, kind="lesson_refused"):
    """A task has rejected a knowledge update."""

    pupil: str
    """The task that received the update."""
    teacher: str
    """The task that published it."""
    currency: str
    """The transfer method."""
    num_bytes: int
    """The size of the update."""
    num_steps: int
    """The number of the receiver's optimizer steps so far."""
    reason: str
    """Why the update was rejected."""


class StoreFailed(Record, kind="board_failed"):
    """A task cannot reach the store of knowledge updates, and trains without them."""

    pupil: str
    """The task."""
    num_steps: int
    """The number of its optimizer steps so far."""
    reason: str
    """The error."""


# -- Federations -----------------------------------------------------------------------------------


class FederatedRound(Record, kind="round"):
    """A federated round has ended. Empty fields are left out."""

    round: int
    """The number of the round."""
    guests: Collection[str] = OPTIONAL
    """The guests whose updates were used."""
    num_samples: int = OPTIONAL
    """The number of samples that they trained on."""
    loss: float = OPTIONAL
    """The median of their training losses."""
    clipped: Collection[str] = OPTIONAL
    """The guests whose updates were clipped."""
    capped: Collection[str] = OPTIONAL
    """The guests whose weight was capped."""
    lr: float = OPTIONAL
    """The highest learning rate of the round, if the job has a scheduler."""
    bytes_up: int = OPTIONAL
    """The payload that guests sent since the previous round, including failed attempts."""
    bytes_down: int = OPTIONAL
    """The payload that guests were sent since the previous round."""
    simulated_s: float = OPTIONAL
    """The simulated time of a simulated federation."""


class GuestScores(Record, kind="guest_scores"):
    """A guest has evaluated the model on its own test data."""

    member: str
    """The guest."""
    round: int
    """The round of the model."""
    scores: Mapping[str, float]
    """The metrics by name."""


class Quarantine(Record, kind="quarantine"):
    """A guest's quarantine has started or ended."""

    member: str
    """The guest."""
    over: bool
    """Whether the quarantine has ended."""
    text: str
    """A description for the screen."""


class Sent(Record, kind="sent"):
    """A guest has sent a response. This event is in the guest's own run folder."""

    message: Mapping[str, Any]
    """All fields of the message except its payload."""
    num_bytes: int
    """The size of the payload."""


class TrainedOffline(Record, kind="alone"):
    """An edge agent has improved its model while it was disconnected."""

    member: str
    """The edge agent."""
    round: int
    """The number of rounds that it has trained offline."""
    test_loss: float | None
    """The loss on its held-out samples."""
    text: str
    """A description for the screen."""


class Reconciled(Record, kind="reconciled"):
    """An edge agent has reconnected after training offline."""

    member: str
    """The edge agent."""
    used: bool
    """Whether its offline progress is added to its updates."""
    text: str
    """A description for the screen."""


# -- Serving ---------------------------------------------------------------------------------------


class Demand(Record, kind="demand"):
    """A server that machines can join, or a split batch job, wants another number of replicas."""

    replicas: int
    """The number that it wants. Each stage of a split model counts as one."""


class Serving(Record, kind="serving"):
    """A server reports the last 2 s, while it receives requests."""

    answered: int
    """The number of successful requests."""
    refused: int
    """The number of failed requests."""
    overloaded: int
    """The number of requests that got status 503."""
    batches: int
    """The number of batches that the model ran."""
    rows: int
    """The number of rows in these batches."""
    per_s: float
    """The successful requests per second."""
    median_s: float | None
    """The median latency."""
    p99_s: float | None
    """The 99th percentile of the latency."""
    batch: float | None
    """The mean batch size."""
    waiting: int
    """The length of the queue."""
    version: str | None = OPTIONAL
    """The version of the model."""
    replicas: Mapping[str, Any] = OPTIONAL
    """The speed, open requests and latency of each replica."""
