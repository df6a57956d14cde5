"""Reproduces what Hugging Face's Trainer does to models and batches.

This module does not import transformers or peft, because a caller with such a model has already
done so.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from typing import Any

from torch import nn
from torch.utils.data import default_collate

from coterie.errors import JobError
from coterie.machine.dependencies.torch_modules import base_model

LABELS = "labels"  # the targets in batches that are mappings


def in_training_mode(model: nn.Module) -> nn.Module:
    """Switch the pretrained parts of a model to training mode, and return the model.

    `from_pretrained` returns models in evaluation mode, without dropout. Other submodules, and
    those without trainable parameters, keep their mode, because the user may have frozen them.

    >>> in_training_mode(nn.Linear(1, 1).eval()).training
    False
    """
    for part in _loaded_parts(model):
        if any(parameter.requires_grad for parameter in part.parameters()):
            part.train()
    return model


def _loaded_parts(model: nn.Module) -> Iterator[nn.Module]:
    """Yield the outermost pretrained modules that are still in evaluation mode."""
    if hasattr(type(model), "from_pretrained"):
        if not base_model(model).training:
            yield model
        return
    for part in model.children():
        yield from _loaded_parts(part)


def collate_rows(rows: list[Any]) -> Any:
    """Collate mappings with Trainer's default collator, and other samples with torch's.

    >>> collate_rows([1, 2])
    tensor([1, 2])
    """
    transformers = sys.modules.get("transformers")
    if transformers is None or not isinstance(rows[0], Mapping):
        return default_collate(rows)
    try:
        return transformers.default_data_collator(rows)
    except (ValueError, RuntimeError) as error:
        raise JobError(
            f"The samples cannot be batched, probably because their lengths differ ({error}). Pass "
            "a `collate` function such as transformers.DataCollatorWithPadding(tokenizer)."
        ) from error
