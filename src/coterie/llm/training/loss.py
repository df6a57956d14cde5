"""The next-token loss of a causal language model, computed one micro-batch at a time."""

from __future__ import annotations

import functools
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from coterie.config.chat_options import Vision
from coterie.config.task_specs import TEST_LOSS
from coterie.errors import JobError
from coterie.llm.chat.image_inputs import process_images
from coterie.llm.training.attention import is_packed, row_arguments
from coterie.llm.training.chunked_loss import chunked_loss, summed_cross_entropy
from coterie.llm.training.deferred_head import can_defer_head, label_logits, run_to_head
from coterie.llm.training.fused_attention import without_padding
from coterie.llm.training.model_parts import parts_of
from coterie.llm.training.packing import MicroBatch, count_labels, pack
from coterie.llm.training.row_limiter import RowLimiter
from coterie.llm.training.step_memory import CPU_TOKENS, GPU_TOKENS, RowLimits, chunk_tokens
from coterie.llm.training_data.chat_examples import Example, image_files
from coterie.machine.compute.host_copies import to_device
from coterie.machine.compute.precision import autocast
from coterie.machine.compute.torch_device import avoid_cudnn_attention, free_bytes
from coterie.machine.dependencies.torch_modules import device_of, eval_mode
from coterie.runs.comparison import RecordScores

SAVED_PER_HIDDEN = 32  # the values that a block saves for each token, in units of its hidden size
MAX_MEMORY_FRACTION = 0.4  # of free memory, for activations; several agents may share it


def summed_losses(
    model: nn.Module,
    examples: Sequence[Example],
    dtype: torch.dtype = torch.float32,
    vision: Vision | None = None,
    limiter: RowLimiter | None = None,
) -> Iterator[Tensor]:
    """Yield the summed token losses of each micro-batch, computed in the precision `dtype`."""
    avoid_cudnn_attention()
    blocks = parts_of(model).blocks
    limiter = limiter or RowLimiter()
    limits = limiter.limits or _usual_limits(model, len(blocks), dtype)
    for row in pack(examples, limits.max_tokens if is_packed(model) else 0):
        recomputes = torch.is_grad_enabled() and len(row.tokens_T) > limits.max_kept_tokens
        limiter.begin(limits, row, torch.is_grad_enabled() and not recomputes)
        # An image's patches may be padded.
        masks = without_padding() if row.with_images is None else nullcontext()
        with masks, _recomputing(blocks) if recomputes else nullcontext():
            loss = _row_loss(model, row, _arguments(model, row, vision), dtype, limits)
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


def example_losses(
    model: nn.Module, examples: Sequence[Example], vision: Vision | None = None
) -> RecordScores:
    """Return the mean loss of each example, with its number of labelled tokens as its weight."""
    losses = [mean_loss(model, [each], vision=vision) for each in examples]
    return RecordScores({TEST_LOSS: losses}, {TEST_LOSS: [count_labels([e]) for e in examples]})


def _arguments(model: Any, row: MicroBatch, vision: Vision | None) -> dict[str, Any]:
    tokens_T = to_device(row.tokens_T, device_of(model))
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


def _row_loss(
    model: Any, row: MicroBatch, arguments: dict[str, Any], dtype: torch.dtype, limits: RowLimits
) -> Tensor:
    device = device_of(model)
    head = parts_of(model).head
    # Positions count from the end, because prompt tuning puts virtual tokens before the row.
    positions_L = to_device(row.positions_L - len(row.tokens_T), device)
    labels_L = to_device(row.labels_L, device)
    trains_head = head is not None and any(each.requires_grad for each in head.parameters())
    vocabulary_size = len(model.get_input_embeddings().weight)
    size = chunk_tokens(vocabulary_size, dtype.itemsize, trains_head or device.type == "cpu")
    size = min(size, limits.max_chunk_tokens)
    with autocast(device, dtype):
        if len(labels_L) <= size or not can_defer_head(model):
            return summed_cross_entropy(label_logits(model, arguments, positions_L), labels_L)
        hidden, logits_of = run_to_head(model, arguments, positions_L)
    trained = [each for each in parts_of(model).outer_parameters if each.requires_grad]

    def logits_in_precision(chunk: Tensor) -> Tensor:
        with autocast(device, dtype):
            return logits_of(chunk)

    return chunked_loss(logits_in_precision, hidden, labels_L, trained, size)


def _usual_limits(model: Any, num_blocks: int, dtype: torch.dtype) -> RowLimits:
    """Return limits that need no plan, because they leave most of the free memory unused."""
    device = device_of(model)
    width = model.get_input_embeddings().weight.shape[1]
    token_bytes = num_blocks * width * SAVED_PER_HIDDEN * dtype.itemsize
    max_kept_tokens = MAX_MEMORY_FRACTION * free_bytes(device.type) / max(1, token_bytes)
    return RowLimits(CPU_TOKENS if device.type == "cpu" else GPU_TOKENS, max_kept_tokens)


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
