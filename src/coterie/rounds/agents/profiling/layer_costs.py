"""Measures the cost of each layer of a sequential model, for planning pipelines.

A layer is a module with trainable parameters, together with the parameterless modules that follow
it. Each layer runs on a copy of the model, as a pipeline stage would.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import median
from typing import Any

import torch
from torch import Tensor, nn

from coterie.debug_log import log_fallback
from coterie.machine.dependencies.torch_internals import BatchNorm
from coterie.rounds.agents.profiling.tensors import num_bytes, saved_bytes
from coterie.rounds.agents.runtime import effects
from coterie.tasks.base import StagedTask
from coterie.tasks.mixed_precision import asks_for_16_bits
from coterie.training.learner import ModelLearner
from coterie.training.pipeline_stages import Stage

MIN_MODEL_BYTES = 4 << 20  # of parameters: smaller models train faster without a pipeline
MAX_LAYERS = 24  # beyond this, several layers are measured together
NUM_PASSES = 3

LayerCosts = tuple[str, float, int, float, float]  # see `world.Layer`


def layer_names(model: nn.Module) -> tuple[str, ...]:
    """Return the name of each layer's first module. Beyond 24 layers, neighbours are grouped.

    >>> body = nn.Sequential(nn.Linear(4, 3), nn.ReLU(), nn.Linear(3, 2))
    >>> layer_names(nn.ModuleDict({"body": body, "head": nn.Linear(2, 1)}))
    ('body.0', 'body.2', 'head')
    """
    names = tuple(_iterate_layers(model, ""))
    num = min(MAX_LAYERS, len(names))
    return tuple(names[i * len(names) // num] for i in range(num))


def measure_layers(
    learner: ModelLearner, indices: Sequence[int], cuts: tuple[str, ...] = (), is_slow: bool = False
) -> effects.EffectGenerator[tuple[LayerCosts, ...]]:
    """Measure each layer of a model, or the stages between `cuts` if these are given.

    The learner must be a scratch copy, because gradients are left in it. A model that `is_slow` is
    timed only once.

    Returns:
        For each layer, its name, its seconds per sample, its parameter bytes, and the bytes that it
            saves and sends per sample. Without `cuts`, the result is empty if the model is small,
            is not sequential, or would train differently in a pipeline.
    """
    names = layer_names(learner.model)
    if cuts:
        names = (*names[:1], *cuts)
    elif not _is_worth_cutting(learner):
        return ()
    learner.reset_optimizer()  # its memory serves the copies by which stages are checked
    learner.release_gradients()
    stages = yield effects.Compute(lambda: _warm_stages(learner, names, indices), (len(indices),))
    if not stages:
        return ()
    kept_bytes: list[int] = []
    sent_bytes: list[int] = []
    pass_seconds: list[list[float]] = []
    for _ in range(1 if is_slow else NUM_PASSES):
        kept_bytes, sent_bytes, seconds = yield from _run_stages(learner, stages, indices)
        pass_seconds.append(seconds)
    parameters = dict(learner.model.named_parameters())
    return tuple(
        (
            name,
            median(each[at] for each in pass_seconds) / len(indices),
            sum(num_bytes(parameters[key]) for key in stages[at].parameter_names),
            kept_bytes[at] / len(indices),
            sent_bytes[at] / len(indices),
        )
        for at, name in enumerate(names)
    )


def _iterate_layers(module: nn.Module, prefix: str) -> Iterator[str]:
    for name, child in module.named_children():
        if isinstance(child, nn.Sequential | nn.ModuleList):
            yield from _iterate_layers(child, f"{prefix}{name}.")
        elif any(p.requires_grad for p in child.parameters()):
            yield prefix + name


def _warm_stages(
    learner: ModelLearner, names: tuple[str, ...], indices: Sequence[int]
) -> tuple[Stage, ...]:
    """Split the model into one stage per layer and warm them up. Return () if they cannot run."""
    if len(names) < 2:
        return ()
    try:
        stages = learner.stages(names[1:])
        warm_up = _run_stages(learner, stages, indices)
        answer: Any = None
        while True:
            effect = warm_up.send(answer)
            answer = effect.run() if isinstance(effect, effects.Compute) else 0.0
    except StopIteration:
        return stages
    except Exception:  # the user's model can still be trained as a whole
        log_fallback("The layers cannot be measured, so the model is not split.")
        return ()


def _is_worth_cutting(learner: ModelLearner) -> bool:
    """Return whether a model is large and would train identically in a pipeline.

    It would not if the task has its own loss or asks for 16 bits, if the optimizer evaluates the
    loss repeatedly, or if batch normalisation would see only parts of a batch.
    """
    return (
        sum(map(num_bytes, learner.model.parameters())) >= MIN_MODEL_BYTES
        and isinstance(learner.task, StagedTask)
        and learner.task.is_pipeline_safe
        and not asks_for_16_bits(learner.task)
        and not learner.needs_closure
        and not any(isinstance(each, BatchNorm) for each in learner.model.modules())
    )


def _run_stages(
    learner: ModelLearner, stages: Sequence[Stage], indices: Sequence[int]
) -> effects.EffectGenerator[tuple[list[int], list[int], list[float]]]:
    """Run a batch forward and backward. Return each stage's saved bytes, sent bytes and seconds."""
    inputs, targets = learner.fetch(indices).data
    stage_inputs: list[tuple[Any, ...]] = [(inputs,)]
    stage_outputs: list[tuple[Any, ...]] = []
    kept_bytes: list[int] = []
    seconds = [0.0] * len(stages)
    for at, stage in enumerate(stages):
        began_s = yield effects.Now()
        outputs, stage_bytes = yield effects.Compute(
            lambda stage=stage, given=stage_inputs[-1]: _forward(learner, stage, given),  # type: ignore[misc]
            (len(indices),),
        )
        seconds[at] += (yield effects.Now()) - began_s
        kept_bytes.append(stage_bytes)
        stage_outputs.append(outputs if isinstance(outputs, tuple) else (outputs,))
        stage_inputs.append(tuple(_leaf(value) for value in stage_outputs[-1]))
    loss = learner.criterion(stage_outputs[-1][0], targets)
    stage_outputs[-1] = (loss,)
    gradients: tuple[Any, ...] = (torch.ones_like(loss),)
    for at in reversed(range(len(stages))):
        began_s = yield effects.Now()
        yield effects.Compute(
            lambda out=stage_outputs[at], back=gradients: _backward(out, back),  # type: ignore[misc]
            (len(indices),),
        )
        seconds[at] += (yield effects.Now()) - began_s
        gradients = tuple(getattr(value, "grad", None) for value in stage_inputs[at])
    sent_bytes = [sum(map(num_bytes, values)) for values in stage_outputs]
    return kept_bytes, sent_bytes, seconds


def _forward(learner: ModelLearner, stage: Stage, stage_inputs: tuple[Any, ...]) -> tuple[Any, int]:
    """Run a stage, and return its outputs and the bytes of the activations that it saves."""
    # Cloned, since a stage may begin with an operation in place, which torch forbids on leaves.
    inputs = [v.clone() if isinstance(v, Tensor) and v.requires_grad else v for v in stage_inputs]
    with learner.random_state, saved_bytes(list(stage.module.parameters())) as sizes:
        outputs = stage.module(*inputs)
    return outputs, sum(sizes.values())


def _backward(outputs: tuple[Any, ...], gradients: tuple[Any, ...]) -> None:
    pairs = [
        (value, torch.zeros_like(value) if gradient is None else gradient)
        for value, gradient in zip(outputs, gradients, strict=True)
        if isinstance(value, Tensor) and value.requires_grad
    ]
    torch.autograd.backward([value for value, _ in pairs], [gradient for _, gradient in pairs])


def _leaf(value: Any) -> Any:
    if not isinstance(value, Tensor):
        return value
    return value.detach().requires_grad_(value.requires_grad)
