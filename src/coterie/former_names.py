"""The names of earlier releases, and the helpers that keep them working.

Every table maps former names to current ones. Former names work without a warning, and giving both
names of one argument or key is an error. The manual's upgrade page is generated from the tables.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from types import MethodType
from typing import Any, ParamSpec, TypeVar

P = ParamSpec("P")
R = TypeVar("R")
C = TypeVar("C", bound=type)
Renames = Mapping[str, str]

_ERRORS = {"LessonError": "KnowledgeUpdateError", "NotFinite": "NonFiniteError", "Torn": "Aborted"}
_DISCOUNT = {"discount": "gamma"}
_GRADIENT_NORM = {"max_gradient_norm": "max_grad_norm"}
_PPO = {
    "clip": "clip_range",
    "entropy": "ent_coef",
    "passes": "n_epochs",
    "trace": "gae_lambda",
    "value_weight": "vf_coef",
    **_GRADIENT_NORM,
}
_REPLAY = {
    "lookahead": "n_step",
    "replay_size": "buffer_size",
    "target_rate": "tau",
    "warmup": "learning_starts",
}
_LINK_SPEED = {"pace": "link_speed"}
_GLOBAL_PARAMS = {"anchor_K": "global_params_K"}
_ROUND = {"mine": "own_message", "room": "context"}
_KNOWLEDGE = {"board": "store", "currency": "method", "gate": "acceptance"}
_STUDENT = {"pupil": "student"}
_STUDENTS = {"pupils": "students"}
_UPDATE = {"lesson": "update"}
_UPDATES = {"lessons": "updates"}
_TRANSFER_METHODS = (
    *("FeatureDistillation", "LabelDistillation", "ParameterFusion", "PolicyDistillation"),
    *("PrototypeSharing", "SampleSharing", "TableFusion", "TransferMethod", "TransitionSharing"),
)

# Classes, functions and constants, by module. The module ends with `add_former_names(globals())`.
NAMES: Mapping[str, Renames] = {
    "coterie": _ERRORS,
    "coterie.coordinator.owners": {"Wish": "OwnerPreference", "entrust": "assign_tasks"},
    "coterie.errors": _ERRORS,
    "coterie.knowledge": {
        "Attended": "LossChange",
        "Board": "UpdateStore",
        "BoardFailed": "UpdateStoreFailed",
        "Course": "ToyTask",
        "Currency": "TransferMethod",
        "Door": "UpdateValidation",
        "Episodes": "EpisodicMethod",
        "Event": "KnowledgeEvent",
        "Fixed": "FixedAlpha",
        "Fusion": "ParameterFusion",
        "Gate": "AcceptanceTest",
        "Graph": "AffinityGraph",
        "Heard": "ReceivedUpdates",
        "Hints": "FeatureDistillation",
        "Labels": "LabelDistillation",
        "Learned": "LearnedAlpha",
        "Lesson": "KnowledgeUpdate",
        "LessonRefused": "UpdateRejected",
        "LessonTaken": "UpdateAccepted",
        "Linear": "LinearMethod",
        "MemoryBoard": "MemoryUpdateStore",
        "Moment": "StudentBatch",
        "Open": "AcceptAll",
        "Placed": "ParameterChange",
        "Pool": "SharedInputs",
        "Prototypes": "PrototypeSharing",
        "Pupil": "Student",
        "Rules": "ExchangeSettings",
        "Samples": "SampleSharing",
        "Scholar": "ToyStudent",
        "Study": "KnowledgeExchange",
        "Term": "AuxiliaryLoss",
        "Transitions": "TransitionSharing",
        "Trust": "TeacherTrust",
        "Verdict": "AcceptanceResult",
        "gathered": "build_affinity_graph",
    },
    "coterie.sync": {"Law": "AggregationRule", "Piece": "Transform", "WORDS": "TRANSFORMS"},
    "coterie.tasks.multi_task.network": {"Gated": "GatedHead", "Picked": "CrossStitchHead"},
    "coterie.tasks.multi_task.weighing": {
        "Conflict": "GradientConflictRule",
        "Fixed": "FixedWeights",
        "Weighing": "LossWeighting",
    },
    "coterie.types": {"Ctx": "StepContext"},
}

# Arguments, by the qualified name of a function that has the decorator `with_former_arguments`.
# A method that is listed under its former name accepts them only when it is called by that name.
ARGUMENTS: Mapping[str, Renames] = {
    "AcceptAll.keep": _STUDENT,
    "AcceptancePolicy.keep": _STUDENT,
    "AcceptanceTest.keep": _STUDENT,
    "AlphaPolicy.towards": _STUDENT,
    "Exchange.bring": _GLOBAL_PARAMS,
    "Exchange.land": _GLOBAL_PARAMS,
    "Exchange.talk": _ROUND,
    "ExperienceChange.apply": _STUDENT,
    "FixedAlpha.towards": _STUDENT,
    "KnowledgeExchange.__init__": _STUDENT,
    "KnowledgeExchange.learn": _UPDATES,
    "LearnedAlpha.towards": _STUDENT,
    "LossChange.apply": _STUDENT,
    "NeighbourExchange.price_at": _LINK_SPEED,
    "ParameterChange.apply": _STUDENT,
    "Push.price_at": _LINK_SPEED,
    "Reduce.price_at": _LINK_SPEED,
    "SharedInputs.check": _UPDATE,
    "Sketch.talk": {"mine_N": "own_N"},
    "Steps.returns": _DISCOUNT,
    "Strategy.land": {"mine": "contribution"},
    "Strategy.prepare": {"anchor_N": "global_params_N"},
    "Strategy.room": {"me": "own_name"},
    "Strategy.talk": _ROUND,
    "TeacherTrust.after": {"lesson": "record"},
    "UpdateValidation.check": _UPDATE,
    "cross_loss": _STUDENTS,
    "cross_loss_row": _STUDENT | _UPDATES,
    "learn_table": _DISCOUNT,
    "look_ahead": _STUDENTS,
    "policy_iteration": _DISCOUNT,
    "value_iteration": _DISCOUNT,
    **{f"{name}.check": _UPDATE | _STUDENT for name in _TRANSFER_METHODS},
    **{f"{name}.integrate": _UPDATES | _STUDENT for name in _TRANSFER_METHODS},
}

# Attributes, methods and dataclass fields, by the name of a class that has the decorator
# `with_former_attributes`. Subclasses inherit them.
ATTRIBUTES: Mapping[str, Renames] = {
    "DQN": _GRADIENT_NORM,
    "ErrorFeedback": {"settle": "update_residual"},
    "Every": {"lands": "overlap_efficiency"},
    "Exchange": {
        "bring": "to_payload",
        "land": "to_update",
        "least": "required_members",
        "meet": "combine",
        "passes": "codec_passes",
        "shown": "payload_layout",
        "talk": "synchronize",
        "waiting_for": "with_quorum",
    },
    "KnowledgeExchange": _STUDENT,
    "KnowledgeSettings": _KNOWLEDGE,
    "Pack": {"takes_ns": "codec_time_ns"},
    "PPO": _PPO,
    "ReinforcementTask": _DISCOUNT,
    "ReplayTask": _REPLAY,
    "ScriptAgent": {"passes": "epochs", "tell": "report_loss"},
    "Sketch": {"talk": "synchronize"},
    "Strategy": {
        "inherit": "inherit_memory",
        "keeps": "efficiency",
        "land": "apply",
        "open": "decode",
        "pieces": "transforms",
        "prepare": "encode",
        "prepare_part": "encode_fragment",
        "room": "round_context",
        "talk": "synchronize",
        "unheard": "memory_if_uncounted",
        "veil": "add_server_noise",
        "waiting_for": "with_quorum",
    },
    "Transform": {"keeps": "efficiency", "regains": "recovered_fraction"},
}

# Recipes, as `strategy` names them in job files.
RECIPES: Renames = {
    "kin": "affinity-mean",
    "private": "dp-fedavg",
    "robust": "trimmed-mean",
    "tiers": "hierarchical",
}

# Values of `Reduce(road=...)`, which is now `Reduce(transport=...)`. Its `law` is now `rule`.
TRANSPORTS: Renames = {"ring": "peer-to-peer", "star": "server"}

# Keys of job files, by the path of their section.
JOB_KEYS: Mapping[str, Renames] = {
    "knowledge": _KNOWLEDGE,
    "task.algorithm.with": {**_DISCOUNT, **_PPO, **_REPLAY},
}


def add_former_names(module_globals: MutableMapping[str, Any]) -> None:
    """Define a module's former names from `NAMES`."""
    for former, current in NAMES[module_globals["__name__"]].items():
        module_globals[former] = module_globals[current]


def with_current_keys(values: Mapping[str, Any], renames: Renames) -> dict[str, Any]:
    """Return `values` with the former keys renamed, or raise ValueError if both names are given.

    >>> with_current_keys({"discount": 0.9, "width": 8}, {"discount": "gamma"})
    {'gamma': 0.9, 'width': 8}
    """
    for former, current in renames.items():
        if former in values and current in values:
            raise ValueError(_both_given(former, current))
    return {renames.get(key, key): value for key, value in values.items()}


def other_name(path: Sequence[str]) -> str | None:
    """Return the former name of a job key if `path` has its current one, and vice versa.

    >>> other_name(["knowledge", "gate"]), other_name(["task", "algorithm", "with", "gamma"])
    ('acceptance', 'discount')
    """
    for section, renames in JOB_KEYS.items():
        # Each of several separate tasks has a section of its own below `task.tasks`.
        if f".{'.'.join(path[:-1])}".endswith(f".{section.removeprefix('task.')}"):
            formers = {current: former for former, current in renames.items()}
            return renames.get(path[-1]) or formers.get(path[-1])
    return None


def with_former_arguments(function: Callable[P, R]) -> Callable[P, R]:
    """Make a function accept its former arguments from `ARGUMENTS` as keywords."""
    return _accepting(function, ARGUMENTS[function.__qualname__])


def with_former_attributes(cls: C) -> C:
    """Give a class its former attributes, methods and dataclass fields from `ATTRIBUTES`.

    Subclasses may override a method or redeclare a field under either name. The former name of a
    field also works as a keyword of the constructor and of `dataclasses.replace`. Write this
    decorator above `@dataclass`.
    """
    renames = ATTRIBUTES.get(cls.__name__, {})
    fields = getattr(cls, "__dataclass_fields__", {})
    for former, current in renames.items():
        is_in_instance = current in fields or not hasattr(cls, current)
        alias = _Forwarded(current) if is_in_instance else inspect.getattr_static(cls, current)
        setattr(cls, former, _with_arguments_of(alias, cls, former))
    if renames:
        _watch_subclasses(cls, renames)
    _accept_former_fields(cls)
    return cls


def _accept_former_fields(cls: type) -> None:
    """Make the constructors of a dataclass and its bases accept the former names of fields.

    `@dataclass` generates a constructor after `__init_subclass__` has run. For a user's subclass,
    this function is therefore called when the first instance is created.
    """
    for owner in cls.__mro__:
        init = vars(owner).get("__init__")
        if "__dataclass_fields__" not in vars(owner) or not init or hasattr(init, "__wrapped__"):
            continue
        fields = {field.name for field in dataclasses.fields(owner) if field.init}
        renames = {
            name: alias.current
            for base in owner.__mro__
            for name, alias in vars(base).items()
            if isinstance(alias, _Forwarded) and alias.current in fields and name not in fields
        }
        if renames:
            setattr(owner, "__init__", _accepting(init, renames, fields))  # noqa: B010


class _Forwarded:
    """A former attribute, which reads and writes the current one."""

    def __init__(self, current: str) -> None:
        self.current = current

    def __get__(self, instance: object, owner: type) -> Any:
        return getattr(owner if instance is None else instance, self.current)

    def __set__(self, instance: object, value: object) -> None:
        object.__setattr__(instance, self.current, value)


class _ConstructorSignature:
    """Makes `inspect.signature` describe a class by its `__init__` rather than its `__new__`."""

    def __get__(self, instance: object, owner: Any) -> inspect.Signature:
        if instance is not None:
            raise AttributeError("__signature__")
        _accept_former_fields(owner)
        return inspect.signature(MethodType(owner.__init__, owner))


def _accepting(
    function: Callable[P, R], renames: Renames, fields: set[str] | None = None
) -> Callable[P, R]:
    signature = inspect.signature(function)

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        if not renames.keys().isdisjoint(kwargs):
            named: dict[str, Any] = kwargs
            # `dataclasses.replace` passes every field by its current name, besides the changes.
            is_replace = fields is not None and fields <= named.keys()
            given = {*named, *signature.bind_partial(*args).arguments}
            for former in renames.keys() & named.keys():
                if renames[former] in given and not is_replace:
                    raise TypeError(_both_given(former, renames[former]))
                named[renames[former]] = named.pop(former)
        return function(*args, **kwargs)

    keyword = inspect.Parameter.KEYWORD_ONLY
    added = [inspect.Parameter(former, keyword, default=...) for former in renames]
    parameters = sorted([*signature.parameters.values(), *added], key=lambda each: each.kind)
    setattr(call, "__signature__", signature.replace(parameters=parameters))  # noqa: B010
    return call


def _watch_subclasses(cls: Any, renames: Renames) -> None:
    own_hook = vars(cls).get("__init_subclass__")

    def init_subclass(subclass: Any, /, **kwargs: Any) -> None:
        if own_hook is None:
            super(cls, subclass).__init_subclass__(**kwargs)
        else:
            own_hook.__func__(subclass, **kwargs)
        for former, current in renames.items():
            if isinstance(vars(cls)[former], _Forwarded):
                _rename_declaration(subclass, former, current)
            else:
                _share_override(cls, subclass, former, current)

    def new(subclass: type, /, *_args: Any, **_kwargs: Any) -> Any:
        _accept_former_fields(subclass)
        return object.__new__(subclass)

    cls.__init_subclass__ = classmethod(init_subclass)
    fields = getattr(cls, "__dataclass_fields__", {})
    if cls.__new__ is object.__new__ and not fields.keys().isdisjoint(renames.values()):
        cls.__new__, cls.__signature__ = staticmethod(new), _ConstructorSignature()


def _rename_declaration(subclass: type, former: str, current: str) -> None:
    """Move a field that a subclass declares under its former name to the current name."""
    annotations = inspect.get_annotations(subclass)
    if former in annotations:
        try:
            subclass.__annotations__ = with_current_keys(annotations, {former: current})
        except ValueError as error:
            raise TypeError(f"{subclass.__name__}: {error}") from None
    if former in vars(subclass):
        setattr(subclass, current, vars(subclass)[former])
        delattr(subclass, former)


def _share_override(cls: type, subclass: type, former: str, current: str) -> None:
    """Bind both names to the nearest override, so that `super()` works with either name."""
    nearest = next(vars(base) for base in subclass.__mro__ if {former, current} & vars(base).keys())
    if former not in nearest:
        setattr(subclass, former, _with_arguments_of(nearest[current], cls, former))
    if current not in nearest:
        setattr(subclass, current, nearest[former])


def _with_arguments_of(method: Any, cls: type, former: str) -> Any:
    """Make a method accept the arguments that it had under its former name."""
    renames = ARGUMENTS.get(f"{cls.__name__}.{former}")
    if renames and set(renames.values()) <= inspect.signature(method).parameters.keys():
        return _accepting(method, renames)
    return method


def _both_given(former: str, current: str) -> str:
    return f"`{former}` is the former name of `{current}`, and both are given. Remove `{former}`."
