"""The task section of a job file: a model for each kind of task.

`coterie init` and editors show the text under a field. No torch is imported.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Annotated, Any, Literal, get_args

from pydantic import (
    Discriminator,
    Field,
    GetJsonSchemaHandler,
    Tag,
    field_validator,
    model_validator,
)
from pydantic.json_schema import JsonSchemaValue
from pydantic_core import CoreSchema

from coterie.config.fields import NAME_RULE, SLUG, CallableRef, JobSection, Positive
from coterie.config.reinforcement_specs import ReinforcementSpec
from coterie.config.use_spec import UseSpec
from coterie.config.validation import quoted_value
from coterie.errors import JobError

BUDGETS = ("epochs", "steps", "minutes")  # limits in `until` that are no metrics
TEST_LOSS = "test_loss"  # part of every score, so no metric may have this name
NEGATIVE_LOSS = "negative_loss"  # the test loss with its sign changed, so that higher is better


class _SampledTaskSection(JobSection):
    model: CallableRef
    """() -> torch.nn.Module, or a Module class."""
    train: CallableRef
    """() -> map-style Dataset to train on."""
    test: CallableRef
    """() -> map-style Dataset to score on, held out from training."""
    collate: CallableRef | None = None
    """A list of samples -> a batch; by default torch's own."""
    use: UseSpec | None = None
    """How the trained model reads raw input, and the names of its classes, such as
    {transform: "my_task:scale", classes: [cat, dog]}; by default as the data say."""


class TaskSpec(_SampledTaskSection):
    """Supervised learning; `coterie.tasks.from_spec` builds the task.

    >>> TaskSpec(model="m:net", train="m:train", test="m:test").loss.call
    'torch.nn.functional:cross_entropy'
    """

    kind: Literal["supervised"] = "supervised"
    """What kind of task: supervised, autoencoder, contrastive, clusters, lightning, prototypes or
    multi."""
    loss: CallableRef = CallableRef(call="torch.nn.functional:cross_entropy")
    """(predictions, targets) -> mean over the batch."""
    metrics: dict[str, CallableRef] = Field(default_factory=dict)
    """(predictions, targets) -> float, higher is better, by name, such as
    {accuracy: "my_task:accuracy"}."""
    predict: CallableRef | None = None
    """(model, batch) -> (predictions, targets); needed if a batch is not (inputs, targets)."""
    weight: CallableRef | None = None
    """(batch) -> what its loss is a mean of, such as its number of tokens; by default samples."""

    @field_validator("metrics")
    @classmethod
    def _check_metric_names(cls, metrics: dict[str, CallableRef]) -> dict[str, CallableRef]:
        for name in (*BUDGETS, TEST_LOSS):
            if name in metrics:
                raise JobError(f"The name {name!r} is reserved. Rename the metric.")
        return metrics

    @property
    def scores(self) -> tuple[str, ...]:
        """The metrics that the task reports, which `until` can use."""
        return tuple(self.metrics)


class AutoencoderSpec(_SampledTaskSection):
    """Learning to reconstruct samples, which also detects anomalies.

    >>> AutoencoderSpec(model="m:net", train="m:train", test="m:test", anomalies="m:odd").scores
    ('negative_loss', 'auroc')
    """

    kind: Literal["autoencoder"] = "autoencoder"
    """What kind of task: supervised, autoencoder, contrastive, clusters, lightning, prototypes or
    multi."""
    error: CallableRef | None = None
    """(outputs, inputs) -> one error per sample; by default the mean square."""
    anomalies: CallableRef | None = None
    """() -> Dataset of anomalies, which the error should separate from `test`."""

    @property
    def scores(self) -> tuple[str, ...]:
        """The metrics that the task reports, which `until` can use."""
        return (NEGATIVE_LOSS, "auroc") if self.anomalies else (NEGATIVE_LOSS,)


class ContrastiveSpec(_SampledTaskSection):
    """Contrastive learning from two views of each sample.

    >>> ContrastiveSpec(model="m:net", train="m:train", test="m:test").scores
    ('alignment', 'uniformity')
    """

    kind: Literal["contrastive"] = "contrastive"
    """What kind of task: supervised, autoencoder, contrastive, clusters, lightning, prototypes or
    multi."""
    views: CallableRef | None = None
    """A batch -> an augmented one; by default chosen by the samples' shape."""
    head: CallableRef | None = None
    """() -> Module between the model and the loss."""
    temperature: Positive = 0.5
    """Of the loss: the lower, the more the most similar other samples count."""
    group: Annotated[int, Field(strict=True, ge=2)] | None = None
    """Samples that are contrasted with each other; by default a member's whole share."""
    labelled: CallableRef | None = None
    """() -> Dataset with labels, to train a linear probe that is scored on `test`."""

    @property
    def scores(self) -> tuple[str, ...]:
        """The metrics that the task reports, which `until` can use."""
        return ("accuracy",) if self.labelled else ("alignment", "uniformity")


class ClustersSpec(_SampledTaskSection):
    """Clustering; `model` is called with some samples, to initialise the centres.

    >>> ClustersSpec(model="m:net", train="m:train", test="m:test").scores
    ('negative_loss',)
    """

    kind: Literal["clusters"] = "clusters"
    """What kind of task: supervised, autoencoder, contrastive, clusters, lightning, prototypes or
    multi."""
    labelled: CallableRef | None = None
    """() -> Dataset with labels, against which clusters are scored."""

    @property
    def scores(self) -> tuple[str, ...]:
        """The metrics that the task reports, which `until` can use."""
        return (NEGATIVE_LOSS, "ami") if self.labelled else (NEGATIVE_LOSS,)


class LightningSpec(_SampledTaskSection):
    """Training a Lightning module, which `model` returns.

    >>> LightningSpec(model="m:Net", train="m:train", test="m:test", metrics=["val_acc"]).scores
    ('val_acc',)
    """

    kind: Literal["lightning"] = "lightning"
    """What kind of task: supervised, autoencoder, contrastive, clusters, lightning, prototypes or
    multi."""
    metrics: list[str] = Field(default_factory=list)
    """Metrics that validation_step logs; higher is better."""

    @property
    def scores(self) -> tuple[str, ...]:
        """The metrics that the task reports, which `until` can use."""
        return tuple(self.metrics)


class PrototypesSpec(_SampledTaskSection):
    """Learning features in which samples are close to the mean of their class.

    >>> PrototypesSpec(model="m:net", train="m:train", test="m:test").scores
    ('accuracy',)
    """

    kind: Literal["prototypes"] = "prototypes"
    """What kind of task: supervised, autoencoder, contrastive, clusters, lightning, prototypes or
    multi."""
    ways: Annotated[int, Field(strict=True, ge=2)] = 10
    """Classes in a batch, at least."""
    shots: Annotated[int, Field(strict=True, ge=1)] = 2
    """Samples per class from which its mean is computed during training."""
    temperature: Positive = 20.0
    """The factor of distances in the loss."""

    @property
    def scores(self) -> tuple[str, ...]:
        """The metrics that the task reports, which `until` can use."""
        return ("accuracy",)


def _head_kind(found: Any) -> str:
    """The kind as which to validate one of several tasks; other kinds are refused there."""
    kind = found.get("kind") if isinstance(found, Mapping) else getattr(found, "kind", None)
    return "prototypes" if kind == "prototypes" else "supervised"


HeadSpec = Annotated[
    Annotated[TaskSpec, Tag("supervised")] | Annotated[PrototypesSpec, Tag("prototypes")],
    Discriminator(_head_kind),
]


class MultiSpec(JobSection):
    """Several tasks in one model, with a shared trunk and a head for each.

    >>> spec = MultiSpec.model_validate({"trunk": "m:trunk", "train": "m:table", "test": "m:table",
    ...     "tasks": {"digit": {"model": "m:head", "metrics": {"accuracy": "m:accuracy"}}}})
    >>> spec.tasks["digit"].train.call, spec.scores
    ('m:table', ('accuracy', 'digit/accuracy'))
    """

    kind: Literal["multi"] = "multi"
    """What kind of task: multi if there are `tasks`."""
    trunk: CallableRef
    """() -> torch.nn.Module, or a Module class, whose output is the input of all heads."""
    tasks: Annotated[dict[str, HeadSpec], Field(min_length=1)]
    """Tasks by name, with the keys of a supervised task or of kind prototypes; models are heads."""
    train: CallableRef | None = None
    """Training data of the tasks that have no `train` of their own."""
    test: CallableRef | None = None
    """Test data of the tasks that have no `test` of their own."""
    balance: str | dict[str, Positive] | CallableRef = "equal"
    """How to combine the losses: the name of a weighting or of a conflict rule, a weight for each
    task, or a call that returns an object of coterie.tasks.weighing."""
    place: Literal["everywhere", "auto"] | dict[str, list[str]] = "everywhere"
    """Which agents learn which task: everywhere, auto, or lists such as {digit: [agent-0]}."""
    priority: dict[str, float] = Field(default_factory=dict)
    """The weight of each task when tasks are placed; 1 by default."""
    use: UseSpec | None = None
    """How the trained model reads raw input, with the keys of `use` of other tasks."""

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
        """Tasks inherit datasets, so they are not required there."""
        schema = handler(core)
        tasks = schema["properties"]["tasks"]
        heads = tasks["additionalProperties"]["oneOf"]
        relaxed_heads = [
            {**handler.resolve_ref_schema(head), "required": ["model"]} for head in heads
        ]
        tasks["additionalProperties"] = {"anyOf": relaxed_heads}
        return schema

    @property
    def scores(self) -> tuple[str, ...]:
        """METRIC, the mean over the tasks that report it, and TASK/METRIC, for `until`."""
        return _scores({name: task.scores for name, task in self.tasks.items()})


class _SeparateTaskSection(JobSection):
    priority: Annotated[float, Field(strict=True, ge=0, allow_inf_nan=False)] = 1.0
    """The weight of its progress among all tasks; 0 waits until the others are done."""
    agents: Annotated[int, Field(strict=True, ge=1)] = 1
    """On how many agents it is learned at the same time, each with its own model."""
    optimizer: CallableRef | None = None
    """The optimizer of this task; by default the job's."""
    classes: list[str] | None = None
    """Names of the classes, in the order of predictions, by which tasks match theirs; by default
    no other task has them."""


class SeparateTask(_SeparateTaskSection, TaskSpec):
    """One of several separate tasks, each with its own model.

    >>> SeparateTask(model="m:net", train="m:train", test="m:test", priority=2).agents
    1
    """


class SeparatePrototypes(_SeparateTaskSection, PrototypesSpec):
    """A separate task of kind prototypes, whose whole model can be shared.

    >>> SeparatePrototypes(model="m:net", train="m:train", test="m:test", shots=1).kind
    'prototypes'
    """


class SeparateReinforcement(_SeparateTaskSection, ReinforcementSpec):
    """A separate task that acts in an environment of its own."""


def _separate_kind(found: Any) -> str:
    kind = found.get("kind") if isinstance(found, Mapping) else getattr(found, "kind", None)
    return "reinforcement" if kind == "reinforcement" else _head_kind(found)


SeparateTaskSpec = Annotated[
    Annotated[SeparateTask, Tag("supervised")]
    | Annotated[SeparatePrototypes, Tag("prototypes")]
    | Annotated[SeparateReinforcement, Tag("reinforcement")],
    Discriminator(_separate_kind),
]


class SeparateSpec(JobSection):
    """Several tasks, each with its own model, whose learners can exchange knowledge updates.

    >>> task = SeparateTask(model="m:net", train="m:train", test="m:test", agents=2)
    >>> SeparateSpec(tasks={"digits": task}).students
    {'digits': 'digits', 'digits-2': 'digits'}
    """

    kind: Literal["separate"] = "separate"
    """What kind of task: separate if each of `tasks` has its own model."""
    tasks: Annotated[dict[str, SeparateTaskSpec], Field(min_length=1)]
    """Tasks by name, with the keys of a supervised task, or of kind prototypes or reinforcement."""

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
    def scores(self) -> tuple[str, ...]:
        """METRIC, the mean over the tasks that report it, and TASK/METRIC, for `until`."""
        return _scores({name: task.scores for name, task in self.tasks.items()})


def _student_names(task: str, num_agents: int) -> list[str]:
    return [task, *(f"{task}-{number}" for number in range(2, num_agents + 1))]


def _scores(scores_by_task: Mapping[str, Sequence[str]]) -> tuple[str, ...]:
    means = dict.fromkeys(metric for metrics in scores_by_task.values() for metric in metrics)
    return (
        *means,
        *(f"{name}/{metric}" for name in scores_by_task for metric in scores_by_task[name]),
    )


SampledSpec = TaskSpec | AutoencoderSpec | ContrastiveSpec | ClustersSpec | PrototypesSpec
AnySpec = SampledSpec | LightningSpec | MultiSpec | SeparateSpec | ReinforcementSpec
KINDS: tuple[str, ...] = tuple(spec.model_fields["kind"].default for spec in get_args(AnySpec))


def kind_of(section: Mapping[str, Any]) -> Any:
    """The kind of a task section: by default multi if it has `tasks`, else supervised.

    >>> kind_of({"model": "m:net"}), kind_of({"tasks": {}})
    ('supervised', 'multi')
    """
    return section.get("kind", "multi" if "tasks" in section else "supervised")


def with_kind(found: object) -> object:
    """A task section with its `kind` filled in; raises JobError for an unknown one.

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
