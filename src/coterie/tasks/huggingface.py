"""What Hugging Face's Trainer does around a model, for models that are trained here.

Its libraries are not imported here: a caller with such a model has loaded them.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping
from typing import Any

from torch import nn
from torch.utils.data import default_collate

from coterie.errors import JobError
from coterie.machine.torch_internals import uncompiled

LABELS = "labels"  # the targets in batches that are mappings


def in_training_mode(model: nn.Module) -> nn.Module:
    """The model, whose pretrained parts learn with dropout.

    `from_pretrained` returns them in evaluation mode. Other parts, and those without anything to
    learn, keep their mode: their user may have frozen them.

    >>> in_training_mode(nn.Linear(1, 1).eval()).training
    False
    """
    for part in _loaded_parts(model):
        if any(parameter.requires_grad for parameter in part.parameters()):
            part.train()
    return model


def _loaded_parts(model: nn.Module) -> Iterator[nn.Module]:
    """The outermost modules that are still as `from_pretrained` returned them."""
    if hasattr(type(model), "from_pretrained"):
        if not base_model(model).training:
            yield model
        return
    for part in model.children():
        yield from _loaded_parts(part)


def base_model(model: nn.Module) -> nn.Module:
    """The model to which PEFT added adapters, or that torch has compiled; others as they are.

    >>> base_model(nn.Identity())
    Identity()
    """
    model = uncompiled(model)
    parts = (part for part in model.modules() if not type(part).__module__.startswith("peft."))
    return next(parts, model)


def collate_rows(rows: list[Any]) -> Any:
    """Rows as a batch: by Trainer's default collator if they are mappings, else by torch's.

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
            f"expected rows of equal length, found others ({error}); pass collate, such as "
            "transformers.DataCollatorWithPadding(tokenizer)"
        ) from error
