"""Implements `coterie.load`, which returns the trained model of a run as a torch module."""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from coterie.config.fields import CallableRef
from coterie.config.language_model import LanguageModelSpec
from coterie.config.reinforcement_specs import ReinforcementSpec
from coterie.config.table_spec import TableSpec
from coterie.config.use_spec import UseSpec
from coterie.config.validation import validate
from coterie.data.pretrained.adapter_folder import apply_adapter
from coterie.data.pretrained.base_files import base_name, check_configuration, check_processor
from coterie.errors import CheckpointError, JobError, quoted
from coterie.machine.compute.torch_device import best_device, device_for, fork_random_state
from coterie.runs.checkpoints.best_weights import logged_scores, read_score
from coterie.runs.checkpoints.safetensors_header import Header
from coterie.runs.checkpoints.stored_weights import BEST, StoredWeights
from coterie.runs.folder.find_run import DEFAULT_RUNS_FOLDER, EVENTS_FILE
from coterie.runs.folder.run_argument import Run, name_of_argument
from coterie.runs.log.event_log import WARNING_PREFIX
from coterie.runs.log.shown_metrics import MODEL_WEIGHT, delivered_method
from coterie.runs.signature import Signature
from coterie.serving.inputs.made_up_inputs import make_up_inputs
from coterie.serving.loading.build import (
    build_from_job,
    is_anonymous,
    load_weights,
    seeded_as_trained,
)
from coterie.serving.loading.in_bits import bits_warning, load_in_bits
from coterie.serving.loading.language_run import build_language_model, with_trained
from coterie.serving.loading.pretrained import load_pretrained, open_adapter
from coterie.serving.loading.source import Source
from coterie.serving.models.huggingface import tokenizer_name
from coterie.serving.models.policy import add_actions, remove_actions, serve_actions
from coterie.tasks.building.dataset_task import model_source
from coterie.tasks.building.reinforcement_task import reinforcement_task
from coterie.tasks.datasets.data_signature import describe_data
from coterie.tasks.datasets.samples import built
from coterie.tasks.forecasting import CombinedForecaster
from coterie.tasks.reinforcement.actor_critic import ActorCritic
from coterie.tasks.reinforcement.base import ReinforcementTask
from coterie.tasks.reinforcement.episodes import SAMPLED
from coterie.tasks.unstored_weights import check_unstored
from coterie.training.serialization import find_difference

MAX_TRIES = 3  # An active run may delete a checkpoint while it is being read.

ModelSource = nn.Module | Callable[[], nn.Module] | str | ReinforcementTask


def read_weights(path: Any) -> dict[str, Tensor]:
    """Read a safetensors file, or raise `CheckpointError` if it is invalid."""
    try:
        with safe_open(path, framework="pt") as file:
            return {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118
    except FileNotFoundError:
        raise
    except (SafetensorError, OSError) as error:
        raise CheckpointError(
            f"{path} is not a valid safetensors file ({error}). Save the weights with "
            "safetensors.torch.save_file(model.state_dict(), path)."
        ) from error


@dataclass(frozen=True)
class TrainedModel:
    """A module with its trained weights, and the source that they came from."""

    module: nn.Module
    version: str
    source: Source
    signature: Signature
    metrics: Mapping[str, float] = field(default_factory=dict)  # evaluation metrics, if known
    policy_task: ReinforcementTask | None = None  # set if the module is a policy

    def check_processor(self) -> None:
        """Raise JobError if the tokenizer of the user's own model has changed since training."""
        recorded = self.signature.processor_files
        name = tokenizer_name(self.module)
        if recorded and name and not base_name(self.source.spec):
            check_processor(name, self.source.root, recorded)


def load(
    run: Run,
    step: str | int = BEST,
    *,
    device: str | None = None,
    model: ModelSource | None = None,
    runs: str | Path = DEFAULT_RUNS_FOLDER,
    raw: bool = False,
) -> nn.Module:
    """Load the trained model of a run as a plain torch module.

    A reinforcement learning policy with continuous actions returns them scaled for the
    environment, and one with discrete actions returns logits. Both get the method
    `action(observations, action_mask=None)`. It takes a batch of observations and optionally a
    mask of the allowed actions for each, and returns the actions that the environment takes.
    A recurrent policy also gets `action_and_state(observations, state=None, action_mask=None)`.

    Args:
        run: A run's result, name or folder. For a run with several separate tasks, use `RUN/TASK`.
            A safetensors file, the folder of a Hugging Face model or adapter, or a name on the Hub
            is also accepted.
        step: `"best"`, `"latest"`, or a step that has a checkpoint. If the run has no best weights,
            the latest are loaded with a warning.
        device: The device to load the model on. The default is a GPU if there is one.
        model: How to build the model if the run does not record it, as for a script: a function, a
            class, a module to load the weights into, or a `module:callable` string. For a policy
            whose environment the job cannot name, as in a notebook, pass the task that was trained.
        runs: The folder in which runs are looked up by name.
        raw: If true, return a policy's bare network, without action scaling or `action`.

    Returns:
        The module with its trained weights, in evaluation mode.

    Raises:
        JobError: If the run or the device does not exist, or the model cannot be built.
        CheckpointError: If the weights are damaged or do not fit the model.

    >>> load("runs/none")
    Traceback (most recent call last):
    coterie.errors.JobError: ...runs/none...
    """
    source = Source.find(name_of_argument(run), runs)
    trained = load_trained(source, step, device=device, model=model)
    if trained.policy_task is not None and not raw:
        add_actions(trained.module, trained.policy_task)
    return trained.module


@contextmanager
def reporting_full_device() -> Iterator[None]:
    """Turn a GPU that has no room for a model into a `JobError`."""
    try:
        yield
    except torch.OutOfMemoryError as error:
        raise JobError(
            f"The model does not fit into the GPU's memory ({quoted(error):.200}). Pass --bits 4 "
            "for a language model, use the device cpu, or split it with `coterie serve --stages`."
        ) from error


@reporting_full_device()
def load_trained(
    source: Source,
    step: str | int = BEST,
    *,
    device: str | None = None,
    model: ModelSource | None = None,
    bits: int | None = None,
    is_checking: bool = False,
) -> TrainedModel:
    """Build the model of a source, load its weights, and move it to a device.

    With `is_checking`, a model also opens if an earlier check has found it to differ.
    """
    if bits is not None:
        if model is not None:
            raise JobError("A language model is built from its configuration. Remove --model.")
        return _load_in_bits(source, step, bits, usable_device(device))
    if source.is_huggingface and model is None:
        module = move_to_device(_load_pretrained(source, usable_device(device)), device)
        return TrainedModel(module, source.newest_version(), source, Signature())
    stored, weights = read_stored(source, step, read_weights)
    signature = source.signature() or Signature()
    if model is None and not is_checking:
        source.check_delivered()
    task = _policy_task(source, model)
    if task is not None and (model is None or isinstance(model, ReinforcementTask)):
        with seeded_as_trained(source):
            module = task.build()
            # A weights file does not state its version.
            for version in (4, 3) if task.spaces.factors else (4,):
                if version < task.space_version and find_difference(module.state_dict(), weights):
                    task = replace(task, space_version=version)
                    module = task.build()
            module = load_weights(module, weights)
    elif model is not None:
        module = load_weights(built_by_user(model, source), weights)
        remove_actions(module)  # an earlier `load` may have filled the same module
    elif isinstance(source.spec, LanguageModelSpec):
        module = build_language_model(source, weights, usable_device(device))
    elif source.spec is None or source.spec.model_builder is None or is_anonymous(source.spec):
        raise JobError(
            f"It is not known which model the weights in {source.path} belong to. Name the "
            "function or class that builds it, with model=... or --model module:callable."
        )
    else:
        module = build_from_job(source, weights, signature)
    if isinstance(module, ActorCritic):
        module.is_sampled = _was_sampled(source, stored, module.is_sampled)
    if isinstance(module, CombinedForecaster):
        source = _apply_shares(module, source, _latest_metrics(source, stored))
    if not base_name(source.spec):
        _check_own_base(module, source, signature)
    module = move_to_device(module, device)
    return TrainedModel(module, stored.version, source, signature, stored.metrics, task)


def _apply_shares(
    module: CombinedForecaster, source: Source, metrics: Mapping[str, float]
) -> Source:
    """Weight a forecast's model as it was scored, and return a source with its simple methods."""
    module.model_weight.fill_(metrics.get(MODEL_WEIGHT, module.model_weight))
    method = delivered_method(metrics).removesuffix("_rmse")
    job = source.job
    if not (method and job and isinstance(job.task, TableSpec) and job.task.forecast):
        return source
    forecast = job.task.forecast.model_copy(update={"weights": {method: 1.0}})
    task = job.task.model_copy(update={"forecast": forecast})
    return replace(source, job=job.model_copy(update={"task": task}))


def _check_own_base(module: nn.Module, source: Source, signature: Signature) -> None:
    if signature.processor_files and (name := tokenizer_name(module)):
        is_script = source.spec is None and source.is_run
        log = source.path / EVENTS_FILE if is_script else None
        check_configuration(name, source.root, signature.processor_files, log)
    try:
        check_unstored_weights(module, signature)
    except CheckpointError as error:
        if source.spec is not None:
            raise
        say_once(str(error))  # A script may have trained and saved that model itself.


def check_unstored_weights(module: nn.Module, signature: Signature) -> None:
    """Raise CheckpointError if the user's code has loaded other base weights than in training."""
    predict = functools.partial(make_up_inputs, module, signature, 2)
    say_once(check_unstored(module, signature.unstored_weights, predict))


def _was_sampled(source: Source, stored: StoredWeights, default: bool) -> bool:
    """Return whether the policy sampled its actions in the latest evaluation up to this step."""
    if not source.is_run:
        with safe_open(stored.path, framework="pt") as file:
            score = read_score(stored.path)
            return default or SAMPLED in (score.metrics if score else file.metadata() or ())
    metrics = _latest_metrics(source, stored)
    return SAMPLED in metrics if metrics else default


def _latest_metrics(source: Source, stored: StoredWeights) -> Mapping[str, float]:
    """Return the metrics of the latest evaluation up to the step of these weights."""
    if not source.is_run:
        return score.metrics if (score := read_score(stored.path)) else {}
    metrics = stored.metrics
    if not metrics and not source.task:
        for event in logged_scores(source.path):
            if event.get("steps", 0) <= int(stored.version):
                metrics = event["metrics"]
    return metrics or source.weights(BEST).metrics


def _load_in_bits(source: Source, step: str | int, bits: int, device: str) -> TrainedModel:
    say_once(bits_warning(source, bits))
    if not isinstance(source.spec, LanguageModelSpec):
        version = source.newest_version()
        module = load_in_bits(source, bits, device)
        module = apply_adapter(module, source.path) if source.is_adapter else module
        return TrainedModel(move_to_device(module, device), version, source, Signature())
    if source.spec.lora is None:
        stored, _ = read_stored(source, step, lambda path: Header.open([path]).tensors)
        module = load_in_bits(source, bits, device, stored.paths)
    else:
        stored, weights = read_stored(source, step, read_weights)
        module = with_trained(source, load_in_bits(source, bits, device), weights)
    module, signature = move_to_device(module, device), source.signature() or Signature()
    return TrainedModel(module, stored.version, source, signature, stored.metrics)


def _load_pretrained(source: Source, device: str) -> Any:
    load_folder = open_adapter if source.is_adapter else load_pretrained
    return load_folder(source.path, device)


def _policy_task(source: Source, model: ModelSource | None) -> ReinforcementTask | None:
    """Rebuild the task of a reinforcement learning run, or return None if that is impossible."""
    spec = source.spec if isinstance(source.spec, ReinforcementSpec) else None
    if isinstance(model, ReinforcementTask):
        version = spec.space_version if spec is not None else None
        if version is None or version == model.space_version:
            return model  # A copy of the task would open a simulator besides those that are open.
        return replace(model, space_version=version)
    if spec is None or (model is None and is_anonymous(spec)):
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
        say_once(
            "The policy returns the raw outputs of its network, because its task could not be "
            f"built ({error}). To get actions, pass the task itself as `model`."
        )
        return None
    return task


def with_served_actions(trained: TrainedModel, use: UseSpec) -> TrainedModel:
    """Give a policy its served inputs and outputs. Other models are left unchanged."""
    if (task := trained.policy_task) is None:
        return trained
    signature = trained.signature if trained.signature.inputs else describe_data(task)
    if use.shape is not None:
        observations = signature.inputs[0].model_copy(update={"shape": tuple(use.shape)})
        signature = signature.model_copy(update={"inputs": (observations,)})
    if not use.raw:
        metrics = trained.metrics or trained.source.weights(BEST).metrics
        signature = serve_actions(trained.module, task, signature, metrics, use)
    if len(signature.inputs) > 1 and (use.transform or use.tokenizer):
        raise JobError(
            "This policy takes an `action_mask` as a second input, so `use` cannot set a transform "
            "or tokenizer. Remove that key, or add `--use raw=true` for logits."
        )
    return replace(trained, signature=signature)


def read_stored[Entry](
    source: Source, step: str | int, read: Callable[[Path], Mapping[str, Entry]]
) -> tuple[StoredWeights, dict[str, Entry]]:
    """Find the weights of a step, and `read` each of their files."""
    for attempt in range(MAX_TRIES):
        stored = source.weights(step)
        try:
            weights = {n: v for path in stored.paths for n, v in read(path).items()}
            break
        except FileNotFoundError:
            if attempt == MAX_TRIES - 1:
                raise
    say_once(stored.note)
    return stored, weights


def usable_device(device: str | None) -> str:
    """Return `device`, or the best one if none is given. Raise `JobError` if it is unavailable."""
    if device is None or device == "":
        return best_device()
    with _device_errors(device):
        torch.empty(0, device=device)
    return str(device)


def move_to_device(module: nn.Module, device: str | None) -> nn.Module:
    """Move a module to a device, or raise `JobError` if the device is unavailable."""
    with _device_errors(target := device or device_for(module, best_device())):
        return module.to(target)


@contextmanager
def _device_errors(device: str) -> Iterator[None]:
    try:
        with reporting_full_device():
            yield
    except (RuntimeError, AssertionError, TypeError, ImportError) as error:
        raise JobError(
            f"torch cannot use the device {device!r} here ({quoted(error):.200}). Choose another, "
            "such as cpu."
        ) from error


def built_by_user(model: ModelSource, source: Source) -> nn.Module:
    """Build the model that the user passed. A module is returned without being copied."""
    if isinstance(model, nn.Module):
        return model
    made: Any = model
    if isinstance(model, str):
        ref = validate(CallableRef, {"call": model}, "model", "the model", "name a function")
        made = model_source(ref, source.find_root([ref.call.partition(":")[0]]))
    with seeded_as_trained(source):
        return built("model", made)


@functools.cache
def say_once(note: str) -> None:
    if note:
        print(f"{WARNING_PREFIX}{note}", file=sys.stderr)
