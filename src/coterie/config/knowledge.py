"""The knowledge section of a job file: how learners of separate tasks exchange knowledge updates.

`coterie init` and editors show the text under a field.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence
from typing import Annotated, Any, Literal, Self

from pydantic import ConfigDict, Field, field_validator, model_validator

from coterie.config.fields import CallableRef, JobSection, Positive
from coterie.config.reinforcement_specs import ALGORITHMS, ReinforcementSpec
from coterie.config.support import unsupported
from coterie.config.task_specs import SeparateSpec
from coterie.errors import JobError
from coterie.former_names import JOB_KEYS, with_current_keys, with_former_attributes

AUTO_EVERY_STEPS = 10
CODECS = ("fp16", "bf16", "int8", "int4", "topk")
ACTING_METHODS = {  # with those of our algorithms that can use them
    "transitions": ("dqn", "sac", "q-learning", "sarsa"),
    "tables": ("q-learning", "sarsa"),
    "policies": ("ppo", "dqn", "sac"),
}

TransferMethodName = Literal[
    "parameters", "prototypes", "labels", "hints", "samples", "transitions", "tables", "policies"
]
StrengthByPattern = Annotated[dict[str, Annotated[float, Field(strict=True)]], Field(min_length=1)]


def _add_former_keys(schema: dict[str, Any]) -> None:
    """List the former keys in the JSON schema, so that editors accept older job files."""
    keys = schema["properties"]
    for former, current in JOB_KEYS["knowledge"].items():
        about = {"title": former.title(), "description": f"The former name of `{current}`."}
        keys[former] = {**keys[current], **about, "deprecated": True}


@with_former_attributes
class KnowledgeSettings(JobSection):
    """What knowledge updates contain, who exchanges them, how often, and which are accepted.

    >>> KnowledgeSettings().transfer_methods, KnowledgeSettings(every=5).every_steps
    (('parameters',), 5)
    """

    model_config = ConfigDict(json_schema_extra=_add_former_keys)

    method: TransferMethodName | Annotated[list[TransferMethodName], Field(min_length=1)] = (
        "parameters"
    )
    """The transfer method: parameters for equal models; prototypes, labels or hints for different
    ones; samples if tasks share classes and may see each other's data. Tasks that act share
    parameters, transitions, tables or policies."""
    every: Literal["auto"] | Annotated[int, Field(strict=True, ge=1)] = "auto"
    """Steps of a learner between two updates; auto is 10, or more if updates would otherwise take
    more than a tenth of its time."""
    after: Annotated[int, Field(strict=True, ge=0)] = 0
    """Steps before the first update."""
    groups: Literal["auto", "all", "none"] | list[list[str]] = "all"
    """Which tasks exchange updates: all, none, lists of tasks, or auto, which groups tasks whose
    models do well on each other's samples."""
    acceptance: Literal["held-out", "open"] = "held-out"
    """The acceptance test: held-out accepts only updates that do no harm on held-out samples or
    to the returns of test episodes, open accepts all."""
    held_out: Annotated[float, Field(strict=True, gt=0, lt=1)] = 0.2
    """The fraction of each task's training samples that is held out to test updates."""
    test_steps: Literal["auto"] | Annotated[int, Field(strict=True, ge=1)] = "auto"
    """Of tasks that act: about how many steps one test of an update takes, in 2 to test_episodes
    whole episodes; auto is half of the steps between two updates."""
    codec: Annotated[str, Field(pattern=rf"^({'|'.join(CODECS)})$")] | None = None
    """How updates are compressed: fp16, bf16, int8, int4 or topk."""
    share: Literal["trunk", "all"] = "trunk"
    """Which parameters are shared: trunk is all but the last layer, or all."""
    strength: Positive | Literal["learned"] | StrengthByPattern = 1.0
    """How strongly updates act: the step towards the mean of parameters (1 is all the way), or the
    weight of an additional loss. For parameters also a step for each pattern of their names, of
    which the first match counts, or learned: per layer what is best on held-out samples."""
    max_bytes: Annotated[int, Field(strict=True, ge=1024)] = 900_000
    """Of an update of transitions, tables or policies; what surprised most is sent first."""
    max_age_s: Positive = 60.0
    """Seconds after which an update expires."""
    pool: CallableRef | None = None
    """() -> unlabelled Dataset that all agents have, for which labels and hints are exchanged."""
    store: str = ""
    """Where updates are stored: by default in the run, or kafka://HOST:PORT/TOPIC."""

    @property
    def every_steps(self) -> int:
        """The smallest number of steps between two updates."""
        return AUTO_EVERY_STEPS if self.every == "auto" else self.every

    @property
    def transfer_methods(self) -> tuple[str, ...]:
        """The transfer methods of `method`, as a tuple."""
        return tuple([self.method] if isinstance(self.method, str) else self.method)

    @property
    def loss_weight(self) -> float:
        """The weight of an additional loss; 1 if `strength` is about parameters."""
        return self.strength if isinstance(self.strength, float | int) else 1.0

    def groups_of(self, students: Mapping[str, str]) -> tuple[tuple[str, ...], ...]:
        """The initial groups of learners, which are given with their tasks; none for auto.

        >>> settings = KnowledgeSettings(groups=[["greek", "latin"]])
        >>> settings.groups_of({"greek": "greek", "latin-2": "latin"})
        (('greek', 'latin-2'),)
        """
        if isinstance(self.groups, str):
            return (tuple(students),) if self.groups == "all" else ()
        return tuple(tuple(n for n, task in students.items() if task in g) for g in self.groups)

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        """Return a copy with changed keys, which may have their former names."""
        update = with_current_keys(update or {}, JOB_KEYS["knowledge"])
        return super().model_copy(update=update, deep=deep)

    @model_validator(mode="before")
    @classmethod
    def _rename_keys(cls, found: object) -> object:
        if isinstance(found, Mapping):
            return with_current_keys(found, JOB_KEYS["knowledge"])
        return found

    @field_validator("strength")
    @classmethod
    def _check_strength(cls, strength: float | str | Mapping[str, float]) -> Any:
        for pattern, part in strength.items() if isinstance(strength, Mapping) else ():
            if not 0 <= part <= 1:
                raise JobError(
                    f"expected a step from 0 to 1 for {pattern}, found {part:g}; correct it"
                )
        return strength

    @field_validator("store")
    @classmethod
    def _check_store_url(cls, store: str) -> str:
        if not store or re.fullmatch(r"kafka://[^/\s]+:\d+(,[^/\s]+:\d+)*/[A-Za-z0-9._-]+", store):
            return store
        raise JobError(
            f"expected kafka://HOST:PORT/TOPIC, found {store!r}; leave it out to store "
            "updates in the run"
        )

    @model_validator(mode="after")
    def _check_pool(self) -> KnowledgeSettings:
        if self.pool is None and {"labels", "hints"} & set(self.transfer_methods):
            raise JobError(
                "expected a pool for labels and hints, found none; name a function that returns a "
                "Dataset that all agents have, with or without labels"
            )
        return self

    @model_validator(mode="after")
    def _check_strength_use(self) -> KnowledgeSettings:
        if isinstance(self.strength, float | int):
            return self
        if "parameters" not in self.transfer_methods:
            raise JobError(
                f"expected a number as the strength of {' and '.join(self.transfer_methods)}, "
                "found a strength for parameters; give a number, or add parameters to method"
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
                f"expected in knowledge.groups names of tasks ({', '.join(spec.tasks)}), found "
                f"{name!r}; name one of these"
            )
    if sharing is not None:
        _check_methods_suit(spec, sharing)


def _check_methods_suit(spec: SeparateSpec, sharing: KnowledgeSettings) -> None:
    """Raise JobError for a transfer method that no task can use, and for settings that harm it."""
    acting = [task for task in spec.tasks.values() if isinstance(task, ReinforcementSpec)]
    if acting and sharing.groups == "auto":
        raise JobError(unsupported("reinforcement/groups"))
    for method in sharing.transfer_methods:
        if method in ACTING_METHODS:
            _check_acting_method(method, acting, sharing.codec)
        elif method != "parameters" and len(acting) == len(spec.tasks):
            raise JobError(
                f"expected a transfer method for tasks that act, found {method}; use "
                f"{', '.join(ACTING_METHODS)} or parameters"
            )


def _check_acting_method(
    method: str, tasks: Sequence[ReinforcementSpec], codec: str | None
) -> None:
    if not tasks:
        raise JobError(
            f"expected a transfer method for tasks with samples, found {method}, which is for "
            "reinforcement learning; use samples or parameters"
        )
    unfit = {call: name for name, call in ALGORITHMS.items() if name not in ACTING_METHODS[method]}
    if all(task.algorithm.call in unfit for task in tasks):
        found = unfit[tasks[0].algorithm.call]
        usable = [each for each, names in ACTING_METHODS.items() if found in names]
        raise JobError(
            f"expected one of {', '.join(ACTING_METHODS[method])} to share {method}, found "
            f"{found}; share {' or '.join([*usable, 'parameters'])}"
        )
    if codec:  # error feedback would add what one row lost to another
        raise JobError(unsupported("reinforcement/codec", f"{codec} for {method}"))


def check_zero_priority(spec: SeparateSpec, until: Collection[str]) -> None:
    """Raise JobError for a task of priority 0 that would wait forever for the others to finish."""
    priorities = {name: task.priority for name, task in spec.tasks.items()}
    waiting = [name for name, priority in priorities.items() if not priority]
    if waiting and any(priorities.values()) and not {"steps", "epochs"} & set(until):
        raise JobError(
            f"expected steps or epochs in until, as {waiting[0]} of priority 0 waits until the "
            f"others are done, found {', '.join(until)} alone; add steps, or raise its priority"
        )
