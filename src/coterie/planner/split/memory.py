"""Predicts the peak memory of a stage.

All possible shards are computed at once. A matrix with the suffix _SS has the value of the blocks
from `start` up to `stop` at `[start, stop]`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from coterie.model_split import Generation, ModelSize, Training

Matrix = NDArray[np.float64]
Work = Training | Generation

VALUE_BYTES = 4  # Stages compute in float32.
WEIGHT_BYTES = {32: 4.0, 16: 2.0, 8: 1.0625, 4: 0.5625}  # with the scales of quantised weights
PROCESS_BYTES = 450_000_000  # after importing torch and transformers
RUNTIME_BYTES = 60_000_000  # for kernels, buffers and the slice of a matrix that is converted
LOSS_TOKENS = 64  # whose logits exist at once
PACKED_INPUTS = 512  # The CPU kernel for generation in 16 bits pads rows to a multiple of this.
SAFETY_FACTOR = 1.04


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
        cuts, width = self.size.cuts, self.size.hidden_size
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


def weight_bytes(shards: Shards, bits: int) -> Matrix:
    """Return the size of the weights. Embeddings and the head are not quantised."""
    ends_factor = WEIGHT_BYTES[max(bits, 16)] / WEIGHT_BYTES[bits]
    others_SS = shards.total("params", ends_factor) - shards.total("packed_params", ends_factor)
    return WEIGHT_BYTES[bits] * others_SS + shards.total("packed_bytes")


def stage_bytes(shards: Shards, work: Work, mode: StageMode) -> Matrix:
    """Return the peak memory that a stage needs in addition to its idle process."""
    held_SS = RUNTIME_BYTES + weight_bytes(shards, mode.bits)
    if isinstance(work, Training):
        values_SS = _state_values(shards, work) + _activation_values(shards, mode)
    else:
        cached = (block.cached_values(work.context_tokens) for block in shards.size.blocks)
        values_SS = shards.summed([work.context_tokens * each + fixed for each, fixed in cached])
        values_SS += work.batch_tokens * (shards.largest("saved_values") + shards.extra_values)
        held_SS += _padding_bytes(shards, mode.bits)
    running_SS = held_SS + VALUE_BYTES * (values_SS + shards.total("adapter_params"))
    return np.asarray(np.maximum(running_SS, _loading_bytes(shards, mode.bits)))


def _loading_bytes(shards: Shards, bits: int) -> Matrix | float:
    """Return the peak while the first and largest tensor is converted, such as a huge table."""
    if bits <= shards.size.stored_bits or any(shards.size.packed):
        return 0.0
    return RUNTIME_BYTES + shards.largest_tensor * (bits + shards.size.stored_bits) / 8


def _padding_bytes(shards: Shards, bits: int) -> Matrix | float:
    """Estimate what packing adds to 16-bit matrices, most of which read the hidden state."""
    size = shards.size
    each_bytes = WEIGHT_BYTES[16] * (-size.hidden_size % PACKED_INPUTS) / size.hidden_size
    if bits == 16:
        return each_bytes * (shards.total("params") - shards.total("packed_params"))
    return each_bytes * size.ends.params if bits < 16 and shards.has_ends else 0.0


def _state_values(shards: Shards, work: Training) -> Matrix:
    """Count the gradients, the optimizer's state, and the temporary values of its step."""
    if not work.trains_all:
        return (1 + work.optimizer_values) * shards.total("adapter_params")
    temporary = 2 * shards.largest_tensor
    return (1 + work.optimizer_values) * shards.total("params") + temporary


def _activation_values(shards: Shards, mode: StageMode) -> Matrix:
    size, block_values = shards.size, shards.largest("saved_values")
    if mode.recomputes:
        rows_SS: Matrix | float = shards.largest("saved_row_values")
        hidden_values = size.cuts[len(size.blocks)]
        kept_SS = mode.num_in_flight * hidden_values * shards.num_blocks + block_values
    else:
        rows_SS = mode.num_in_flight * shards.total("saved_row_values")
        kept_SS = mode.num_in_flight * shards.total("saved_values")
    kept_SS = kept_SS + (mode.num_in_flight + 1) * shards.extra_values  # with one gradient
    logits = shards.has_ends * 3 * min(mode.num_tokens, LOSS_TOKENS) * size.vocabulary_size
    return mode.num_tokens * (kept_SS + block_values / 2) + rows_SS + logits


def fits_whole(size: ModelSize, work: Work, memory_bytes: int) -> bool:
    """Return whether an agent can load the whole model with `from_pretrained` and use it.

    Loading maps the model's files beside its float32 weights. Training all weights also keeps a
    copy for synchronisation, and one of the whole state while it is saved.
    """
    mode, extra_bytes = StageMode(32), size.file_bytes
    if isinstance(work, Training):
        mode = StageMode(32, True, work.longest_tokens)
        if work.trains_all:
            extra_bytes = VALUE_BYTES * size.params * (3 + work.optimizer_values)
    extra_bytes += VALUE_BYTES * size.encoder_params
    needed_bytes = PROCESS_BYTES + stage_bytes(Shards(size, True), work, mode)[0, -1] + extra_bytes
    return bool(SAFETY_FACTOR * needed_bytes <= memory_bytes)
