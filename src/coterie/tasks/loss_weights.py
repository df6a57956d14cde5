"""Counts the labels that a mean loss is averaged over, where that differs from the batch size."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch.nn.functional as F
from torch import Tensor, nn

from coterie.machine.dependencies.torch_modules import IGNORED, base_model
from coterie.tasks.huggingface import LABELS


def cross_entropy_weight(loss: Callable[..., Any], targets: Any) -> float | None:
    """Return the total weight of the labels in torch's cross-entropy, or None for other losses.

    >>> import torch
    >>> cross_entropy_weight(F.cross_entropy, torch.tensor([1, -100, 0]))
    2.0
    """
    options = _cross_entropy_options(loss)
    if options is None or not isinstance(targets, Tensor) or targets.is_floating_point():
        return None
    counted = targets[targets != options.get("ignore_index", IGNORED)]
    weights = options.get("weight")
    return float(len(counted) if weights is None else weights[counted.to(weights.device)].sum())


def has_class_weights(loss: Callable[..., Any]) -> bool:
    """Return whether a loss is torch's cross-entropy with class weights."""
    return (_cross_entropy_options(loss) or {}).get("weight") is not None


def _cross_entropy_options(loss: Callable[..., Any]) -> Mapping[str, Any] | None:
    if isinstance(loss, nn.CrossEntropyLoss):
        return {"weight": loss.weight, "ignore_index": loss.ignore_index}
    is_function = getattr(loss, "func", loss) is F.cross_entropy
    return getattr(loss, "keywords", {}) if is_function else None


def own_loss_weight(model: nn.Module, data: Any) -> float | None:
    """Count the labels in a Hugging Face model's own loss. None means one for each sample.

    >>> import torch
    >>> own_loss_weight(nn.Identity(), {"labels": torch.tensor([[5, 6, 7], [8, 9, -100]])})
    5.0
    >>> own_loss_weight(nn.Identity(), {"labels": torch.tensor([0, 1])}) is None
    True
    """
    labels = data.get("shift_labels", data.get(LABELS)) if isinstance(data, Mapping) else None
    base = base_model(model)
    if not isinstance(labels, Tensor) or labels.is_floating_point() or _kind(base) == "ForCTC":
        return None
    if labels.dim() > 1 and "shift_labels" not in data and _predicts_next(base):
        labels = labels[:, 1:]
    num = float((labels != _ignored_label(base)).sum())
    return None if num == len(labels) and labels.dim() == 1 else num


def script_weight(model: nn.Module, data: Any) -> float | None:
    """Apply `own_loss_weight` to a script's model if it is a Hugging Face model."""
    return own_loss_weight(model, data) if hasattr(base_model(model), "loss_type") else None


def _kind(base: nn.Module) -> object:
    return getattr(base, "loss_type", None)


def _predicts_next(base: nn.Module) -> bool:
    """Return whether the model predicts the next token, so that the first label is unused."""
    if getattr(getattr(base, "config", None), "is_encoder_decoder", False):
        return False
    if _kind(base) is None:
        return "LMHead" in type(base).__name__
    return getattr(getattr(base, "loss_function", None), "__name__", "") == "ForCausalLMLoss"


def _ignored_label(base: nn.Module) -> int:
    if "SemanticSegmentation" not in type(base).__name__:
        return IGNORED
    return int(getattr(getattr(base, "config", None), "semantic_loss_ignore_index", IGNORED))
