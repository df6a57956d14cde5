"""Rounds a matrix to 8-bit or 4-bit integers, without calibration data."""

from __future__ import annotations

from torch import Tensor

from coterie.llm.integer_matrix import IntegerMatrix, pack_codes

ROUNDING_VERSION = 0  # Cached weights of another version are converted again.
BLOCK_SIZES = {4: (64, 32, 16), 8: (128, 64, 32, 16)}  # in the order of preference


def block_size(num_columns: int, bits: int) -> int | None:
    """Return the size of a matrix's blocks, or None if no size divides its rows."""
    return next((size for size in BLOCK_SIZES[bits] if num_columns % size == 0), None)


def round_matrix(weight_OI: Tensor, bits: int) -> IntegerMatrix:
    """Round a matrix that has a `block_size`. Each row is rounded independently of the others."""
    size, middle = block_size(weight_OI.shape[1], bits), 2 ** (bits - 1)
    assert size is not None
    values = weight_OI.float().reshape(len(weight_OI), -1, size)
    scales = (values.abs().amax(2) / (middle - 1)).clamp(min=1e-30)
    return IntegerMatrix(bits, pack_codes((values / scales[..., None]).round() + middle, bits), scales)
