"""The task section of a job that learns by acting in an environment. No torch is imported."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, Literal

from pydantic import ValidationInfo, field_validator, model_validator

from coterie.config.fields import CallableRef, JobSection, with_short_form
from coterie.config.use_spec import UseSpec
from coterie.config.validation import quoted_value
from coterie.errors import JobError
from coterie.former_names import JOB_KEYS, with_current_keys

ALGORITHMS = {  # the short names, in place of module:class
    "ppo": "coterie.tasks.reinforcement:PPO",
    "dqn": "coterie.tasks.reinforcement:DQN",
    "sac": "coterie.tasks.reinforcement:SAC",
    "q-learning": "coterie.tasks.reinforcement.table_task:QLearning",
    "sarsa": "coterie.tasks.reinforcement.table_task:SARSA",
    "ippo": "coterie.tasks.multi_agent:IPPO",
    "mappo": "coterie.tasks.multi_agent:MAPPO",
    "self-play": "coterie.tasks.multi_agent:SelfPlay",
}
SPACE_VERSION: Final = 2  # of the rules by which observations and actions are scaled
ADAM = "coterie.tasks.reinforcement:Adam"
_DEFAULTS: Mapping[str, Mapping[str, Any]] = {  # of the job's other keys, by algorithm
    ALGORITHMS["ppo"]: {
        "batch": 2048,
        "optimizer": {"call": ADAM, "with": {"lr": 3e-4, "eps": 1e-5}},
    },
    ALGORITHMS["dqn"]: {
        "batch": 256,
        "optimizer": {"call": ADAM, "with": {"lr": 1e-3}},
    },
    ALGORITHMS["sac"]: {
        "batch": 256,
        "optimizer": {"call": ADAM, "with": {"lr": 1e-3}},
    },
    **{ALGORITHMS[name]: {"batch": 200, "optimizer": ADAM} for name in ("q-learning", "sarsa")},
    **{
        ALGORITHMS[name]: {
            "batch": 2048,
            "optimizer": {"call": ADAM, "with": {"lr": 2e-3, "eps": 1e-5}},
        }
        for name in ("ippo", "mappo", "self-play")
    },
}


class AlgorithmRef(CallableRef):
    """An algorithm by its short name or as module:class, with its settings.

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

    @field_validator("kwargs")
    @classmethod
    def _rename_settings(cls, kwargs: dict[str, Any], info: ValidationInfo) -> dict[str, Any]:
        if info.data.get("call") not in ALGORITHMS.values():
            return kwargs  # The user's own callable decides what its arguments are called.
        return with_current_keys(kwargs, JOB_KEYS["task.algorithm.with"])


def _full_name(call: str) -> str:
    """One name for each of our algorithms, however a job or program names it.

    >>> _full_name("PPO") == _full_name("coterie:PPO") == ALGORITHMS["ppo"]
    True
    """
    module, _, name = call.rpartition(":")
    if not module and name.lower() not in ALGORITHMS:
        known = ", ".join(ALGORITHMS)
        raise JobError(f"expected {known} or module:class, found {quoted_value(call)}")
    is_ours = module.partition(".")[0] in ("", "coterie")
    by_class = {full.rpartition(":")[2]: full for full in ALGORITHMS.values()}
    return ALGORITHMS.get(name.lower(), by_class.get(name, call)) if is_ours else call


class ReinforcementSpec(JobSection):
    """Learning from what one's own actions in an environment bring.

    >>> spec = ReinforcementSpec(environment="CartPole-v1")
    >>> spec.algorithm.call, spec.scores
    ('coterie.tasks.reinforcement:PPO', ('return', 'success'))
    >>> ReinforcementSpec(environment="mine:Maze").environment.call
    'mine:Maze'
    """

    kind: Literal["reinforcement"] = "reinforcement"
    """What kind of task: reinforcement learns by acting in an environment."""
    environment: CallableRef | str
    """A name of Gymnasium's such as CartPole-v1, or () -> gymnasium.Env."""
    algorithm: AlgorithmRef = AlgorithmRef(call=ALGORITHMS["ppo"])
    """ppo, dqn, sac, q-learning, sarsa; for games ippo, mappo, self-play; or
    {call: ppo, with: {gamma: 0.98}} with its settings."""
    model: CallableRef | None = None
    """() -> torch.nn.Module from observations to features, one row each; by default chosen by the
    shape of observations."""
    space_version: Literal[1, 2] | None = None
    """The rules by which observations and actions are scaled; by default the newest, or those of
    the run that is resumed."""
    use: UseSpec | None = None
    """How `predict`, `export` and `serve` use the trained policy."""

    @field_validator("environment", mode="before")
    @classmethod
    def _tell_functions_from_names(cls, found: object) -> object:
        is_name = isinstance(found, str) and ":" not in found
        return found if is_name else CallableRef.model_validate(found)

    @property
    def environment_name(self) -> str:
        """The environment as the job names it."""
        found = self.environment
        return found if isinstance(found, str) else found.call

    def as_stored(self) -> ReinforcementSpec:
        """The spec of an existing run. Runs that name no `space_version` were trained with 1."""
        return self.model_copy(update={"space_version": self.space_version or 1})

    @property
    def scores(self) -> tuple[str, ...]:
        """The metrics that `until` can use; success only where the environment reports it."""
        return ("return", "success")


def with_learning_defaults(job: Mapping[str, Any]) -> Mapping[str, Any]:
    """The job with a batch and an optimizer that suit its algorithm, if it names none.

    >>> task = {"kind": "reinforcement", "environment": "CartPole-v1"}
    >>> with_learning_defaults({"task": task})["batch"]
    2048
    """
    task = job.get("task")
    if isinstance(task, Mapping) and isinstance(task.get("tasks"), Mapping):
        task = next(iter(task["tasks"].values()), None)  # of separate tasks, the first one's
    if isinstance(task, ReinforcementSpec):
        call = task.algorithm.call
    elif isinstance(task, Mapping) and task.get("kind") == "reinforcement":
        call = AlgorithmRef.model_validate(task.get("algorithm", "ppo")).call
    else:
        return job
    defaults = _DEFAULTS.get(call, _DEFAULTS[ALGORITHMS["ppo"]])
    return {**defaults, **{key: value for key, value in job.items() if value is not None}}
