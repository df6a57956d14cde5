"""Handles structured model outputs, such as those of Hugging Face models with a loss and logits."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn

from coterie.errors import JobError
from coterie.tasks.huggingface import LABELS

ANSWER_SPAN = "start_positions", "end_positions"  # the targets of question answering


def own_loss(outputs: Any, targets: Any) -> Tensor:
    """Use the loss that the model computes itself, as Hugging Face models do when given labels.

    Pass this function as the `loss` of a `Supervised` task.

    Args:
        outputs: The model's output, which has an attribute `loss`.
        targets: Not used.

    Returns:
        The model's loss.

    Raises:
        JobError: If the output has no loss.

    >>> import torch
    >>> from types import SimpleNamespace
    >>> own_loss(SimpleNamespace(loss=torch.tensor(2.0)), None)
    tensor(2.)
    """
    loss = getattr(outputs, "loss", None)
    if isinstance(loss, Tensor):
        return loss
    raise JobError(
        f"The model returned an object of type {type(outputs).__name__} without a loss. Add "
        f"{LABELS!r} to each batch, or use a loss function of (predictions, targets)."
    )


def predict_by_name(model: nn.Module, data: Mapping[str, Any]) -> tuple[Any, Any]:
    """Call a model with a batch of named tensors, and return its output and the labels.

    >>> import torch
    >>> predict_by_name(nn.Identity(), {"input": torch.ones(1)})
    Traceback (most recent call last):
    coterie.errors.JobError: The batch has no 'labels', only 'input'. ...
    """
    if LABELS in data:
        return model(**data), data[LABELS]
    if data.keys() >= set(ANSWER_SPAN):
        return model(**data), tuple(data[name] for name in ANSWER_SPAN)
    found = ", ".join(map(repr, data))
    raise JobError(
        f"The batch has no {LABELS!r}, only {found}. Rename the column, or pass `predict`, a "
        "function of (model, batch) that returns (predictions, targets)."
    )


def extract_predictions(outputs: Any) -> Any:
    """Return an output's logits or its start and end logits, or else the output itself.

    >>> extract_predictions({"logits": 1})
    {'logits': 1}
    """
    if not isinstance(outputs, Mapping):
        return outputs
    logits, *span = (getattr(outputs, f"{part}logits", None) for part in ("", "start_", "end_"))
    if isinstance(logits, Tensor):
        return logits
    return tuple(span) if all(isinstance(part, Tensor) for part in span) else outputs
