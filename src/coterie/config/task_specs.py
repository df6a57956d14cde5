"""The `task` section of a job file, with one class for each kind of task.

`coterie.tasks.from_spec` builds the task. `TaskSection` documents what each class has to say about
its kind. No torch is imported.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Annotated, Any, ClassVar, Literal, Self, get_args

from pydantic import (
    BeforeValidator,
    Discriminator,
    Field,
    GetJsonSchemaHandler,
    Tag,
    field_validator,
    model_validator,
)
from pydantic.json_schema import JsonSchemaValue
from pydantic_core import CoreSchema

from coterie.config.fields import (
    NAME_RULE,
    SLUG,
    CallableRef,
    JobSection,
    Positive,
    omitted_if_none,
)
from coterie.config.hub_specs import DetectionSpec, Seq2SeqSpec
from coterie.config.images_spec import ImagesSpec
from coterie.config.language_model import LanguageModelSpec
from coterie.config.precision import Precision
from coterie.config.reinforcement_specs import ReinforcementSpec
from coterie.config.table_spec import TableSpec
from coterie.config.task_section import TaskSection
from coterie.config.use_spec import UseSpec
from coterie.config.validation import quoted_value
from coterie.errors import JobError

PATIENCE = "patience"  # a limit in `until`, unless the task has a metric of this name
BUDGETS = ("epochs", "steps", "minutes")  # limits in `until` that are not metrics
BALANCE_VERSION = 2
TEST_LOSS = "test_loss"  # always reported, so the name is reserved
NEGATIVE_LOSS = "negative_loss"  # the test loss with its sign changed, so that higher is better


class DatasetTaskSection(TaskSection):
    """A task whose model and datasets come from the user's functions."""

    model: CallableRef
    """A function that returns a `torch.nn.Module`, or a module class."""
    train: CallableRef
    """A function that returns the training dataset."""
    test: CallableRef
    """A function that returns the held-out dataset on which the model is evaluated."""
    collate: CallableRef | None = None
    """A function that merges a list of samples into a batch. The default is torch's
    `default_collate`."""
    use: UseSpec | None = None
    """How the trained model reads raw input and names its classes, such as `{classes: [cat, dog]}`.
    By default this is taken from the data."""
    precision: Precision = "auto"

    builder = "coterie.tasks.building.dataset_task:dataset_task"
    model_builder = "coterie.tasks.building.dataset_task:trained_model"
    task_class: ClassVar[str]
    """The task's class, as `module:name`. It is called with the task's name and `arguments`."""

    @classmethod
    def code_names(cls) -> tuple[str, ...]:
        return cls.builder, cls.task_class

    @property
    def arguments(self) -> dict[str, Any]:
        """The keys that are set, except for those that tell Coterie how to run the task."""
        others = {"kind", "use", "blocks", "stages", *_SeparateTaskSection.model_fields}
        return {key: value for key, value in self if key not in others and value is not None}

    def describe(self) -> str:
        return f"trains {self.model.call} on {self.train.call}"


class TaskSpec(DatasetTaskSection):
    """A supervised learning task.

    >>> TaskSpec(model="m:net", train="m:train", test="m:test").loss.call
    'torch.nn.functional:cross_entropy'
    """

    kind: Literal["supervised"] = "supervised"
    """The kind of task: `supervised`, `autoencoder`, `contrastive`, `clusters`, `lightning`,
    `prototypes`, `multi`, `separate`, `reinforcement`, `table`, `images` or `language_model`."""
    loss: CallableRef = CallableRef(call="torch.nn.functional:cross_entropy")
    """A function of `(predictions, targets)` that returns the mean loss of a batch."""
    metrics: dict[str, CallableRef] = Field(default_factory=dict)
    """The metrics by name, such as `{accuracy: my_task:accuracy}`. Each is a function of
    `(predictions, targets)` that returns a float, for which higher is better."""
    predict: CallableRef | None = None
    """A function of `(model, batch)` that returns `(predictions, targets)`. It is needed if a batch
    is not `(inputs, targets)`."""
    weight: CallableRef | None = None
    """A function of a batch that returns the number of items that its loss averages over, such as
    its tokens. The default is the number of samples."""
    blocks: Annotated[str, Field(min_length=1)] | None = None
    """The name of the model's list of blocks, such as `encoder.layers`, or `.` if the model itself
    is an `nn.Sequential`. The blocks are then split among agents that cannot hold all of them."""
    stages: Annotated[int, Field(strict=True, ge=1)] | None = None
    """The number of agents among which `blocks` are split. By default, the planner chooses it."""

    task_class = "coterie.tasks.supervised:Supervised"

    @model_validator(mode="after")
    def _check_stages(self) -> TaskSpec:
        if self.stages and not self.blocks:
            raise JobError("`stages` needs the name of the model's list of blocks. Add `blocks`.")
        return self

    @field_validator("metrics")
    @classmethod
    def _check_metric_names(cls, metrics: dict[str, CallableRef]) -> dict[str, CallableRef]:
        for name in (*BUDGETS, TEST_LOSS):
            if name in metrics:
                raise JobError(f"The name {name!r} is reserved. Rename the metric.")
        return metrics

    @property
    def scores(self) -> tuple[str, ...]:
        return tuple(self.metrics)

    @property
    def can_be_split(self) -> bool:
        return bool(self.blocks)


class AutoencoderSpec(DatasetTaskSection):
    """An autoencoder, which learns to reconstruct its input and can detect anomalies.

    >>> AutoencoderSpec(model="m:net", train="m:train", test="m:test", anomalies="m:odd").scores
    ('negative_loss', 'auroc')
    """

    kind: Literal["autoencoder"] = "autoencoder"
    """Selects an autoencoder task."""
    error: CallableRef | None = None
    """A function of `(outputs, inputs)` that returns the reconstruction error of each sample. The
    default is the mean squared error."""
    anomalies: CallableRef | None = None
    """A function that returns a dataset of anomalies. The metric `auroc` then measures how well the
    error separates them from `test`."""

    task_class = "coterie.tasks.unsupervised.autoencoder:Autoencoder"

    @property
    def scores(self) -> tuple[str, ...]:
        return (NEGATIVE_LOSS, "auroc") if self.anomalies else (NEGATIVE_LOSS,)


class ContrastiveSpec(DatasetTaskSection):
    """Contrastive learning from two views of each sample.

    >>> ContrastiveSpec(model="m:net", train="m:train", test="m:test").scores
    ('alignment', 'uniformity')
    """

    kind: Literal["contrastive"] = "contrastive"
    """Selects a contrastive learning task."""
    views: CallableRef | None = None
    """A function that returns a randomly augmented view of a batch, such as `images`, `series` or
    `vectors` in `coterie.tasks.unsupervised.views`. The default depends on the shape of the
    samples."""
    head: CallableRef | None = None
    """A function that returns the projection head between the model and the loss."""
    temperature: Positive = 0.5
    """The temperature of the loss. Lower values give more weight to the most similar negatives."""
    group: Annotated[int, Field(strict=True, ge=2)] | None = None
    """The number of samples that are contrasted with each other. The default is an agent's whole
    share of the batch."""
    labelled: CallableRef | None = None
    """A function that returns a labelled dataset for training a linear probe, which is evaluated on
    `test`."""

    task_class = "coterie.tasks.unsupervised.contrastive:Contrastive"
    model_builder = "coterie.tasks.building.trained_models:contrastive_encoder"

    @property
    def scores(self) -> tuple[str, ...]:
        return ("accuracy",) if self.labelled else ("alignment", "uniformity")


class ClustersSpec(DatasetTaskSection):
    """A clustering task. `model` is called with some samples, to initialise the centres.

    >>> ClustersSpec(model="m:net", train="m:train", test="m:test").scores
    ('negative_loss',)
    """

    kind: Literal["clusters"] = "clusters"
    """Selects a clustering task."""
    labelled: CallableRef | None = None
    """A function that returns a labelled dataset, against which the clusters are evaluated."""

    task_class = "coterie.tasks.unsupervised.clusters:Clusters"
    model_builder = "coterie.tasks.building.trained_models:clustering_model"

    @property
    def scores(self) -> tuple[str, ...]:
        return (NEGATIVE_LOSS, "ami") if self.labelled else (NEGATIVE_LOSS,)


class LightningSpec(DatasetTaskSection):
    """A task that trains the `LightningModule` that `model` returns.

    >>> LightningSpec(model="m:Net", train="m:train", test="m:test", metrics=["val_acc"]).scores
    ('val_acc',)
    """

    kind: Literal["lightning"] = "lightning"
    """Selects a task that trains a `LightningModule`."""
    metrics: list[str] = Field(default_factory=list)
    """The names of metrics that `validation_step` logs, for which higher is better."""

    task_class = "coterie.tasks.lightning:Lightning"
    model_builder = "coterie.tasks.building.trained_models:lightning_module"

    @property
    def scores(self) -> tuple[str, ...]:
        return tuple(self.metrics)


class PrototypesSpec(DatasetTaskSection):
    """A prototypical network, which learns features that lie close to the mean of their class.

    >>> PrototypesSpec(model="m:net", train="m:train", test="m:test").scores
    ('accuracy',)
    """

    kind: Literal["prototypes"] = "prototypes"
    """Selects a prototypical network task."""
    ways: Annotated[int, Field(strict=True, ge=2)] = 10
    """The least number of classes in a batch."""
    shots: Annotated[int, Field(strict=True, ge=1)] = 2
    """The number of samples of each class from which its prototype is computed during training."""
    temperature: Positive = 20.0
    """The factor by which distances are multiplied in the loss."""

    task_class = "coterie.tasks.prototypes:Prototypes"

    @property
    def scores(self) -> tuple[str, ...]:
        return ("accuracy",)


def _entry_kind(found: Any) -> Any:
    if isinstance(found, Mapping):
        return found.get("kind", "supervised")
    return getattr(found, "kind", "supervised")


def _only_kinds(*kinds: str) -> BeforeValidator:
    """Refuse other kinds in `tasks`, before their keys would be reported as unknown."""

    def check(found: object) -> object:
        if (kind := _entry_kind(found)) not in kinds:
            raise JobError(
                f"The `kind` of an entry of `tasks` must be one of {', '.join(kinds)}, not "
                f"{quoted_value(kind)}. Use one of these, or train this task in a job of its own."
            )
        return found

    return BeforeValidator(check)


HeadSpec = Annotated[
    Annotated[TaskSpec, Tag("supervised")] | Annotated[PrototypesSpec, Tag("prototypes")],
    Discriminator(_entry_kind),
    _only_kinds("supervised", "prototypes"),
]


class _SeveralTasks(TaskSection):
    @property
    def scores(self) -> tuple[str, ...]:
        """The names METRIC, for the mean over the tasks that report it, and TASK/METRIC."""
        tasks = self.subtasks
        means = dict.fromkeys(metric for task in tasks.values() for metric in task.scores)
        own = [f"{name}/{metric}" for name, task in tasks.items() for metric in task.scores]
        return (*means, *own)

    def describe(self) -> str:
        return f"trains {', '.join(self.subtasks)}"


class MultiSpec(_SeveralTasks):
    """Several tasks in one model, with a shared trunk and a head for each.

    >>> spec = MultiSpec.model_validate({"trunk": "m:trunk", "train": "m:table", "test": "m:table",
    ...     "tasks": {"digit": {"model": "m:head", "metrics": {"accuracy": "m:accuracy"}}}})
    >>> spec.tasks["digit"].train.call, spec.scores
    ('m:table', ('accuracy', 'digit/accuracy'))
    """

    kind: Literal["multi"] = "multi"
    """Selects multi-task learning. This is the default if the section has `tasks`."""
    trunk: CallableRef
    """A function that returns the shared trunk, or a module class. Its output is the input of every
    head."""
    tasks: Annotated[dict[str, HeadSpec], Field(min_length=1)]
    """The tasks by name, each of the kind `supervised` or `prototypes`. The `model` of a task is
    its head."""
    train: CallableRef | None = None
    """The training data of the tasks that have no `train` of their own."""
    test: CallableRef | None = None
    """The test data of the tasks that have no `test` of their own."""
    balance: str | dict[str, Positive] | CallableRef = "equal"
    """How the losses are combined: the name of a loss weighting or gradient conflict rule, a weight
    for each task, or a call that returns an object from `coterie.tasks.multi_task.weighing`."""
    balance_version: Literal[1, 2] | None = None
    """Version 2 oversamples small datasets, and GradNorm skips last layers that a head does not
    use. Version 1 does neither. New runs get 2, and a resumed run keeps its version."""
    place: Literal["everywhere", "auto"] | dict[str, list[str]] = "everywhere"
    """Which agents train which task: `everywhere`, `auto`, or lists such as `{digit:
    [agent-0]}`."""
    priority: dict[str, float] = Field(default_factory=dict)
    """The weight of each task when tasks are placed on agents. The default is 1."""
    use: UseSpec | None = None
    """How the trained model reads raw input. By default this is taken from the data."""
    precision: Precision = "auto"

    builder = "coterie.tasks.building.multi_task:multi_task"
    model_builder = "coterie.tasks.building.multi_task:trained_model"

    _serialize = omitted_if_none("balance_version")

    @model_validator(mode="before")
    @classmethod
    def _inherit_datasets(cls, found: object) -> object:
        if not isinstance(found, Mapping) or not isinstance(found.get("tasks"), Mapping):
            return found
        shared = {key: found[key] for key in ("train", "test") if found.get(key) is not None}
        tasks = {
            name: {**shared, **task} if isinstance(task, Mapping) else task
            for name, task in found["tasks"].items()
        }
        return {**found, "tasks": tasks}

    @classmethod
    def __get_pydantic_json_schema__(
        cls, core: CoreSchema, handler: GetJsonSchemaHandler
    ) -> JsonSchemaValue:
        """Mark the heads' datasets as optional, since they can be inherited."""
        schema = handler(core)
        tasks = schema["properties"]["tasks"]
        heads = tasks["additionalProperties"]["oneOf"]
        relaxed_heads = [
            {**handler.resolve_ref_schema(head), "required": ["model"]} for head in heads
        ]
        tasks["additionalProperties"] = {"anyOf": relaxed_heads}
        return schema

    @property
    def subtasks(self) -> Mapping[str, TaskSection]:
        return self.tasks

    def pinned(self, stored: Mapping[str, Any] | None) -> Self:
        version = self.balance_version or BALANCE_VERSION
        if stored is not None:
            version = stored.get("balance_version", version)
        if self.balance_version not in (None, version):
            raise JobError(
                f"This run was trained with `balance_version` {version}, which decides the samples "
                "of an epoch. Remove that key from the job, or start a new run."
            )
        return self.model_copy(update={"balance_version": version})


class _SeparateTaskSection(JobSection):
    priority: Annotated[float, Field(strict=True, ge=0, allow_inf_nan=False)] = 1.0
    """The weight of this task's progress relative to the other tasks. With 0, it waits until the
    others have finished."""
    agents: Annotated[int, Field(strict=True, ge=1)] = 1
    """The number of agents that train this task at the same time, each with its own model."""
    optimizer: CallableRef | None = None
    """The optimizer of this task. The default is the job's optimizer."""
    classes: list[str] | None = None
    """The class names, in the order of the model's outputs. Tasks match their classes by these
    names. By default no class is shared with another task."""


class SeparateTask(_SeparateTaskSection, TaskSpec):
    """A supervised task among separate tasks.

    >>> SeparateTask(model="m:net", train="m:train", test="m:test", priority=2).agents
    1
    """


class SeparatePrototypes(_SeparateTaskSection, PrototypesSpec):
    """A prototypical network among separate tasks. Its whole model can be shared.

    >>> SeparatePrototypes(model="m:net", train="m:train", test="m:test", shots=1).kind
    'prototypes'
    """


class SeparateReinforcement(_SeparateTaskSection, ReinforcementSpec):
    """A reinforcement learning task among separate tasks, with its own environment."""


SeparateTaskSpec = Annotated[
    Annotated[SeparateTask, Tag("supervised")]
    | Annotated[SeparatePrototypes, Tag("prototypes")]
    | Annotated[SeparateReinforcement, Tag("reinforcement")],
    Discriminator(_entry_kind),
    _only_kinds("supervised", "prototypes", "reinforcement"),
]


class SeparateSpec(_SeveralTasks):
    """Several tasks that each have their own model, and can exchange knowledge.

    >>> task = SeparateTask(model="m:net", train="m:train", test="m:test", agents=2)
    >>> SeparateSpec(tasks={"digits": task}).students
    {'digits': 'digits', 'digits-2': 'digits'}
    """

    kind: Literal["separate"] = "separate"
    """Selects separate tasks, each of which has its own model."""
    tasks: Annotated[dict[str, SeparateTaskSpec], Field(min_length=1)]
    """The tasks by name, each of the kind `supervised`, `prototypes` or `reinforcement`."""
    split: Literal["distinct", "random"] | None = None
    """How learners hold out samples for acceptance tests. `distinct` reads all samples once, and
    keeps those with equal inputs on one side. A new run uses it by default, and a resumed run keeps
    its split."""
    precision: Precision = "auto"

    builder = "coterie.tasks.building.kinds:refuse_separate_tasks"

    _serialize = omitted_if_none("split")

    @field_validator("tasks")
    @classmethod
    def _check_names(cls, tasks: dict[str, SeparateTaskSpec]) -> dict[str, SeparateTaskSpec]:
        for name in tasks:
            if not SLUG.fullmatch(name):
                raise JobError(f"{name!r} is not a valid task name. {NAME_RULE}")
        students = [name for task in tasks for name in _student_names(task, tasks[task].agents)]
        if duplicates := [name for name in students if students.count(name) > 1]:
            raise JobError(
                f"The name {duplicates[0]} occurs twice, because a task's second learner is named "
                "TASK-2. Rename one of the tasks."
            )
        return tasks

    @property
    def students(self) -> dict[str, str]:
        """The task of each learner, by the learner's name."""
        return {
            n: name for name, task in self.tasks.items() for n in _student_names(name, task.agents)
        }

    @property
    def subtasks(self) -> Mapping[str, TaskSection]:
        return self.tasks

    def pinned(self, stored: Mapping[str, Any] | None) -> Self:
        stored_tasks = (stored or {}).get("tasks", {})
        tasks = {name: task.pinned(stored_tasks.get(name)) for name, task in self.tasks.items()}
        split = self.split or "distinct"
        if stored is not None:
            split = stored.get("split", split)
        if self.split not in (None, split):
            raise JobError(
                f"This run was trained with the split `{split}`, which decides the held-out "
                "samples. Remove `task.split` from the job, or start a new run."
            )
        return self.model_copy(update={"tasks": tasks, "split": split})


def _student_names(task: str, num_agents: int) -> list[str]:
    return [task, *(f"{task}-{number}" for number in range(2, num_agents + 1))]


AnySpec = (
    TaskSpec
    | AutoencoderSpec
    | ContrastiveSpec
    | ClustersSpec
    | PrototypesSpec
    | LightningSpec
    | MultiSpec
    | SeparateSpec
    | ReinforcementSpec
    | ImagesSpec
    | TableSpec
    | LanguageModelSpec
    | Seq2SeqSpec
    | DetectionSpec
)
KINDS: tuple[str, ...] = tuple(spec.model_fields["kind"].default for spec in get_args(AnySpec))


def kind_of(section: Mapping[str, Any]) -> Any:
    """Return the kind of a task section. The default is multi with `tasks`, and supervised without.

    >>> kind_of({"model": "m:net"}), kind_of({"tasks": {}})
    ('supervised', 'multi')
    """
    return section.get("kind", "multi" if "tasks" in section else "supervised")


def with_kind(found: object) -> object:
    """Return a task section with its `kind` filled in, or raise JobError for an unknown kind.

    >>> with_kind({"model": "m:net"})["kind"]
    'supervised'
    """
    if not isinstance(found, Mapping):
        if isinstance(found, JobSection):
            return found
        raise JobError(f"The task must be a mapping, not {quoted_value(found)}.")
    kind = kind_of(found)
    if kind not in KINDS:
        raise JobError(f"`kind` must be one of {', '.join(KINDS)}, not {quoted_value(kind)}.")
    return {**found, "kind": kind}


TaskOwners = Literal["everywhere", "auto"] | Mapping[str, Sequence[str]]


def check_task_owners(
    place: TaskOwners, priority: Mapping[str, float], tasks: Collection[str]
) -> None:
    """Raise JobError for a placement with unknown tasks, or with a task that has no agent.

    >>> check_task_owners({"digit": ["agent-0"]}, {}, ["digit", "ink"])
    Traceback (most recent call last):
    coterie.errors.JobError: `place` gives no agent to ink. Name at least one, or set `place: auto`.
    """
    listed_tasks = ", ".join(tasks)
    for what, named in (("place", () if isinstance(place, str) else place), ("priority", priority)):
        if unknown := [name for name in named if name not in tasks]:
            raise JobError(
                f"`{what}` names the unknown task {', '.join(unknown)}. The tasks are "
                f"{listed_tasks}."
            )
    for name, value in priority.items():
        if not 0 <= value < float("inf"):
            raise JobError(f"The priority of {name} must be 0 or more, not {value}.")
    if isinstance(place, str):
        if place not in ("everywhere", "auto"):
            raise JobError(
                f"`place` must be everywhere, auto or {{task: [agents]}}, not {place!r}."
            )
        return
    if unowned := [name for name in tasks if not place.get(name)]:
        raise JobError(
            f"`place` gives no agent to {', '.join(unowned)}. Name at least one, or set `place: "
            "auto`."
        )


def check_agents(place: TaskOwners, agents: Collection[str] | None) -> None:
    """Raise JobError if a task is placed on an unknown agent. `agents` is None if not yet known."""
    if agents is None or isinstance(place, str):
        return
    for task, owners in place.items():
        if unknown := [name for name in owners if name not in agents]:
            raise JobError(
                f"The task {task} is placed on {', '.join(unknown)}, but the agents of this run "
                f"are {', '.join(sorted(agents))}. Name one of these, or start that agent."
            )


def splits_tasks(place: TaskOwners) -> bool:
    """Return whether agents may train different sets of tasks.

    >>> splits_tasks("auto"), splits_tasks({"a": ["x"], "b": ["x"]})
    (True, False)
    """
    if isinstance(place, str):
        return place == "auto"
    return len({frozenset(owners) for owners in place.values()}) > 1
