"""The `task` section of a reinforcement learning job. This module does not import torch."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final, Literal, Self

from pydantic import field_validator, model_validator

from coterie.config.fields import CallableRef, with_short_form
from coterie.config.precision import Precision
from coterie.config.task_section import TaskSection
from coterie.config.use_spec import UseSpec
from coterie.config.validation import quoted_value
from coterie.errors import JobError

ALGORITHMS = {  # short names for module:class
    "ppo": "coterie.tasks.reinforcement:PPO",
    "dqn": "coterie.tasks.reinforcement:DQN",
    "sac": "coterie.tasks.reinforcement:SAC",
    "q-learning": "coterie.tasks.reinforcement.table_task:QLearning",
    "sarsa": "coterie.tasks.reinforcement.table_task:SARSA",
    "ippo": "coterie.tasks.multi_agent:IPPO",
    "mappo": "coterie.tasks.multi_agent:MAPPO",
    "self-play": "coterie.tasks.multi_agent:SelfPlay",
}
SPACE_VERSION: Final = 5  # the newest version of the rules that scale inputs, actions and rewards
MODULE_ID = re.compile(r"\w+(\.\w+)*:[\w.]+[-/][\w./-]+")  # No function has such a name.
ADAM = "coterie.tasks.reinforcement:Adam"
_DEFAULTS: Mapping[str, Mapping[str, Any]] = {  # defaults of other job keys
    ALGORITHMS[name]: {"batch": batch, "optimizer": {"call": ADAM, "with": adam} if adam else ADAM}
    for names, batch, adam in (
        (("ppo",), 2048, {"lr": 3e-4, "eps": 1e-5}),
        (("dqn", "sac"), 256, {"lr": 1e-3}),
        (("q-learning", "sarsa"), 200, None),
        (("ippo", "mappo", "self-play"), 2048, {"lr": 2e-3, "eps": 1e-5}),
    )
    for name in names
}


class AlgorithmRef(CallableRef):
    """An algorithm, given by its short name or as module:class, with its hyperparameters.

    >>> AlgorithmRef.model_validate({"call": "ppo", "with": {"n_epochs": 4}}).call
    'coterie.tasks.reinforcement:PPO'
    """

    __get_pydantic_json_schema__ = classmethod(
        with_short_form({"anyOf": [{"enum": list(ALGORITHMS)}, {"type": "string", "pattern": ":"}]})
    )

    @model_validator(mode="before")
    @classmethod
    def _from_short_name(cls, found: object) -> object:
        section = {"call": found} if isinstance(found, str) else found
        if isinstance(section, Mapping) and isinstance(name := section.get("call"), str):
            return {**section, "call": _full_name(name)}
        return section


def _full_name(call: str) -> str:
    """Return the canonical reference of a built-in algorithm, however it is spelled.

    >>> _full_name("PPO") == _full_name("coterie:PPO") == ALGORITHMS["ppo"]
    True
    """
    module, _, name = call.rpartition(":")
    if not module and name.lower() not in ALGORITHMS:
        known = ", ".join(ALGORITHMS)
        raise JobError(
            f"Unknown algorithm {quoted_value(call)}. Use one of {known}, or module:class."
        )
    is_ours = module.partition(".")[0] in ("", "coterie")
    by_class = {full.rpartition(":")[2]: full for full in ALGORITHMS.values()}
    return ALGORITHMS.get(name.lower(), by_class.get(name, call)) if is_ours else call


class EnvironmentRef(CallableRef):
    """Gymnasium's module:ID, whose module is checked and shipped like any other named code."""

    @field_validator("call")
    @classmethod
    def _check_call(cls, call: str) -> str:
        return call


class ReinforcementSpec(TaskSection):
    """A reinforcement learning task.

    >>> spec = ReinforcementSpec(environment="CartPole-v1")
    >>> spec.algorithm.call, spec.scores
    ('coterie.tasks.reinforcement:PPO', ('return', 'success'))
    >>> ReinforcementSpec(environment="mine:Maze").environment.call
    'mine:Maze'
    """

    kind: Literal["reinforcement"] = "reinforcement"
    """The kind of task. A reinforcement task trains a policy in an environment."""
    environment: CallableRef | str
    """A Gymnasium ID such as CartPole-v1, a module:ID whose module registers the ID, or a function
    that returns an environment. The last two take arguments under `with`."""
    algorithm: AlgorithmRef = AlgorithmRef(call=ALGORITHMS["ppo"])
    """The algorithm: ppo, dqn, sac, q-learning or sarsa, and for multi-agent games ippo, mappo or
    self-play. To set hyperparameters, write {call: ppo, with: {gamma: 0.98}}."""
    model: CallableRef | None = None
    """A function that returns a feature extractor, which maps each observation to a row of
    features. By default, images get a CNN and other observations an MLP."""
    space_version: Literal[1, 2, 3, 4, 5] | None = None
    """The version of the rules that scale observations, actions and rewards. A new run uses the
    newest, and a resumed run keeps its own."""
    use: UseSpec | None = None
    """How `predict`, `export` and `serve` use the trained policy."""
    precision: Precision = "auto"

    builder = "coterie.tasks.building.reinforcement_task:reinforcement_task"
    has_datasets = False
    optional_packages = ("gymnasium",)

    @field_validator("environment", mode="before")
    @classmethod
    def _tell_functions_from_names(cls, found: object) -> object:
        is_name = isinstance(found, str) and ":" not in found
        call = found.get("call") if isinstance(found, Mapping) else found
        if isinstance(call, str) and MODULE_ID.fullmatch(call):
            return EnvironmentRef.model_validate(found)
        return found if is_name else CallableRef.model_validate(found)

    @property
    def environment_name(self) -> str:
        """The environment's name or reference, as written in the job."""
        found = self.environment
        return found if isinstance(found, str) else found.call

    @property
    def scores(self) -> tuple[str, ...]:
        """The metrics that `until` can use. `success` exists only if the environment reports it."""
        return ("return", "success")

    def describe(self) -> str:
        return f"trains a policy in {self.environment_name}"

    def pinned(self, stored: Mapping[str, Any] | None) -> Self:
        asked = self.space_version or self.algorithm.kwargs.get("space_version")
        version = asked or SPACE_VERSION
        if stored:
            version = stored.get("space_version", version)
        if asked not in (None, version):
            raise JobError(
                f"This run was trained with space_version {version} and cannot be resumed with "
                f"{asked}. Remove `space_version` from the job, or start a new run."
            )
        return self.model_copy(update={"space_version": version})


def with_learning_defaults(job: Mapping[str, Any]) -> Mapping[str, Any]:
    """Fill in the algorithm's default batch size and optimizer where the job gives none.

    >>> task = {"kind": "reinforcement", "environment": "CartPole-v1"}
    >>> with_learning_defaults({"task": task})["batch"]
    2048
    """
    task = job.get("task")
    if isinstance(task, Mapping) and isinstance(task.get("tasks"), Mapping):
        # Separate tasks use the first task's defaults.
        task = next(iter(task["tasks"].values()), None)
    if isinstance(task, ReinforcementSpec):
        call = task.algorithm.call
    elif isinstance(task, Mapping) and task.get("kind") == "reinforcement":
        call = AlgorithmRef.model_validate(task.get("algorithm", "ppo")).call
    else:
        return job
    defaults = _DEFAULTS.get(call, _DEFAULTS[ALGORITHMS["ppo"]])
    return {**defaults, **{key: value for key, value in job.items() if value is not None}}
