"""The job file, which is validated completely before a run starts.

The docstrings of the fields appear in the JSON schema and in the reference. No torch is imported.
"""

from __future__ import annotations

import hashlib
import math
import sys
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Field, field_validator, model_validator

from coterie.config.best_metric import BestMetric, check_best_metric
from coterie.config.engine import Engine
from coterie.config.federation import FEDERATED_BUDGETS, Federation, check_label, with_owner_data
from coterie.config.fields import (
    NAME_RULE,
    CallableRef,
    Flag,
    JobSection,
    Positive,
    Size,
    omitted_if_none,
    with_short_form,
)
from coterie.config.knowledge import KnowledgeSettings, check_separate, check_zero_priority
from coterie.config.overrides import with_overrides
from coterie.config.privacy import Privacy, check_privacy
from coterie.config.reinforcement_specs import with_learning_defaults
from coterie.config.run_names import is_run_name
from coterie.config.support import check_job
from coterie.config.table_spec import TableSpec
from coterie.config.task_section import BaseModelRef
from coterie.config.task_specs import (
    BUDGETS,
    PATIENCE,
    AnySpec,
    MultiSpec,
    SeparateSpec,
    TaskSpec,
    check_agents,
    check_task_owners,
    with_kind,
)
from coterie.config.trackers import TrackerNames
from coterie.config.validation import validate
from coterie.config.yaml_io import read_mapping, read_yaml, write_yaml
from coterie.errors import JobError
from coterie.machine.network.addresses import parse_listen_address
from coterie.migrations.jobs import (
    find_former_name,
    hash_federated_ids,
    migrate_job,
    migrate_trained_job,
)

__all__ = [
    "Agents",
    "CallableRef",
    "Drill",
    "Engine",
    "Job",
    "SchedulerRef",
    "Script",
    "TaskSpec",
    "dump_job",
    "load_job",
    "parse_job",
]

NonNegativeInt = Annotated[int, Field(strict=True, ge=0)]
Finite = Annotated[float, Field(strict=True, allow_inf_nan=False)]
# A script has ranks as `inference` until it prepares to train. `training` keeps it from going back.
Launcher = Literal["unknown", "python", "maybe-torchrun", "torchrun", "inference", "training"]
RestoreFrom = Literal["auto", "script", "coterie"]


class SchedulerRef(CallableRef):
    """A learning-rate scheduler with its arguments.

    >>> SchedulerRef.model_validate("torch.optim.lr_scheduler:ConstantLR").every
    'epoch'
    """

    every: Literal["epoch", "step"] = "epoch"
    """Whether the scheduler steps after each epoch or after each optimizer step. In a federation,
    `epoch` means once after each round."""


class Script(JobSection):
    """A script with its own training loop."""

    path: str
    """The path of the script, relative to `root`."""
    args: list[str] = Field(default_factory=list)
    """The command-line arguments of the script."""
    digest: str
    """The first 16 digits of the script's SHA-256, which ensure that all agents run the same
    script."""
    order: Literal["loader", "shuffled"] = "shuffled"
    """Whether batches follow the loader's sampler and `drop_last`, as in every new run, or all
    samples are shuffled. A resumed run keeps its order."""
    launcher: Launcher = "unknown"
    """How the script expects to be started. The run finds this out from what the script does."""

    @classmethod
    def from_path(cls, path: Path, args: Sequence[str]) -> Script:
        """Describe the script at `path` in its current state, or raise JobError if it is missing.

        >>> len(Script.from_path(Path(__file__), ["--lr", "0.1"]).digest)
        16
        """
        if path.suffix in {".yaml", ".yml"}:
            raise JobError(
                f"{path} is a job file, not a script. Start it with: coterie train {path}"
            )
        return cls(path=path.name, args=list(args), digest=_digest(path), order="loader")

    def locate(self, root: str) -> Path:
        """Return the script's path below `root`, or raise JobError if its content differs."""
        path = Path(root, self.path)
        if _digest(path) != self.digest:
            raise JobError(
                f"{self.path} in {path.parent} differs from the script with which the run was "
                "started. Copy it from the machine that started the run."
            )
        return path


def _digest(path: Path) -> str:
    if not path.is_file():
        raise JobError(f"There is no script at {path}. Check the path, or set --root.")
    data = path.read_bytes().replace(b"\r\n", b"\n")  # line endings may differ between machines
    return hashlib.sha256(data).hexdigest()[:16]


class Drill(JobSection):
    """A simulated failure, in which one agent is killed during the run and then restarted.

    >>> Drill(kill="b").at
    0.35
    """

    kill: str
    """The name of the local agent to kill."""
    at: Annotated[float, Field(strict=True, ge=0, lt=1)] = 0.35
    """When to kill the agent, as a fraction of the run."""
    restart_after_s: Annotated[float, Field(strict=True, ge=0, allow_inf_nan=False)] = 1.0
    """The seconds until the agent is restarted."""


class Agents(JobSection):
    """The agents of a run: those started on this machine, and those that join from others.

    `local` defaults to the number of `speeds`, if they are given.

    >>> Agents(speeds=[4, 2, 1]).local, Agents.model_validate(3).local
    (3, 3)
    """

    local: NonNegativeInt | Literal["auto"] = "auto"
    """The number of agents to start on this machine. `auto` starts one for each GPU, or one if
    there is no GPU."""
    speeds: list[Positive] | None = None
    """The relative speeds to which the local agents are throttled, such as `[4, 2, 1]`."""
    remote: NonNegativeInt = 0
    """The number of agents that must join from other machines, with `coterie join`, before the run
    starts."""
    start_early: Flag | None = None
    """Whether a run that would take its local agents over two minutes begins before the remote ones
    are ready. `--invite` turns this on unless `remote` is set. By default, such a run waits until
    all have joined, and with timed rounds it does not wait for those that load slowly."""
    share_evaluation: Flag | None = None
    """Whether agents that have joined evaluate a part of the test set, which lets them influence
    the metrics. `--invite` and pools turn this on. It needs `share_data`, and either a built-in
    task with a pretrained model, or agents that receive the test set."""
    spares: NonNegativeInt = 0
    """The number of extra processes on this machine that stand by to replace failed agents."""
    memory: Size | None = None
    """The memory that each agent on this machine or on Ray may use, such as `2GB` or `2Gi`. By
    default, the agents on a device divide its free memory."""
    use_all: Flag = False
    """Whether slow agents take part even if the others would train faster without them. This needs
    a batch with two samples for each agent."""
    ship: Flag = False
    """Whether to send the job's code to agents that accept it."""
    key_minutes: Positive | None = None
    """The minutes for which the printed key admits new agents. Agents that have joined can stay. By
    default the key does not expire."""
    in_pool: Flag = False
    """Whether a pool assigns the agents. The run then waits for them without a time limit, and
    `until.minutes` includes the training before each resume. `coterie pool` sets this key."""
    invited: Flag | None = None
    """Whether the run was started with `--invite`, so that it invites again when it is resumed.
    Coterie sets this key."""
    join_timeout_s: Positive = 60.0
    """The seconds to wait for all agents to join before the run fails. Jobs that fine-tune a
    language model wait 900 seconds by default."""

    _serialize = omitted_if_none("start_early", "share_evaluation", "invited")

    __get_pydantic_json_schema__ = classmethod(
        with_short_form({"anyOf": [{"type": "integer", "minimum": 1}, {"const": "auto"}]})
    )

    @model_validator(mode="before")
    @classmethod
    def _from_number(cls, found: object) -> object:
        if isinstance(found, int | str):
            return {"local": found}
        if not isinstance(found, Mapping):
            return found
        speeds = found.get("speeds")
        if isinstance(speeds, Sequence) and found.get("local", "auto") == "auto":
            return {**found, "local": len(speeds)}
        return found

    @model_validator(mode="after")
    def _check_numbers(self) -> Agents:
        if self.speeds is not None and len(self.speeds) != self.local:
            raise JobError(
                f"There are {len(self.speeds)} speeds for {self.local} local agents. Remove "
                f"`local`, or list {self.local} speeds."
            )
        if self.num_requested == 0:
            raise JobError("The job has no agents. Set `local` or `remote` to at least 1.")
        return self

    @property
    def patience_s(self) -> float:
        """How long the run waits for agents."""
        return math.inf if self.in_pool else self.join_timeout_s

    @property
    def num_requested(self) -> int | None:
        """The number of local and remote agents, or None if `local` is `auto`.

        >>> Agents(local=2, remote=1).num_requested
        3
        """
        return None if self.local == "auto" else self.local + self.remote

    @property
    def names(self) -> tuple[str, ...] | None:
        """The agents' names, or None unless all agents are local and their number is known."""
        if self.remote or self.local == "auto":
            return None
        return tuple(f"agent-{number}" for number in range(self.local))


class Job(JobSection):
    """A complete, validated job: what to train, for how long, and where.

    Each argument is a key of the job file, and sections can be given as dictionaries. Use
    `load_job` to read a file. A `script` replaces `task`, `optimizer` and `scheduler`. It takes its
    batch size from its data loader and may end by itself, so it needs neither `batch` nor `until`.

    Args:
        name: The name of the run and of its folder.
        task: The model, data and loss.
        optimizer: The optimizer, as `module:name` or with arguments.
        batch: The number of samples in one step, summed over all agents.
        until: The stop conditions, such as `{"epochs": 3}`.
        **keys: Any other key of the job file.

    Raises:
        pydantic.ValidationError: If a key is unknown or invalid, or a combination is unsupported.

    >>> task = TaskSpec(model="m:net", train="m:train", test="m:test")
    >>> Job(name="first", task=task, optimizer="torch.optim:SGD", batch=64,
    ...     until={"epochs": 3}).strategy
    'auto'
    """

    name: str
    """The name of the run, in any script. Its folder is `runs/NAME`, or `runs/NAME-2` and so on."""
    task: Annotated[AnySpec, Field(discriminator="kind")] | None = None
    """The model, data and loss. Code is named as `module:function`, and is looked up in `root`
    first."""
    optimizer: CallableRef | None = None
    """The optimizer. It is called with the trainable parameters and the arguments under `with`."""
    scheduler: SchedulerRef | None = None
    """The learning-rate scheduler, such as `{call: torch.optim.lr_scheduler:StepLR, with:
    {step_size: 10}}`. It is called with the optimizer."""
    script: Script | None = None
    """A script with its own training loop, in place of `task` and `optimizer`. `coterie run` fills
    in this section."""
    ranks: Annotated[int, Field(strict=True, gt=0)] | None = None
    """The world size of a script that runs as under `torchrun`. The global batch size is the
    script's batch size times this number. It defaults to the number of agents at the start, and a
    resumed run keeps it."""
    script_mode: Literal["auto", "real-ranks", "shared-batches"] = "auto"
    """Whether a script runs as under `torchrun`, or as if it were alone while agents share its
    batches. `auto` chooses by what the script does. A resumed run keeps its mode."""
    restore_from: RestoreFrom = "auto"
    """Whether restarted real ranks continue from what the `script` loads itself, or from the
    checkpoint of `coterie`, for which the script's earlier files are hidden during its set-up.
    `auto` follows the script if it has clearly resumed, and stops if that is uncertain."""
    batch: Annotated[int, Field(strict=True, gt=0)]
    """The number of samples in one step, summed over all agents. In a federation, it is the batch
    size of each guest."""
    start_from: Annotated[str, Field(min_length=1)] | None = None
    """The run whose best weights the model starts from: its name, or the path of its folder or of
    a checkpoint, relative to `root`. The optimizer and the count of steps start anew."""
    seed: NonNegativeInt = 0
    """The seed for the initial weights and the order of the samples."""
    strategy: str = "auto"
    """How agents synchronise: `auto`, a recipe such as `diloco(32)`, or a chain such as
    `chain(Every(8), Reduce(), Outer(1.0))`. In a federation, it sets the compression of uploads,
    such as `all-reduce-int8`."""
    exact: Flag = False
    """Whether to allow only strategies that equal training on one machine. `auto` then chooses
    neither local steps nor compression."""
    trade_quality: Flag = False
    """Whether `auto` may accept a higher loss to finish sooner. It then allows larger batches and
    more local steps than the measured limits, even in jobs that cannot measure them."""
    loss_reduction: Literal["auto", "mean", "sum", "other"] = "auto"
    """Declares that a script's loss is a `mean` or a `sum` over independent samples, so that its
    loop may receive only its agent's samples. With `auto`, the loop sees whole batches. With
    `other`, its model does too."""
    deterministic: Flag = False
    """Whether the job must give bitwise the same result every time. Agents then need a strategy
    other than `auto`."""
    until: dict[str, Finite]
    """The stop conditions: `epochs`, `steps`, `minutes`, a metric of the task, or `patience`, which
    counts the evaluations since the `best` metric last improved. Federations count `rounds` instead
    of epochs and steps. The first condition that is reached ends the run."""
    knowledge: KnowledgeSettings | None = None
    """How separate tasks exchange knowledge. Without this section, each task trains alone."""
    federation: Federation | None = None
    """The guests that train on their own data, such as `{guests: 3}`. Start such a job with
    `coterie federate`."""
    privacy: Privacy | None = None
    """Differential privacy and secure aggregation for a federation, such as `{epsilon: 8}`."""
    agents: Agents = Agents()
    """The agents of the run. A number means that many agents on this machine."""
    engine: Engine = Engine()
    """Where the agents run: on this machine, or on a Ray cluster."""
    listen: str = "127.0.0.1:0"
    """The `HOST:PORT` to which agents and guests connect. Port 0 picks a free port. Other machines
    need an address of this machine that they can reach."""
    keys_folder: str | None = None
    """A folder of keys written by `coterie keys`. By default the run generates its own keys."""
    encrypt: Flag = True
    """Whether to encrypt the updates that agents on different machines send to each other. Turn it
    off only on a fast network that you trust. Connections to the coordinator are always encrypted.
    Between machines, NCCL and Kafka need `false`."""
    share_data: Flag | None = None
    """Whether to send samples to agents on other machines that lack the data. By default, samples
    are sent only in a pool, on Ray, or if the run is started with `--invite`."""
    data_cache: Size | None = None
    """The memory for the samples that an agent receives, such as `4GB`. Half of it is reserved for
    prefetching, and samples beyond the other half go to its disk. By default, those beyond 32 MiB
    go to the disk, and the limit is a tenth of the free memory, but at most 1 GiB."""
    keep_samples: Flag = False
    """Whether machines may keep the samples that they receive after the run, for later runs on the
    same data. By default, the samples disappear with the run."""
    checkpoint_every_s: Positive | Literal["auto"] = "auto"
    """The seconds between checkpoints. `auto` balances the cost of saving against the work that a
    failure would lose."""
    backup_on: Annotated[str, Field(min_length=1)] | None = None
    """The name of an agent on another machine that keeps a recent copy of the run, so that the run
    can be resumed there if this machine is lost."""
    keep_checkpoints: Annotated[int, Field(strict=True, ge=1)] = 3
    """The number of checkpoints to keep."""
    score_every: Annotated[int, Field(strict=True, ge=1)] = 1
    """The number of epochs, or of federated rounds, between evaluations on the test data."""
    best: BestMetric | None = None
    """The metric that selects the best weights, such as `f1` or `{metric: rmse, mode: min}`. The
    default is the first metric, or the test loss if there are no metrics."""
    baselines: list[Literal["solo", "equal"]] = Field(default_factory=list)
    """What to compare the run's throughput with: `solo` measures each agent alone, and `equal`
    gives all agents equal shares of the batch."""
    track: TrackerNames = Field(default_factory=list)
    """The experiment trackers to log to: `tensorboard`, `mlflow`, `trackio` or `wandb`."""
    drill: Drill | None = None
    """A simulated agent failure, such as `{kill: agent-1, at: 0.35}`."""
    root: str = "."
    """The folder in which modules are looked up, relative to the job file."""
    job_files: list[str] = Field(default_factory=list)
    """The files from which a run was started or resumed, relative to the folder of runs. Coterie
    sets this in the run's copy of the job, so that `--resume` finds the run."""

    _serialize = omitted_if_none("start_from")

    @model_validator(mode="before")
    @classmethod
    def _fill_defaults(cls, found: object) -> object:
        if not isinstance(found, Mapping):
            return found
        if found.get("script") is not None:
            return {"batch": 1, "until": {}, **found}
        return with_learning_defaults(with_owner_data(found))

    @field_validator("name")
    @classmethod
    def _check_name(cls, name: str) -> str:
        if is_run_name(name):
            return name
        raise JobError(f"{name!r} is not a valid name. {NAME_RULE}")

    @field_validator("task", mode="before")
    @classmethod
    def _add_task_kind(cls, task: object) -> object:
        return None if task is None else with_kind(task)

    @field_validator("until")
    @classmethod
    def _check_limits(cls, until: dict[str, float]) -> dict[str, float]:
        for name in (*BUDGETS, "rounds"):
            if (limit := until.get(name, 1.0)) <= 0:
                raise JobError(f"The limit `{name}` must be greater than 0, not {limit:g}.")
        return until

    @field_validator("strategy")
    @classmethod
    def _check_strategy(cls, strategy: str) -> str:
        if strategy.strip():
            return strategy
        raise JobError("The strategy is empty. Use `auto`, a recipe or a chain of transforms.")

    @property
    def has_patience(self) -> bool:
        """Whether the run stops early if its `best` metric no longer improves."""
        return PATIENCE in self.until and not (self.task and PATIENCE in self.task.scores)

    @property
    def num_ranks(self) -> int:
        """The value of `ranks`, or else the number of agents that the run starts with."""
        return self.ranks or self.agents.num_requested or 1

    @property
    def has_real_ranks(self) -> bool:
        """Whether each rank of the job's script is a process of its own, as under torchrun."""
        launchers = "maybe-torchrun", "torchrun", "inference"
        return self.script is not None and self.script.launcher in launchers

    @property
    def remedy_for_missing_agents(self) -> str:
        """What to do if too few agents have joined in time."""
        if self.engine.kind == "ray":
            return (
                "Check `ray status` and the agents' logs in $TMPDIR/coterie-UID on their nodes, or "
                "raise `agents.join_timeout_s`."
            )
        return "Start the others with `coterie join`, or raise `agents.join_timeout_s`."

    @property
    def is_queued_script(self) -> bool:
        """Whether a pool runs the job's script."""
        return self.script is not None and self.agents.in_pool

    @property
    def may_span_machines(self) -> bool:
        """Whether agents may run on other machines, whose copies of the data may differ."""
        agents = self.agents
        is_open = bool(agents.remote or agents.invited or agents.in_pool)
        return is_open or self.engine.kind == "ray" or not self.listen.startswith("127.")

    @property
    def sends_workspace(self) -> bool:
        """Whether the run itself sends its script's inputs and variables to machines that join."""
        is_open = self.agents.remote > 0 and not self.agents.in_pool
        return is_open and self.engine.kind == "local" and self.engine.has_workspace

    def with_launcher(self, launcher: Launcher) -> Job:
        """Return the job with a script that expects this launcher."""
        assert self.script is not None
        script = self.script.model_copy(update={"launcher": launcher})
        return self.model_copy(update={"script": script})

    @property
    def given_keys(self) -> Path | None:
        """The path of `keys_folder`, or None if the run generates its own keys."""
        return Path(self.root, self.keys_folder) if self.keys_folder else None

    @field_validator("listen")
    @classmethod
    def _check_listen(cls, listen: str) -> str:
        parse_listen_address(listen)  # raises if it is invalid
        return listen

    @model_validator(mode="after")
    def _check_task_or_script(self) -> Job:
        for key in ("task", "optimizer") if self.script is None else ():
            if getattr(self, key) is None:
                raise JobError(f"The key `{key}` is missing. Add it.")
        if self.engine.has_workspace and self.engine.kind == "local" and self.script is None:
            raise JobError(
                "Without Ray, only scripts take --input, --env and --secret, or their keys in "
                "`engine`. Remove them, or queue the job with `coterie submit`."
            )
        check_job(self)
        return self

    @model_validator(mode="after")
    def _check_consistency(self) -> Job:
        if isinstance(self.task, SeparateSpec):
            check_separate(self.task, self.knowledge)
            check_zero_priority(self.task, self.until)
        if self.privacy is not None and self.federation is not None:
            check_privacy(self.privacy, self.federation, self.until)
        if isinstance(self.task, TableSpec) and self.federation is not None:
            check_label(self.federation, self.task.label)
        budgets = FEDERATED_BUDGETS if self.federation else BUDGETS
        possible = (*budgets, *((*self.task.scores, PATIENCE) if self.task else ()))
        if self.has_patience and (self.until[PATIENCE] < 1 or self.until[PATIENCE] % 1):
            raise JobError("`until.patience` counts evaluations. Use a whole number of at least 1.")
        unknown = [name for name in self.until if name not in possible]
        if unknown or not (self.until or self.script):
            problem = f"has the unknown limit {', '.join(unknown)}" if unknown else "is empty"
            raise JobError(
                f"`until` {problem}. Use one or more of {', '.join(possible)}, or add a metric to "
                "the task."
            )
        if self.task is not None:
            check_best_metric(self.best, self.task.scores)
        if self.script is not None or self.has_separate_tasks:
            return self
        if isinstance(self.task, MultiSpec):
            check_task_owners(self.task.place, self.task.priority, tuple(self.task.tasks))
            check_agents(self.task.place, self.agents.names)
        if not self.can_be_split:
            self.check_batch_per_agent()
        return self

    @property
    def can_be_split(self) -> bool:
        """Whether the task's model can be trained in stages, which all see the whole batch."""
        return self.task is not None and self.task.can_be_split

    @property
    def base_model(self) -> BaseModelRef | None:
        """The pretrained model that the task fine-tunes, if it has one."""
        return self.task.base_model if self.task else None

    @property
    def has_separate_tasks(self) -> bool:
        """Whether the job has tasks that each train their own model."""
        return isinstance(self.task, SeparateSpec)

    @property
    def has_owners(self) -> bool:
        """Whether the tasks of a multi-task model are assigned to particular agents."""
        return isinstance(self.task, MultiSpec) and self.task.place != "everywhere"

    @property
    def named_tasks(self) -> Mapping[str, AnySpec]:
        """The task of each model. A single task has the name "", and a script has no task."""
        if isinstance(self.task, SeparateSpec):
            return self.task.tasks
        return {"": self.task} if self.task else {}

    def with_own_precision(self, spec: AnySpec) -> AnySpec:
        """Return one of `named_tasks` with the precision that the rest of the job implies."""
        if self.task is None or spec.precision != "auto" or spec.kind == "language_model":
            return spec
        precision = self.task.precision  # Separate tasks inherit it.
        if precision == "auto" and self.deterministic:  # The device must not decide the result.
            precision = "float32"
        return spec.model_copy(update={"precision": precision})

    def check_batch_per_agent(self) -> None:
        """Raise JobError unless the batch has a sample for each agent that holds a whole model."""
        if self.agents.num_requested is not None and self.batch < self.agents.num_requested:
            raise JobError(
                f"The batch size {self.batch} is too small for {self.agents.num_requested} "
                "agents, which need at least one sample each. Raise `batch`, or use fewer agents."
            )


def load_job(path: str | Path, overrides: Sequence[str] = ()) -> Job:
    """Read and validate a job file.

    Args:
        path: The YAML file.
        overrides: Settings of the form `KEY=VALUE`, as `--set` takes them. Keys may be dotted, and
            values are parsed as YAML.

    Returns:
        The job. Its `root` is an absolute path, and defaults to the folder of the file.

    Raises:
        JobError: If the file cannot be read, or the job is invalid.

    >>> import tempfile
    >>> job = Job(name="first", task=TaskSpec(model="m:net", train="m:train", test="m:test"),
    ...           optimizer="torch.optim:SGD", batch=64, until={"epochs": 3}, root="/tmp")
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     path = Path(folder, "job.yaml")
    ...     num_chars = path.write_text(dump_job(job), "utf-8")
    ...     load_job(path, ["batch=32", "until.epochs=5"]).until
    {'epochs': 5.0}
    """
    path = Path(path)
    if path.suffix == ".py":
        raise JobError(f"{path} is a script, not a job file. Start it with: coterie run {path}")
    return _job_in_file(read_job_values(path), path, overrides)


def load_run_job(run_folder: Path) -> Job:
    """Read the job that a run has stored, with the versions of the rules that trained it."""
    path = run_folder / "job.yaml"
    return _job_in_file(migrate_trained_job(read_mapping(path, "job")), path, ())


def read_job_values(path: Path) -> dict[str, Any]:
    """Read a job file without validating it. A run's own copy is migrated, and a user's is not."""
    values = read_mapping(path, "job")
    return migrate_job(values) if is_job_of_run(path) else values


def is_job_of_run(path: Path) -> bool:
    """Return whether a job file is the copy that a run keeps in its folder."""
    return path.name == "job.yaml" and (path.parent / "events.jsonl").is_file()


def _job_in_file(values: dict[str, Any], path: Path, overrides: Sequence[str]) -> Job:
    values, hashed_columns = hash_federated_ids(with_overrides(values, overrides))
    for column in hashed_columns:
        _warn_of_hashed_ids(column)
    values["root"] = str((path.parent / str(values.get("root") or ".")).resolve())
    return parse_job(values, " with --set ".join((str(path), *overrides)))


@cache  # A command reads its job file several times.
def _warn_of_hashed_ids(column: str) -> None:
    print(
        f"warning: The IDs of {column!r} are hashed, so that guests do not receive them. Remove "
        "`factors` and `categories` from that column.",
        file=sys.stderr,
    )


def parse_queued_job(text: str, name: str) -> Job:
    """Return the job whose text a queue has stored under this name."""
    return parse_job(migrate_job(read_yaml(text, name)))


def parse_job(data: Mapping[str, Any], source: str = "job") -> Job:
    """Validate plain values as a job, or raise a JobError whose message starts with `source`.

    >>> parse_job({"name": "x", "bach": 3})
    Traceback (most recent call last):
    coterie.errors.JobError: job: Unknown key 'bach' in the job. Did you mean 'batch'?
    """
    if found := find_former_name(data):
        raise JobError(
            f"{source}: `{found.place}` has the former name `{found.former}`. Replace it with "
            f"`{found.current}`."
        )
    return validate(Job, data, source, "the job", "Correct it, or override it with --set")


def dump_job(job: Job) -> str:
    """Return the job as YAML that loads back to an equal job.

    >>> job = Job(name="first", task=TaskSpec(model="m:net", train="m:train", test="m:test"),
    ...           optimizer="torch.optim:SGD", batch=64, until={"epochs": 3})
    >>> parse_job(read_yaml(dump_job(job), "job.yaml")) == job
    True
    """
    return write_yaml(job.model_dump(by_alias=True))
