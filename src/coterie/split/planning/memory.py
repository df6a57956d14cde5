"""Predicts the peak memory of a stage.

All possible shards are computed at once. A matrix with the suffix _SS has the value of the blocks
from `start` up to `stop` at `[start, stop]`.
"""

from __future__ import annotations

import numpy as np

from coterie.llm.training.step_memory import (
    GPU_SLICE_VALUES,
    SAFETY_FACTOR,
    WEIGHT_BYTES,
    Matrix,
    Shards,
    StageMode,
    chunk_tokens,
    gpu_training_bytes,
    weight_bytes,
)
from coterie.model_split import Generation, ModelSize, Training

__all__ = ["SAFETY_FACTOR", "WEIGHT_BYTES", "Matrix", "Shards", "StageMode"]

Work = Training | Generation

VALUE_BYTES = 4  # of float32, which also bounds the activations of a CPU that trains in 16 bits
PROCESS_BYTES = 450_000_000  # after importing torch and transformers
RUNTIME_BYTES = 60_000_000  # for kernels, buffers and the slice of a matrix that is converted
KERNEL_BYTES = 40_000_000  # for the library that multiplies by integers
PACKED_PART_BYTES, PACKING_COPIES = 32_000_000, 2  # of the integers that are packed at once
LOSS_TOKENS = 64  # whose logits exist at once
PACKED_INPUTS = 512  # The CPU kernel for generation in 16 bits pads rows to a multiple of this.
INTEGER_BYTES = {8: 1.0625, 4: 0.625}  # for a weight in a block of the usual size
NUM_EXCHANGED_VECTORS = 2  # that an agent with peers keeps on its GPU
# To compare weights with its peers, it copies a slab of them, and widens that to 64 bits.
CHECKED_VALUES, CHECKED_VALUE_BYTES = 1 << 22, 16


def stage_bytes(shards: Shards, work: Work, mode: StageMode) -> Matrix:
    """Return the peak memory that a stage needs in addition to its idle process."""
    if mode.gpu_bits and isinstance(work, Training):
        return gpu_training_bytes(shards, work, mode)
    held_SS = RUNTIME_BYTES + weight_bytes(shards, mode.bits)
    if isinstance(work, Training):
        values_SS = _state_values(shards, work) + _activation_values(shards, mode)
        held_SS += _cast_bytes(shards, work, mode)
    else:
        cached = (block.cached_values(work.context_tokens) for block in shards.size.blocks)
        values_SS = shards.summed([work.context_tokens * each + fixed for each, fixed in cached])
        values_SS += work.batch_tokens * (shards.largest("saved_values") + shards.extra_values)
        if holds_integers(shards.size, work):
            return _integer_stage_bytes(shards, mode, values_SS)
        held_SS += 0.0 if mode.gpu_bits else _padding_bytes(shards, mode.bits)
    running_SS = held_SS + VALUE_BYTES * (values_SS + shards.total("adapter_params"))
    return np.asarray(np.maximum(running_SS, _loading_bytes(shards, mode.bits)))


def holds_integers(size: ModelSize, work: Work) -> bool:
    """Return whether the weights are integers, which kernels multiply directly."""
    if not isinstance(work, Generation):
        return False
    return size.has_integers or (work.uses_integers and work.bits in INTEGER_BYTES)


def integer_bytes(shards: Shards, bits: int) -> Matrix:
    """Return the size of weights that are held as integers. Rounding gives the ends 8 bits."""
    size = shards.size
    field = f"bytes_in_{bits}_bits"
    if size.has_integers:
        return weight_bytes(shards, bits)
    blocks = [getattr(each, field) or each.params * INTEGER_BYTES[bits] for each in size.blocks]
    ends_bytes: float = getattr(size.ends, field) or size.ends.params * INTEGER_BYTES[8]
    return shards.summed(blocks) + shards.has_ends * ends_bytes


def _integer_stage_bytes(shards: Shards, mode: StageMode, values_SS: Matrix) -> Matrix:
    """Return the peak of rounding, packing or generating, which happen one after another."""
    size = shards.size
    largest_SS = shards.largest_tensor
    held_SS = integer_bytes(shards, mode.bits) + VALUE_BYTES * shards.total("adapter_params")
    if mode.gpu_bits:  # Tied embeddings stay beside the packed head, and slices may be expanded.
        held_SS += shards.has_ends * size.ends.largest_params * INTEGER_BYTES[8]
        slices_SS = 2 * np.minimum(largest_SS, GPU_SLICE_VALUES)
        return np.asarray(RUNTIME_BYTES + held_SS + VALUE_BYTES * (values_SS + slices_SS))
    # A dense block is packed at once, but experts and the head are packed in parts.
    blocks_bytes = np.diagonal(integer_bytes(Shards(size, False), mode.bits), 1)
    is_dense = np.array([each.params == each.active_params for each in size.blocks])
    part_bytes = np.max(blocks_bytes * is_dense, initial=PACKED_PART_BYTES)
    packing_SS = PACKING_COPIES * np.minimum(held_SS, part_bytes)
    running_SS = KERNEL_BYTES + held_SS + np.maximum(VALUE_BYTES * values_SS, packing_SS)
    rounding_SS = (not size.has_integers) * largest_SS * (INTEGER_BYTES[8] + size.stored_bits / 8)
    return np.asarray(RUNTIME_BYTES + np.maximum(running_SS, rounding_SS))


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
    temporary = 0.0 if work.is_optimizer_fused else 2 * shards.largest_tensor
    saved_SS = work.saved_state_values * shards.total("compact_params")
    return (1 + work.optimizer_values) * shards.total("params") - saved_SS + temporary


def _cast_bytes(shards: Shards, work: Training, mode: StageMode) -> Matrix | float:
    """Return the size of the 16-bit copies of trained weights that backward passes need."""
    if not work.trains_all or mode.cpu_bits == 32:
        return 0.0
    if mode.recomputes:
        return WEIGHT_BYTES[16] * shards.largest("params")
    return WEIGHT_BYTES[16] * mode.num_in_flight * shards.total("params")


def _activation_values(shards: Shards, mode: StageMode) -> Matrix:
    size = shards.size
    block_values = shards.largest("saved_values")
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


def computed_bits(work: Work, gpu_bits: int) -> int:
    """Return the bits in which a GPU computes some work, given its default. A CPU has 0."""
    return gpu_bits and ((isinstance(work, Training) and work.compute_bits) or gpu_bits)


def fits_whole(
    size: ModelSize, work: Work, memory_bytes: int, gpu_bits: int = 0, has_peers: bool = False
) -> bool:
    """Return whether an agent can load the whole model and use it."""
    return whole_bytes(size, work, gpu_bits, has_peers) <= memory_bytes


def whole_bytes(size: ModelSize, work: Work, gpu_bits: int = 0, has_peers: bool = False) -> float:
    """Return the memory with which an agent can load the whole model and use it."""
    if gpu_bits := computed_bits(work, gpu_bits):
        return float(SAFETY_FACTOR * _whole_gpu_bytes(size, work, gpu_bits, has_peers))
    return float(SAFETY_FACTOR * _whole_cpu_bytes(size, work))


def _whole_cpu_bytes(size: ModelSize, work: Work) -> float:
    """Loading maps the model's files beside its float32 weights, unless a server has `bits`."""
    mode = StageMode(32)
    extra_bytes = size.file_bytes
    if isinstance(work, Generation) and work.bits:
        mode = StageMode(work.bits)
        extra_bytes = 0.0
    if isinstance(work, Training):
        mode = StageMode(32, True, work.longest_tokens)
        if work.trains_all:
            extra_bytes = VALUE_BYTES * size.params + saving_bytes(size, work)
        num_logits = min(work.longest_tokens, chunk_tokens(size.vocabulary_size, VALUE_BYTES, True))
        extra_bytes += 3 * VALUE_BYTES * max(0, num_logits - LOSS_TOKENS) * size.vocabulary_size
    extra_bytes += VALUE_BYTES * size.encoder_params
    return float(PROCESS_BYTES + stage_bytes(Shards(size, True), work, mode)[0, -1] + extra_bytes)


def _whole_gpu_bytes(size: ModelSize, work: Work, gpu_bits: int, has_peers: bool) -> float:
    shards = Shards(size, True)
    bits = gpu_bits
    if isinstance(work, Generation):
        needed_bytes = stage_bytes(shards, work, StageMode(work.bits or bits, gpu_bits=bits))[0, -1]
        return float(needed_bytes + size.encoder_params * bits / 8)
    bits = 32 if work.trains_all else gpu_bits
    mode = StageMode(bits, True, work.longest_tokens, gpu_bits=gpu_bits)
    trained = shards.total("params" if work.trains_all else "adapter_params")[0, -1]
    extra_bytes = has_peers * NUM_EXCHANGED_VECTORS * VALUE_BYTES * trained
    extra_bytes += has_peers * CHECKED_VALUE_BYTES * min(trained, CHECKED_VALUES)
    extra_bytes += size.encoder_params * bits / 8
    return float(gpu_training_bytes(shards, work, mode)[0, -1] + extra_bytes)


def saving_bytes(size: ModelSize, work: Training) -> float:
    """Return the main memory for the copy of a whole model's state, from which it is saved."""
    num_values = size.params * (2 + work.optimizer_values)
    num_values -= work.saved_state_values * size.compact_params
    return work.trains_all * VALUE_BYTES * num_values
