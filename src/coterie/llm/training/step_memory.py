"""Predicts the memory of a training step on a GPU, and chooses micro-batches that fit into it.

The planner and the agents share these functions, so no torch is imported. All possible shards are
computed at once. A matrix with the suffix _SS has the value of the blocks from `start` up to `stop`
at `[start, stop]`.
"""

from __future__ import annotations

import bisect
from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from coterie.model_split import ModelSize, Training

Matrix = NDArray[np.float64]

WEIGHT_BYTES = {32: 4.0, 16: 2.0, 8: 1.0625, 4: 0.5625}  # with the scales of quantised weights
SAFETY_FACTOR = 1.04
# Larger micro-batches take more memory, and their matrix products are no faster. A small model
# gets more tokens on a GPU, because launches would take longer than its kernels.
CPU_TOKENS = 512
GPU_TOKENS = 2048
MIN_BLOCK_WORK = 1 << 37  # parameters times tokens; with less, a GPU waits for a block's launches
MIN_KEPT_TOKENS = 512  # On a GPU, recomputation costs less than micro-batches smaller than this.
MIN_ROW_TOKENS = 64
MAX_EXAMPLE_TOKENS = 1 << 20
CPU_SLICE_VALUES, GPU_SLICE_VALUES = 1 << 20, 1 << 24  # of a matrix that are converted at once
CHUNK_BYTES, MIN_CHUNK_TOKENS = 1 << 26, 16  # of the logits that exist at once
BUSY_CHUNK_TOKENS = 320  # With fewer, a GPU reads the head longer than it computes with it.
# The temporary values of a block, as a fraction of its saved ones.
FULL_TRANSIENT = 0.25
LORA_TRANSIENT = 0.45
SCORE_BYTES = 6  # for a pair of tokens: the softmax in float32, and its cast
NUM_HIDDEN_COPIES = 3  # of the input and the output of a shard
SLICE_COPIES = 4  # A slice is expanded through temporary ones, while the last one still exists.


@dataclass(frozen=True)
class Shards:
    """All shards of a model, either with its ends or without them."""

    size: ModelSize
    has_ends: bool

    def total(self, field: str, ends_factor: float = 1.0) -> Matrix:
        """Sum a field of `PartSize` over each shard."""
        ends = self.has_ends * ends_factor * float(getattr(self.size.ends, field))
        return self.summed([getattr(block, field) for block in self.size.blocks]) + ends

    def summed(self, by_block: Sequence[float]) -> Matrix:
        """Sum a value over the blocks of each shard."""
        sums = np.cumsum([0.0, *by_block])
        return np.asarray(np.maximum(0.0, sums[None, :] - sums[:, None]))

    def largest(self, field: str) -> float:
        """Return the largest value of a field of `PartSize` that a shard can contain."""
        parts = (*self.size.blocks, self.size.ends) if self.has_ends else self.size.blocks
        return max(float(getattr(part, field)) for part in parts)

    @property
    def largest_tensor(self) -> Matrix:
        """The number of values in the largest parameter of each shard."""
        sizes = [0.0, *(block.largest_params for block in self.size.blocks)]
        held_SS = np.maximum.accumulate(np.where(self.num_blocks > 0, sizes, 0.0), axis=1)
        return np.asarray(np.maximum(held_SS, self.has_ends * self.size.ends.largest_params))

    @property
    def num_blocks(self) -> Matrix:
        """The number of blocks in each shard, which is negative below the diagonal."""
        edges = np.arange(len(self.size.blocks) + 1.0)
        return edges[None, :] - edges[:, None]

    @property
    def is_valid(self) -> NDArray[np.bool_]:
        """Whether each shard holds something, and begins and ends at a valid cut."""
        is_cut = np.isin(np.arange(len(self.size.blocks) + 1), [*self.size.cuts])
        return (self.num_blocks >= (0 if self.has_ends else 1)) & is_cut[:, None] & is_cut[None, :]

    @property
    def extra_values(self) -> Matrix:
        """The values per token that each shard receives and sends besides one of `hidden_size`."""
        cuts = self.size.cuts
        width = self.size.hidden_size
        extra = np.array([cuts.get(n, width) - width for n in range(len(self.size.blocks) + 1)])
        embedded = self.has_ends * extra[0]
        return np.asarray(np.maximum(0.0, extra[:, None] + extra[None, :] + embedded))


@dataclass(frozen=True)
class StageMode:
    """How a stage stores its weights and activations."""

    bits: int
    recomputes: bool = False
    num_tokens: int = 0  # in a micro-batch
    num_in_flight: int = 1
    gpu_bits: int = 0  # in which a GPU computes, or 0 on a CPU
    cpu_bits: int = 32  # in which a CPU trains


@dataclass(frozen=True)
class RowLimits:
    """The sizes that bound the memory of a whole model's passes."""

    max_tokens: int  # of a micro-batch, unless one example is longer
    max_kept_tokens: float  # Longer micro-batches recompute their activations.
    max_chunk_tokens: int = MAX_EXAMPLE_TOKENS


def weight_bytes(shards: Shards, bits: int) -> Matrix:
    """Return the size of the weights. Embeddings and the head are not quantised."""
    ends_factor = WEIGHT_BYTES[max(bits, 16)] / WEIGHT_BYTES[bits]
    others_SS = shards.total("params", ends_factor) - shards.total("packed_params", ends_factor)
    return WEIGHT_BYTES[bits] * others_SS + shards.total("packed_bytes")


def chunk_tokens(vocabulary_size: int, value_bytes: int, is_large: bool) -> int:
    """Return the number of tokens whose logits exist at once.

    Each chunk reads the whole head, so chunks are larger if it is trained or is on a CPU.

    >>> [chunk_tokens(size, value_bytes=2, is_large=False) for size in (152_000, 49_152)]
    [220, 341]
    """
    num_tokens = (1 + is_large) * CHUNK_BYTES // (value_bytes * vocabulary_size)
    if not is_large and num_tokens >= 2 * BUSY_CHUNK_TOKENS:  # Half as many are as fast.
        num_tokens //= 2
    return max(MIN_CHUNK_TOKENS, num_tokens)


def gpu_training_bytes(shards: Shards, work: Training, mode: StageMode) -> Matrix:
    """Return the peak of the tensors in a step: during the loss, a block or the optimizer."""
    trained_SS = 4 * shards.total("params" if work.trains_all else "adapter_params")
    bits = 32 if work.trains_all else min(mode.bits, mode.gpu_bits)
    held_SS = (
        weight_bytes(shards, bits) + (work.optimizer_values + (not work.trains_all)) * trained_SS
    )
    held_SS -= 4 * work.saved_state_values * shards.total("compact_params")
    kept_SS, block_bytes = _activation_bytes(shards, work, mode)
    # A step of long examples may need a second micro-batch, beside the gradients of the first.
    most_tokens = max(work.step_tokens, work.num_examples * work.longest_tokens)
    kept_SS = kept_SS + (most_tokens > mode.num_tokens) * trained_SS
    in_block_SS = np.maximum(kept_SS, trained_SS) + (shards.num_blocks > 0) * block_bytes
    in_loss_SS = kept_SS + shards.has_ends * _loss_bytes(shards.size, work, mode)
    passes_SS = np.maximum(in_block_SS + _slice_bytes(shards.size, bits, mode), in_loss_SS)
    # An optimizer that is not fused computes the temporary values of all parameters at once.
    has_temporaries = work.optimizer_values > 1 and not work.is_optimizer_fused
    update_SS = (1 + has_temporaries) * trained_SS
    peak_SS = np.maximum(passes_SS, update_SS)
    return np.asarray(held_SS + peak_SS)


def _activation_bytes(shards: Shards, work: Training, mode: StageMode) -> tuple[Matrix, float]:
    """Return what the micro-batches in flight keep, and what the pass through one block adds."""
    size = shards.size
    is_mixed = mode.gpu_bits == 16
    score_bytes = SCORE_BYTES * min(mode.num_tokens, work.longest_tokens)
    token_bytes = [
        (2 * (each.saved_values + each.mixed_values) if is_mixed else 4 * each.saved_values)
        + score_bytes * each.score_heads
        for each in size.blocks
    ]
    casts_weights = is_mixed and work.trains_all
    block_bytes = [
        mode.num_tokens * per_token + 4 * each.saved_row_values + 2 * casts_weights * each.params
        for each, per_token in zip(size.blocks, token_bytes, strict=True)
    ]
    hidden_bytes = mode.num_tokens * (2 if is_mixed and not work.trains_all else 4)
    fraction = FULL_TRANSIENT if work.trains_all else LORA_TRANSIENT
    passing_bytes = fraction * mode.num_tokens * max(token_bytes)
    kept_SS = shards.summed(block_bytes)
    if mode.recomputes:
        kept_SS = hidden_bytes * size.cuts[len(size.blocks)] * np.maximum(0, shards.num_blocks)
        passing_bytes += max(block_bytes)
    ends_SS = hidden_bytes * (NUM_HIDDEN_COPIES * size.hidden_size + 2 * shards.extra_values)
    return mode.num_in_flight * (kept_SS + ends_SS), passing_bytes


def _loss_bytes(size: ModelSize, work: Training, mode: StageMode) -> float:
    value_bytes = mode.gpu_bits // 8
    num_labels = work.label_fraction * mode.num_tokens
    num_tokens = min(num_labels, chunk_tokens(size.vocabulary_size, value_bytes, work.trains_all))
    num_logits = num_tokens * size.vocabulary_size
    is_mixed = value_bytes == 2
    logits_bytes = num_logits * (12 if num_tokens == num_labels else 8 + 2 * is_mixed)
    hidden_bytes = (4 * mode.num_tokens + 2 * value_bytes * num_labels) * size.hidden_size
    if not work.trains_all:
        return hidden_bytes + logits_bytes
    # A trained head has its cast, the gradient of a chunk, and the sum of these gradients.
    head = min(size.vocabulary_size * size.hidden_size, size.ends.params)
    sum_bytes = 4 * head * (num_tokens < num_labels)
    backward_bytes = 2 * value_bytes * num_logits + 4 * head
    return hidden_bytes + sum_bytes + 2 * is_mixed * head + max(logits_bytes, backward_bytes)


def _slice_bytes(size: ModelSize, bits: int, mode: StageMode) -> float:
    """Return the memory in which a product expands a part of a compact matrix."""
    if bits == mode.gpu_bits and not any(size.packed):
        return 0.0
    num_values = min(GPU_SLICE_VALUES, max(each.largest_params for each in size.blocks))
    return SLICE_COPIES * num_values * mode.gpu_bits / 8


def choose_row_limits(
    size: ModelSize, work: Training, gpu_bits: int, room_bytes: float
) -> RowLimits:
    """Choose micro-batches that fit on a GPU and fill it, if possible without recomputation."""
    shards = Shards(size, has_ends=True)
    mode = StageMode(work.bits or gpu_bits, gpu_bits=gpu_bits)

    def most_tokens(recomputes: bool) -> int:
        def exceeds(num_tokens: int) -> bool:
            tried = replace(mode, recomputes=recomputes, num_tokens=num_tokens)
            return bool(SAFETY_FACTOR * gpu_training_bytes(shards, work, tried)[0, -1] > room_bytes)

        return bisect.bisect_left(range(1, MAX_EXAMPLE_TOKENS), True, key=exceeds)

    num_kept = most_tokens(recomputes=False)
    num_fitting = num_kept if num_kept >= MIN_KEPT_TOKENS else most_tokens(recomputes=True)
    # With powers of two, small changes of the free memory rarely change how examples are packed.
    max_tokens = 1 << max(MIN_ROW_TOKENS, num_fitting).bit_length() - 1
    block_params = sum(each.active_params for each in size.blocks) // len(size.blocks)
    busy_tokens = max(GPU_TOKENS, MIN_BLOCK_WORK // max(1, block_params))
    return RowLimits(min(busy_tokens, max_tokens), num_kept)
