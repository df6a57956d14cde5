"""The next-token loss of a causal language model, computed one micro-batch at a time."""

from __future__ import annotations

import functools
import inspect
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from coterie.config.chat_options import Vision
from coterie.errors import JobError
from coterie.llm.attention import is_packed, row_arguments
from coterie.llm.chat_examples import Example, image_files
from coterie.llm.description import blocks_of
from coterie.llm.image_inputs import process_images
from coterie.llm.packing import MicroBatch, count_labels, pack
from coterie.machine.torch_device import free_bytes
from coterie.machine.torch_modules import base_model, device_of, eval_mode

# Larger micro-batches take more memory, and their matrix products are no faster.
CPU_TOKENS, GPU_TOKENS = 512, 2048
SAVED_PER_HIDDEN = 32  # the values that a block saves for each token, in units of its hidden size
MAX_MEMORY_FRACTION = 0.4  # of free memory, for activations; several agents may share it


def summed_losses(
    model: nn.Module,
    examples: Sequence[Example],
    dtype: torch.dtype = torch.float32,
    vision: Vision | None = None,
) -> Iterator[Tensor]:
    """Yield the summed token losses of each micro-batch, computed in the precision `dtype`."""
    device = device_of(model)
    max_tokens = (CPU_TOKENS if device.type == "cpu" else GPU_TOKENS) if is_packed(model) else 0
    blocks = blocks_of(model)
    token_bytes = len(blocks) * _hidden_size(model) * SAVED_PER_HIDDEN * dtype.itemsize
    max_saved_tokens = MAX_MEMORY_FRACTION * free_bytes(device.type) / max(1, token_bytes)
    for row in pack(examples, max_tokens):
        recomputes = torch.is_grad_enabled() and len(row.tokens_T) > max_saved_tokens
        with (
            torch.autocast(device.type, dtype) if dtype != torch.float32 else nullcontext(),
            _recomputing(blocks) if recomputes else nullcontext(),
        ):
            logits = _label_logits(model, row, _arguments(model, row, vision))
        loss = F.cross_entropy(logits.float(), row.labels_L.to(device), reduction="sum")
        del logits  # the backward pass needs their memory
        if torch.is_grad_enabled() and not loss.requires_grad:  # Text skips an encoder's adapter.
            loss = loss + 0 * sum(each.sum() for each in model.parameters() if each.requires_grad)
        yield loss


def mean_loss(
    model: nn.Module,
    examples: Sequence[Example],
    dtype: torch.dtype = torch.float32,
    vision: Vision | None = None,
) -> float:
    """Evaluate a causal language model, and return its mean loss over all labelled tokens."""
    with eval_mode(model):
        return math.fsum(map(float, summed_losses(model, examples, dtype, vision))) / count_labels(
            examples
        )


def _arguments(model: Any, row: MicroBatch, vision: Vision | None) -> dict[str, Any]:
    tokens_T = row.tokens_T.to(device_of(model))
    arguments = row_arguments(tokens_T, row.lengths)
    if (example := row.with_images) is None:
        return arguments
    inputs = process_images(vision, example["prompt"], image_files(example))
    if inputs.tokens != tuple(row.tokens_T[: int(row.positions_L[0]) + 1].tolist()):
        raise JobError(
            "An image now takes other tokens than when the data was read. Restore the images and "
            "the model's processor, or start the run again."
        )
    return arguments | inputs.arguments(tokens_T, model.dtype)


def _label_logits(model: nn.Module, row: MicroBatch, arguments: dict[str, Any]) -> Tensor:
    """Return the logits that predict labels, and skip the output layer elsewhere if possible."""
    # Positions count from the end, because prompt tuning puts virtual tokens before the row.
    positions_L = row.positions_L.to(device_of(model)) - len(row.tokens_T)
    if "logits_to_keep" in inspect.signature(base_model(model).forward).parameters:
        logits: Tensor = model(**arguments, logits_to_keep=positions_L).logits[0]
        return logits
    logits = model(**arguments).logits[0]
    return logits[positions_L]


def _hidden_size(model: Any) -> int:
    return int(model.get_input_embeddings().weight.shape[1])


@contextmanager
def _recomputing(blocks: Sequence[nn.Module]) -> Iterator[None]:
    """Keep only the inputs of each block, and compute the rest again in the backward pass."""
    for block in set(blocks):
        block.forward = functools.partial(checkpoint, block.forward, use_reentrant=False)
    try:
        yield
    finally:
        for block in set(blocks):
            del block.forward
