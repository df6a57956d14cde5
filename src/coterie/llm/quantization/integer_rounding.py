"""Rounds a matrix to 8-bit or 4-bit integers, without calibration data.

Shape suffixes: O rows, I columns, B blocks, and K values of a block.
"""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor

from coterie.llm.quantization.integer_matrix import IntegerMatrix, pack_codes

ROUNDING_VERSION = 3  # Cached weights of another version are converted again.
BLOCK_SIZES = {4: (64, 32, 16), 8: (128, 64, 32, 16)}  # in the order of preference
SLICE_VALUES = 1 << 18  # fit into a CPU's cache
OUTLIER_RATIO = 16
MAX_OUTLIER_COLUMNS = 16
MIN_SCALE = 1e-30


def block_size(num_columns: int, bits: int) -> int | None:
    """Return the size of a matrix's blocks, or None if no size divides its rows."""
    return next((size for size in BLOCK_SIZES[bits] if num_columns % size == 0), None)


def round_matrix(weight_OI: Tensor, bits: int) -> IntegerMatrix:
    """Round a matrix that has a `block_size`. In 4 bits, columns with outliers stay exact.

    Such columns write the very large activations that attention relies on, so their errors affect
    every later token.
    """
    weight_OI = weight_OI.detach()
    if bits == 8 or not len(columns := _outlier_columns(weight_OI)):
        return round_blocks(weight_OI, bits)
    matrix = round_blocks(weight_OI.index_fill(1, columns, 0), bits)
    return replace(matrix, columns=columns, outliers=weight_OI[:, columns].float())


def _outlier_columns(weight_OI: Tensor) -> Tensor:
    """Return the columns whose largest value is far above the matrix's root mean square."""
    parts = torch.split(weight_OI.flatten(), SLICE_VALUES)
    size = (sum(float(each.float().square().sum()) for each in parts) / weight_OI.numel()) ** 0.5
    peaks_I = torch.maximum(weight_OI.amax(0), -weight_OI.amin(0)).float()
    columns = peaks_I.argsort(descending=True, stable=True)[:MAX_OUTLIER_COLUMNS]
    return columns[peaks_I[columns] > OUTLIER_RATIO * size]


def round_blocks(weight_OI: Tensor, bits: int) -> IntegerMatrix:
    """Round each block of a matrix independently of the others."""
    size = block_size(weight_OI.shape[1], bits)
    assert size is not None
    blocks = weight_OI.detach().reshape(-1, size)
    length = SLICE_VALUES // size
    codes = blocks.new_empty(len(blocks), size * bits // 8, dtype=torch.uint8)
    scales = blocks.new_empty(len(blocks), 1, dtype=torch.float32)
    zero_points = codes.new_full(scales.shape, 2 ** (bits - 1))
    for own in (slice(start, start + length) for start in range(0, len(blocks), length)):
        values_BK = blocks[own].float()
        if bits == 4:
            scales_B1, zero_points[own] = _best_grid(values_BK)
        else:
            scales_B1 = values_BK.abs().amax(1, keepdim=True) / 127
        scales[own] = scales_B1.clamp(min=MIN_SCALE).bfloat16()  # GPU kernels hold them exactly.
        rounded_BK = values_BK.div(scales[own]).round_().add_(zero_points[own].float())
        codes[own] = pack_codes(rounded_BK.clamp_(0, 2**bits - 1), bits)
    shape = len(weight_OI), weight_OI.shape[1] // size
    own_points = zero_points.view(shape) if bits == 4 else None
    return IntegerMatrix(bits, codes.view(*shape, -1), scales.view(shape), own_points)


def _best_grid(values_BK: Tensor) -> tuple[Tensor, Tensor]:
    """Return the best scale and zero point of three grids that end at a block's largest value."""
    low, high = values_BK.amin(1, True).clamp_(max=0), values_BK.amax(1, True).clamp_(min=0)
    peak = torch.maximum(high, -low).clamp_(min=MIN_SCALE)
    trials = []
    usual_steps = (15 * peak / torch.maximum(high - low, peak)).round_()  # from zero to the peak
    for change in (-1, 0, 1):
        num_steps = (usual_steps + change).clamp_(max=15)
        scale, zero = peak / num_steps, torch.where(high > -low, 15 - num_steps, num_steps)
        grid_BK = values_BK.div(scale).round_().add_(zero).clamp_(0, 15).sub_(zero)
        trials.append((grid_BK.mul_(scale).sub_(values_BK).square_().sum(1, True), scale, zero))
    errors, scales, zeros = (torch.cat(each, 1) for each in zip(*trials, strict=True))
    best = errors.argmin(1, keepdim=True)
    return scales.gather(1, best), zeros.gather(1, best)
