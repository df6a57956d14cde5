"""The `knowledge` section of a job, which controls how separate tasks teach each other."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Annotated, Any, Literal

from pydantic import Field, field_validator, model_validator

from coterie.config.fields import CallableRef, JobSection, Positive
from coterie.config.reinforcement_specs import ALGORITHMS, ReinforcementSpec
from coterie.config.support import unsupported
from coterie.config.task_specs import SeparateSpec, SeparateTask
from coterie.errors import JobError

AUTO_EVERY_STEPS = 10
# Without a `method`, these keys configure the exchange of parameters.
UPDATE_KEYS = {"acceptance", "held_out", "share", "strength"}
PARAMETER_KEYS = {"after", "groups", *UPDATE_KEYS}
CODECS = ("fp16", "bf16", "int8", "int4", "topk")
ACTING_METHODS = {  # reinforcement learning methods, and the algorithms that support them
    "transitions": ("dqn", "sac", "q-learning", "sarsa"),
    "tables": ("q-learning", "sarsa"),
    "policies": ("ppo", "dqn", "sac"),
}

TransferMethodName = Literal[
    "parameters", "prototypes", "labels", "hints", "samples", "transitions", "tables", "policies"
]
StrengthByPattern = Annotated[dict[str, Annotated[float, Field(strict=True)]], Field(min_length=1)]


class KnowledgeSettings(JobSection):
    """What knowledge updates contain, who exchanges them, how often, and which are accepted.

    >>> KnowledgeSettings().transfer_methods, KnowledgeSettings(every=5).every_steps
    (('parameters',), 5)
    """

    method: (
        Literal["auto", TransferMethodName]
        | Annotated[list[TransferMethodName], Field(min_length=1)]
    ) = "auto"
    """The transfer method, or a list of them. With auto, classifiers with few labels share their
    trunks if these help each other, and all other tasks use parameters. If after, groups,
    acceptance, held_out, share or strength is set, the default is parameters. Use parameters if the
    models have the same architecture, and prototypes, labels or hints if they differ. Use samples
    if the tasks share classes and may see each other's data. Reinforcement learning tasks can share
    parameters, transitions, tables or policies."""
    every: Literal["auto"] | Annotated[int, Field(strict=True, ge=1)] = "auto"
    """The number of a learner's steps between two updates. With auto, it is 10, or more if updates
    would otherwise take over a tenth of the learner's time (a third if share: auto chose all)."""
    after: Annotated[int, Field(strict=True, ge=0)] = 0
    """The number of steps before the first update."""
    groups: Literal["auto", "all", "none"] | list[list[str]] = "all"
    """Which tasks exchange updates: all, none, lists of tasks, or auto, which groups tasks whose
    models do well on each other's samples."""
    acceptance: Literal["held-out", "open"] = "held-out"
    """The acceptance test. With held-out, an update is accepted only if it does no harm on held-out
    samples or evaluation episodes. With open, every update is accepted."""
    held_out: Annotated[float, Field(strict=True, gt=0, lt=1)] = 0.2
    """The fraction of each task's training samples that is held out to test updates."""
    test_steps: Literal["auto"] | Annotated[int, Field(strict=True, ge=1)] = "auto"
    """In reinforcement learning, the approximate number of steps that test one update, spent on 2
    to test_episodes complete episodes. With auto, it is half of the steps between two updates."""
    codec: Annotated[str, Field(pattern=rf"^({'|'.join(CODECS)})$")] | None = None
    """How updates are compressed: fp16, bf16, int8, int4 or topk."""
    share: Literal["auto", "trunk", "all"] = "auto"
    """Which parameters are shared: trunk (all but the last layer) or all. With auto, supervised
    tasks measure what helps them. It means trunk for other tasks, and if acceptance, held_out,
    strength or a method other than auto is set."""
    strength: Positive | Literal["learned"] | StrengthByPattern = 1.0
    """The weight of the auxiliary loss, or for parameters the step towards their mean, where 1
    goes all the way. For parameters, it can also be a step for each name pattern, where the first
    match counts, or learned, which picks each layer's best step on held-out samples."""
    max_bytes: Annotated[int, Field(strict=True, ge=1024)] = 900_000
    """The maximum size of an update of transitions, tables or policies. Transitions and table
    entries with the largest TD errors are sent first."""
    max_age_s: Positive = 60.0
    """The number of seconds after which an update expires."""
    pool: CallableRef | None = None
    """A function that returns an unlabelled dataset that all agents have. The methods labels and
    hints exchange predictions and features for it."""
    store: str = ""
    """A Kafka topic for the updates, as kafka://HOST:PORT/TOPIC. By default, the run keeps them."""

    @property
    def every_steps(self) -> int:
        """The minimum number of steps between two updates."""
        return AUTO_EVERY_STEPS if self.every == "auto" else self.every

    @property
    def transfer_methods(self) -> tuple[str, ...]:
        """The names of the transfer methods, as a tuple. `auto` counts as `parameters`."""
        if self.method == "auto":
            return ("parameters",)
        return tuple([self.method] if isinstance(self.method, str) else self.method)

    def chooses_method(self, spec: SeparateSpec) -> bool:
        """Return whether `method: auto` looks for classifiers among these tasks."""
        tasks = spec.tasks.values()
        is_acting = any(isinstance(task, ReinforcementSpec) for task in tasks)
        is_supervised = any(isinstance(task, SeparateTask) for task in tasks)
        return self.method == "auto" and is_supervised and not is_acting

    @property
    def loss_weight(self) -> float:
        """The weight of the auxiliary loss, which is 1 if `strength` is not a number."""
        return self.strength if isinstance(self.strength, float | int) else 1.0

    def groups_of(self, students: Mapping[str, str]) -> tuple[tuple[str, ...], ...]:
        """Return the initial groups of learners, given each learner's task. `auto` has none.

        >>> settings = KnowledgeSettings(groups=[["greek", "latin"]])
        >>> settings.groups_of({"greek": "greek", "latin-2": "latin"})
        (('greek', 'latin-2'),)
        """
        if isinstance(self.groups, str):
            return (tuple(students),) if self.groups == "all" else ()
        return tuple(tuple(n for n, task in students.items() if task in g) for g in self.groups)

    @model_validator(mode="before")
    @classmethod
    def _fill_defaults(cls, found: object) -> object:
        if not isinstance(found, Mapping):
            return found
        keys = dict(found)
        if keys.get("share") == "auto":  # as in a stored job, which lists all the defaults
            is_named = any(keys[k] != cls.model_fields[k].default for k in UPDATE_KEYS & {*keys})
            return {**keys, "share": "trunk"} if is_named else keys
        if PARAMETER_KEYS & keys.keys():
            keys = {"method": "parameters", **keys}
        is_named = keys.get("method", "auto") != "auto" or bool(UPDATE_KEYS & keys.keys())
        return {"share": "trunk", **keys} if is_named else keys

    @field_validator("strength")
    @classmethod
    def _check_strength(cls, strength: float | str | Mapping[str, float]) -> Any:
        for pattern, part in strength.items() if isinstance(strength, Mapping) else ():
            if not 0 <= part <= 1:
                raise JobError(
                    f"The strength for {pattern} must be between 0 and 1, but is {part:g}."
                )
        return strength

    @field_validator("store")
    @classmethod
    def _check_store_url(cls, store: str) -> str:
        if not store or re.fullmatch(r"kafka://[^/\s]+:\d+(,[^/\s]+:\d+)*/[A-Za-z0-9._-]+", store):
            return store
        raise JobError(
            f"{store!r} is not of the form kafka://HOST:PORT/TOPIC. Correct it, or remove the key "
            "to keep updates in the run."
        )

    @model_validator(mode="after")
    def _check_pool(self) -> KnowledgeSettings:
        if self.pool is None and {"labels", "hints"} & set(self.transfer_methods):
            raise JobError(
                "The methods labels and hints need a `pool`. Name a function that returns a "
                "dataset that all agents have, with or without labels."
            )
        return self

    @model_validator(mode="after")
    def _check_strength_use(self) -> KnowledgeSettings:
        if isinstance(self.strength, float | int):
            return self
        if "parameters" not in self.transfer_methods:
            raise JobError(
                f"The strength of {' and '.join(self.transfer_methods)} must be a number, because "
                "patterns and `learned` apply only to parameters. Give a number, or add "
                "parameters to `method`."
            )
        if self.strength == "learned" and self.acceptance == "open":
            raise JobError(
                "`strength: learned` needs held-out samples, but `acceptance: open` holds out "
                "none. Set `acceptance: held-out`, or give a number as the strength."
            )
        return self


def check_separate(spec: SeparateSpec, sharing: KnowledgeSettings | None) -> None:
    """Raise JobError for knowledge settings that do not suit the tasks."""
    groups = sharing.groups if sharing is not None else "none"
    for name in (name for group in groups for name in group) if isinstance(groups, list) else ():
        if name not in spec.tasks:
            raise JobError(
                f"`knowledge.groups` names the unknown task {name!r}. The tasks are "
                f"{', '.join(spec.tasks)}."
            )
    if sharing is not None:
        _check_methods_suit(spec, sharing)


def _check_methods_suit(spec: SeparateSpec, sharing: KnowledgeSettings) -> None:
    """Raise JobError if no task can use a transfer method, or a setting would break it."""
    acting = [task for task in spec.tasks.values() if isinstance(task, ReinforcementSpec)]
    if acting and sharing.groups == "auto":
        raise JobError(unsupported("reinforcement/groups"))
    for method in sharing.transfer_methods:
        if method in ACTING_METHODS:
            _check_acting_method(method, acting, sharing.codec)
        elif method != "parameters" and len(acting) == len(spec.tasks):
            raise JobError(
                f"Reinforcement learning tasks cannot share {method}. Use "
                f"{', '.join(ACTING_METHODS)} or parameters."
            )


def _check_acting_method(
    method: str, tasks: Sequence[ReinforcementSpec], codec: str | None
) -> None:
    if not tasks:
        raise JobError(
            f"The method {method} is only for reinforcement learning. Use samples or parameters."
        )
    unfit = {call: name for name, call in ALGORITHMS.items() if name not in ACTING_METHODS[method]}
    if all(task.algorithm.call in unfit for task in tasks):
        found = unfit[tasks[0].algorithm.call]
        usable = [each for each, names in ACTING_METHODS.items() if found in names]
        raise JobError(
            f"The algorithm {found} cannot share {method}, which needs one of "
            f"{', '.join(ACTING_METHODS[method])}. Share {' or '.join([*usable, 'parameters'])} "
            "instead."
        )
    if codec:  # error feedback would add what one row lost to another
        raise JobError(unsupported("reinforcement/codec", f"{codec} for {method}"))


def check_zero_priority(spec: SeparateSpec, until: Collection[str]) -> None:
    """Raise JobError for a task of priority 0 that would wait forever for the others to finish."""
    priorities = {name: task.priority for name, task in spec.tasks.items()}
    waiting = [name for name, priority in priorities.items() if not priority]
    if waiting and any(priorities.values()) and not {"steps", "epochs"} & set(until):
        raise JobError(
            f"{waiting[0]} has priority 0 and waits for the other tasks to finish, but `until` has "
            f"only {', '.join(until)}. Add steps or epochs to `until`, or raise its priority."
        )
