"""The names of earlier releases, and the helpers that keep them working.

Every table maps former names to current ones. Former names work without a warning, and giving both
names of one argument or key is an error.
"""

from __future__ import annotations

from collections.abc import Mapping, MutableMapping, Sequence
from typing import Any

Renames = Mapping[str, str]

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
_KNOWLEDGE = {"board": "store", "currency": "method", "gate": "acceptance"}

# Classes that stored jobs may name, by module. The module ends with `add_former_names(globals())`.
NAMES: Mapping[str, Renames] = {
    "coterie.tasks.multi_task.network": {"Gated": "GatedHead", "Picked": "CrossStitchHead"},
    "coterie.tasks.multi_task.weighing": {
        "Conflict": "GradientConflictRule",
        "Fixed": "FixedWeights",
        "Weighing": "LossWeighting",
    },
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


def _both_given(former: str, current: str) -> str:
    return f"`{former}` is the former name of `{current}`, and both are given. Remove `{former}`."
