"""`coterie.load`: the trained model of a run as a plain torch module."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from torch import nn

from coterie.config.fields import CallableRef
from coterie.config.named_code import THIS_PROCESS
from coterie.config.reinforcement_specs import ReinforcementSpec
from coterie.config.task_specs import AnySpec
from coterie.config.use_spec import UseSpec
from coterie.config.validation import validate
from coterie.errors import JobError, quoted
from coterie.machine.torch_device import best_device, fork_random_state
from coterie.runs.event_log import WARNING_PREFIX
from coterie.runs.find_run import DEFAULT_RUNS_FOLDER
from coterie.runs.signature import Signature
from coterie.runs.stored_weights import BEST, StoredWeights
from coterie.serving.build_model import Weights, build_from_job, load_weights, read_weights
from coterie.serving.huggingface import load_folder
from coterie.serving.policy import add_actions, remove_actions, serve_actions
from coterie.serving.source import Source
from coterie.tasks.data_signature import describe_data
from coterie.tasks.kinds import model_source, reinforcement_task
from coterie.tasks.reinforcement.base import ReinforcementTask
from coterie.tasks.samples import built

MAX_TRIES = 3  # a run that goes on may delete a checkpoint that is being read

ModelSource = nn.Module | Callable[[], nn.Module] | str | ReinforcementTask


@dataclass(frozen=True)
class TrainedModel:
    """A module with its weights, and where it comes from."""

    module: nn.Module
    version: str
    source: Source
    signature: Signature
    metrics: Mapping[str, float] = field(default_factory=dict)  # of its scores, where known
    policy_task: ReinforcementTask | None = None  # that trained it, if it is a policy


def load(
    run: str | Path,
    step: str | int = BEST,
    *,
    device: str | None = None,
    model: ModelSource | None = None,
    runs: str | Path = DEFAULT_RUNS_FOLDER,
    raw: bool = False,
) -> nn.Module:
    """The trained model of a run as a plain torch module, in evaluation mode.

    `run` is its name or folder; of several separate tasks, RUN/TASK names one. `step` is best,
    latest or the number of a step that has a checkpoint; a run without best weights gives the
    latest, and says so. `device` is by default the GPU if there is one. A script's run does not say
    how its model is made: `model` does, a function, a class, a module to fill or `module:callable`.

    A policy with continuous actions returns them as the environment takes them, and a discrete one
    returns logits. Both gain the method `action(observations, action_mask=None)`. With `raw`, you
    get the network alone. If the job cannot name the environment, as in a notebook, pass the task
    that was trained as `model`.

    >>> load("runs/none")
    Traceback (most recent call last):
    coterie.errors.JobError: expected the folder of a run, ... found 'runs/none'; ...
    """
    trained = load_trained(Source.find(run, runs), step, device=device, model=model)
    if trained.policy_task is not None and not raw:
        add_actions(trained.module, trained.policy_task)
    return trained.module


def load_trained(
    source: Source,
    step: str | int = BEST,
    *,
    device: str | None = None,
    model: ModelSource | None = None,
) -> TrainedModel:
    """The module of a source with its weights, on a device."""
    if source.is_huggingface and model is None:
        module = _move(load_folder(source.path), device)
        return TrainedModel(module, source.newest_version(), source, Signature())
    stored, weights = read_stored(source, step)
    signature = source.signature() or Signature()
    task = _policy_task(source, model)
    if task is not None and (model is None or isinstance(model, ReinforcementTask)):
        with fork_random_state():
            module = load_weights(task.build(), weights)
    elif model is not None:
        module = load_weights(built_by_user(model, source), weights)
        remove_actions(module)  # an earlier `load` may have filled the same module
    elif source.spec is None or _is_anonymous(source.spec):
        raise JobError(
            f"expected a model for the weights in {source.path}, found no name of one; name the "
            "function or class that makes it: model=..., or --model module:callable"
        )
    else:
        module = build_from_job(source.spec, source.root, weights, signature)
    module = _move(module, device)
    return TrainedModel(module, stored.version, source, signature, stored.metrics, task)


def _policy_task(source: Source, model: ModelSource | None) -> ReinforcementTask | None:
    """The task of a reinforcement learning run, if its job names all that is needed to build it."""
    spec = source.spec.as_stored() if isinstance(source.spec, ReinforcementSpec) else None
    if isinstance(model, ReinforcementTask):
        version = spec.space_version if spec is not None else None
        return replace(model, space_version=version or model.space_version)
    if spec is None or (model is None and _is_anonymous(spec)):
        return None
    if model is not None:  # the user's module replaces the network, and only the spaces are read
        spec = spec.model_copy(update={"model": None})
    try:
        with fork_random_state():
            task = reinforcement_task("policy", spec, source.root)
            _ = task.spaces  # makes the environment
    except JobError as error:
        if model is None:
            raise
        _say_once(
            "The policy returns the raw outputs of its network, because its task could not be "
            f"built ({error}). To get actions, pass the task itself as `model`."
        )
        return None
    return task


def with_served_actions(trained: TrainedModel, use: UseSpec) -> TrainedModel:
    """A policy with the inputs and outputs that it is served with; any other model as it is."""
    if (task := trained.policy_task) is None:
        return trained
    signature = trained.signature if trained.signature.inputs else describe_data(task)
    if use.shape is not None:
        observations = signature.inputs[0].model_copy(update={"shape": tuple(use.shape)})
        signature = signature.model_copy(update={"inputs": (observations,)})
    if not use.raw:
        signature = serve_actions(trained.module, task, signature)
    if len(signature.inputs) > 1 and (use.transform or use.tokenizer):
        raise JobError(
            "This policy takes an `action_mask` as a second input, so `use` cannot set a transform "
            "or tokenizer. Remove that key, or add `--use raw=true` for logits."
        )
    return replace(trained, signature=signature)


def read_stored(source: Source, step: str | int) -> tuple[StoredWeights, Weights]:
    """The file of a step's weights, and its tensors."""
    for attempt in range(MAX_TRIES):
        stored = source.weights(step)
        try:
            weights = read_weights(stored.path)
            break
        except FileNotFoundError:
            if attempt == MAX_TRIES - 1:
                raise
    _say_once(stored.note)
    return stored, weights


def _move(module: nn.Module, device: str | None) -> nn.Module:
    """The module on a device; JobError if there is no such device."""
    try:
        return module.to(device or best_device())
    except (RuntimeError, AssertionError) as error:
        raise JobError(
            f"expected a device that torch can use here, found {device!r}: {quoted(error):.200}; "
            "name another, such as cpu"
        ) from error


def _is_anonymous(spec: AnySpec) -> bool:
    """Whether only the process that trained the model could make it."""
    model = getattr(spec, "model", None) or getattr(spec, "trunk", None)
    return model is not None and model.call.startswith(f"{THIS_PROCESS}:")


def built_by_user(model: ModelSource, source: Source) -> nn.Module:
    """What the user gives as the model; a module is filled, not copied."""
    if isinstance(model, nn.Module):
        return model
    made: Any = model
    if isinstance(model, str):
        ref = validate(CallableRef, {"call": model}, "model", "the model", "name a function")
        made = model_source(ref, source.find_root([ref.call.partition(":")[0]]))
    with fork_random_state():
        return built("model", made)


@functools.cache
def _say_once(note: str) -> None:
    if note:
        print(f"{WARNING_PREFIX}{note}", file=sys.stderr)
