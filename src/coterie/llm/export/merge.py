"""Merges an adapter into a model that is in memory, and checks that the outputs stay the same."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from coterie.errors import JobError, quoted
from coterie.machine.dependencies.torch_modules import base_model, device_of

NO_ADAPTER = "This model has no adapter to merge. Remove --merge."
MERGE_TOLERANCE = 1e-3  # of the largest output


def is_adapted(module: Any) -> bool:
    """Return whether a module is a PEFT model."""
    return base_model(module) is not module


def merge_adapter(module: Any) -> Any:
    """Merge an adapter into its base model in float32, because 16 bits would round it away."""
    if not is_adapted(module):
        raise JobError(NO_ADAPTER)
    module = module.float()
    expected = _probe_outputs(module)
    try:
        merged = module.merge_and_unload(safe_merge=True)
    except (AttributeError, ValueError, NotImplementedError) as error:
        raise JobError(
            f"This adapter cannot be merged ({quoted(error):.300}). Export it without --merge."
        ) from error
    difference = (_probe_outputs(merged) - expected).abs().max()
    if not difference <= MERGE_TOLERANCE * expected.abs().max():
        raise JobError(
            f"Merging changes the model's outputs by {difference:.3g}, as happens when an adapted "
            "layer shares its weights with another. Export it without --merge."
        )
    return merged


def _probe_outputs(module: Any) -> Tensor:
    """Return the model's first output for a few tokens, or zero if it does not read tokens."""
    base: Any = base_model(module)
    if base.main_input_name != "input_ids":
        return torch.zeros(1)
    num_tokens = len(base.get_input_embeddings().weight)
    tokens = (torch.linspace(0.3, 0.7, 8) * num_tokens).long().to(device_of(module))[None]
    decoder = {"decoder_input_ids": tokens} if base.config.is_encoder_decoder else {}
    with torch.no_grad():
        outputs: Tensor = module(input_ids=tokens, **decoder)[0]
    return outputs
