"""Builds a reinforcement learning task from its section."""

from __future__ import annotations

import dataclasses
import functools
import sys
from collections.abc import Callable
from contextlib import redirect_stdout
from typing import Any

from coterie.config.fields import CallableRef
from coterie.config.reinforcement_specs import EnvironmentRef, ReinforcementSpec
from coterie.errors import JobError
from coterie.tasks.building.dataset_task import model_source
from coterie.tasks.building.references import import_module, instantiate, resolve
from coterie.tasks.environments.make import make_single
from coterie.tasks.reinforcement.base import ReinforcementTask


def reinforcement_task(name: str, spec: ReinforcementSpec, root: str) -> ReinforcementTask:
    """Build a reinforcement learning task without the trial steps that `from_spec` takes."""
    environment = spec.environment
    model = spec.model
    task: object = instantiate(
        spec.algorithm,
        root,
        environment if isinstance(environment, str) else _call(environment, root),
        None if model is None else model_source(model, root),
    )
    if isinstance(task, ReinforcementTask):
        version = min(task.space_version, spec.space_version or task.space_version)
        return dataclasses.replace(task, name=name, space_version=version)
    raise JobError(
        f"`task.algorithm` created an object of type {type(task).__name__}, which is not an "
        "algorithm. Use a built-in one such as ppo, dqn or sac, or a subclass of "
        "`coterie.tasks.reinforcement.Algorithm`."
    )


def _call(ref: CallableRef, root: str) -> Callable[[], Any]:
    """Resolve a reference and bind its arguments, without calling it."""
    if isinstance(ref, EnvironmentRef):
        with redirect_stdout(sys.stderr):  # A simulator's banner would corrupt --json.
            import_module(ref.call.partition(":")[0], root)
        return functools.partial(make_single, ref.call, **ref.kwargs)
    return functools.partial(resolve(ref, root), **ref.kwargs)
