"""Measures whether a task's `collate` or `predict` changes the inputs of its samples.

Predictions apply neither function, so such a model would read raw input wrongly.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from copy import deepcopy
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.utils.data import default_collate

from coterie.machine.compute.torch_device import fork_random_state
from coterie.tasks.huggingface import LABELS, collate_rows
from coterie.tasks.supervised import predict_pairs
from coterie.tasks.type_checks import is_multi_task

NUM_SAMPLES = 3
Step = Literal["", "collate", "predict"]


class _Listener(nn.Module):
    """Stands in for a model, and keeps the arguments of its first call."""

    def __init__(self) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))  # The caller may ask for the model's device.
        self.calls: list[Any] = []

    def forward(self, *arguments: Any, **named: Any) -> None:
        self.calls.append((arguments, named) if arguments else named)


def find_changing_step(task: Any) -> Step | None:
    """Return the function that changes the inputs, "" if none does, or None if there is none."""
    if is_multi_task(task):
        steps = [find_changing_step(each) for each in task.tasks.values()]
        return max((each for each in steps if each is not None), default=None)
    collate = getattr(task, "collate", None) or default_collate
    predict = getattr(task, "predict", predict_pairs)
    if collate in (default_collate, collate_rows) and predict is predict_pairs:
        return None
    dataset: Any = getattr(getattr(task, "train_samples", None), "dataset", None)
    dataset = task.train if dataset is None else dataset
    with fork_random_state():
        for index in range(min(NUM_SAMPLES, len(dataset))):
            sample = dataset[index]
            batch = collate([deepcopy(sample)])
            listener = _Listener()
            with suppress(Exception):  # `predict` gets no outputs.
                predict(listener, deepcopy(batch))
            is_collated = _is_changed(_inputs_of(sample), _inputs_of(batch))
            if listener.calls and not _is_changed(_inputs_of(sample), listener.calls[0]):
                continue
            if is_collated or listener.calls:
                return "collate" if is_collated else "predict"
    return ""


def _inputs_of(data: Any) -> Any:
    return data[0] if isinstance(data, tuple | list) else data


def _is_changed(raw: Any, given: Any) -> bool:
    """Return whether the model gets other values in place of an input.

    An input of another size, such as a padded one, cannot be taken for the raw one.
    """
    if isinstance(raw, Mapping) and isinstance(given, Mapping):
        names = (raw.keys() & given.keys()) - {LABELS}
        return any(_is_changed(raw[name], given[name]) for name in names)
    found = _numbers(given)
    verdicts = []
    for own in _numbers(raw):
        if alike := [each for each in found if len(each) == len(own)]:
            verdicts.append(not any(_are_equal(own, each) for each in alike))
    # Without names, the label and the unused fields of a mapping cannot be told from its inputs.
    return any(verdicts) and (all(verdicts) or not isinstance(raw, Mapping))


def _numbers(value: Any) -> list[Tensor]:
    """Return the arrays of numbers in a nested value, each flattened."""
    if isinstance(value, Mapping):
        value = [*value.values()]
    is_list = isinstance(value, tuple | list)
    if is_list and not (value and all(isinstance(each, int | float | list) for each in value)):
        return [numbers for each in value for numbers in _numbers(each)]
    with suppress(TypeError, ValueError, RuntimeError):  # It is a text, an image or another object.
        return [(value if isinstance(value, Tensor) else torch.tensor(value)).cpu().flatten()]
    return []


def _are_equal(raw: Tensor, given: Tensor) -> bool:
    """Compare values, apart from the rounding to a floating-point type."""
    if given.is_floating_point():
        raw = raw.to(given.dtype)
    return torch.allclose(raw.double(), given.double(), atol=0, equal_nan=True)
