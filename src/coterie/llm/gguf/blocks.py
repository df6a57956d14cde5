"""Turns the blocks of GGUF's tensor types into integer matrices, exactly where that is possible.

Each decoder receives one stored block in each row of `data`. A block of the K types has 256 values
in groups of 16 or 32, and a small integer for each group, which multiplies the block's scale.

The kernels multiply integers of 4 or 8 bits, so codes of other widths are widened. For example,
Q3_K grows from 3.4 to 6 bits per weight, and Q6_K from 6.6 to 10.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor

from coterie.llm.gguf.file import UnsupportedError
from coterie.llm.quantization.integer_matrix import IntegerMatrix, pack_codes, unpack_codes
from coterie.llm.quantization.integer_rounding import round_blocks

if TYPE_CHECKING:
    from gguf import GGMLQuantizationType

FLOAT_TYPES = {"F32": torch.float32, "F16": torch.float16, "BF16": torch.bfloat16}


class _Decoded(NamedTuple):
    """Values of the form `(code - zero) * scale + offset`."""

    bits: int
    codes: Tensor
    zero: int
    scales: Tensor
    offsets: Tensor | None = None


def float_rows(kind: GGMLQuantizationType, rows: Tensor) -> Tensor:
    """Return the values of stored rows in floating point."""
    from gguf import quants

    if kind.name in FLOAT_TYPES:
        return rows.view(FLOAT_TYPES[kind.name])
    try:
        return torch.from_numpy(quants.dequantize(rows.numpy(), kind))
    except NotImplementedError:
        raise UnsupportedError(f"tensors of the type {kind.name}") from None


def rounded_bits(kind: GGMLQuantizationType) -> int | None:
    """Return the bits to which a type is rounded again, or None if it keeps its values."""
    from gguf import GGML_QUANT_SIZES

    if kind.name in _DECODERS or kind.name in FLOAT_TYPES:
        return None
    block_size, block_bytes = GGML_QUANT_SIZES[kind]
    return 4 if 8 * block_bytes < 4 * block_size else 8


def integer_rows(kind: GGMLQuantizationType, rows: Tensor) -> IntegerMatrix:
    """Return quantized rows as a matrix whose format depends only on their type and width."""
    from gguf import GGML_QUANT_SIZES

    if bits := rounded_bits(kind):
        rounded = round_blocks(float_rows(kind, rows), bits)
        return _widened(rounded, bits, rounded.block_size, rounded.offsets is not None)
    data = rows.view(-1, GGML_QUANT_SIZES[kind][1])
    bits, codes, zero, scales, offsets = _DECODERS[kind.name](data)
    scales = scales.reshape(len(rows), -1)
    codes = pack_codes((codes + (2 ** (bits - 1) - zero)).view(*scales.shape, -1), bits)
    offsets = None if offsets is None else offsets.reshape(scales.shape)
    return IntegerMatrix(bits, codes, scales, None, offsets)


def joined(parts: Sequence[IntegerMatrix]) -> IntegerMatrix:
    """Put matrices below each other, in a format that holds the values of all of them."""
    bits = max(each.bits for each in parts)
    size = min(each.block_size for each in parts)
    if len({(each.bits, each.block_size, *each.tensors) for each in parts}) > 1:
        parts = [_widened(each, bits, size, has_offsets=True) for each in parts]
    tensors = {name: torch.cat([each.tensors[name] for each in parts]) for name in parts[0].tensors}
    return IntegerMatrix(bits, **tensors)


def _widened(matrix: IntegerMatrix, bits: int, size: int, has_offsets: bool) -> IntegerMatrix:
    """Return the same values with float32 scales, and with offsets in place of zero points."""
    middle = 2 ** (matrix.bits - 1)
    scales = matrix.scales.float()
    codes = unpack_codes(matrix.codes, matrix.bits) + (2 ** (bits - 1) - middle)
    offsets = torch.zeros_like(scales) if matrix.offsets is None else matrix.offsets.float()
    if matrix.zero_points is not None:
        has_offsets = True
        offsets = offsets + (middle - matrix.zero_points.float()) * scales
    scales, offsets = (x.repeat_interleave(matrix.block_size // size, 1) for x in (scales, offsets))
    codes = pack_codes(codes.view(*scales.shape, size), bits)
    return IntegerMatrix(bits, codes, scales, None, offsets if has_offsets else None)


def _half(data: Tensor, start: int) -> Tensor:
    return data[:, start : start + 2].contiguous().view(torch.float16)


def _fields(data: Tensor, bits: int, run_bytes: int) -> Tensor:
    """Unpack small integers. The lowest bits of a run of bytes come first, then the next ones."""
    runs = data.reshape(len(data), -1, run_bytes)
    return torch.stack([runs >> n for n in range(0, 8, bits)], 2).flatten(1) & ((1 << bits) - 1)


def _five_bits(data: Tensor) -> Tensor:
    return _fields(data[:, 4:], 4, 16) | _fields(data[:, :4], 1, 1) << 4


def _centered(bits: int, codes: Tensor, zero: int, scales: Tensor, minima: Tensor) -> _Decoded:
    """Describe `code * scale + minimum`. Small offsets keep the errors of integer kernels low."""
    return _Decoded(bits, codes, zero, scales, minima.float() + zero * scales.float())


def _looked_up(type_name: str, data: Tensor, scales: Tensor) -> _Decoded:
    from gguf import quants

    codes = (torch.tensor(getattr(quants, type_name).kvalues) + 128).to(torch.uint8)
    return _Decoded(8, codes.index_select(0, _fields(data, 4, 16).flatten().int()), 128, scales)


def _q2_k(data: Tensor) -> _Decoded:
    scales = _half(data, 80).float() * (data[:, :16] & 15)
    minima = -_half(data, 82).float() * (data[:, :16] >> 4)
    return _centered(4, _fields(data[:, 16:80], 2, 32), 2, scales, minima)


def _q3_k(data: Tensor) -> _Decoded:
    codes = _fields(data[:, 32:96], 2, 32) | _fields(data[:, :32], 1, 32) << 2
    factors = _fields(data[:, 96:104], 4, 8) | _fields(data[:, 104:108], 2, 4) << 4
    return _Decoded(4, codes, 4, _half(data, 108) * (factors.float() - 32))


def _scales_and_minima(data: Tensor) -> tuple[Tensor, Tensor]:
    from gguf import quants

    scales, minima = map(torch.from_numpy, quants.Q4_K.get_scale_min(data[:, 4:16].numpy()))
    return _half(data, 0).float() * scales, -_half(data, 2).float() * minima


def _q5_k(data: Tensor) -> _Decoded:
    codes = _fields(data[:, 48:], 4, 32) | _fields(data[:, 16:48], 1, 32) << 4
    return _centered(8, codes, 16, *_scales_and_minima(data))


def _q6_k(data: Tensor) -> _Decoded:
    codes = _fields(data[:, :128], 4, 64) | _fields(data[:, 128:192], 2, 32) << 4
    return _Decoded(8, codes, 32, _half(data, 208).float() * data[:, 192:208].view(torch.int8))


def _iq4_xs(data: Tensor) -> _Decoded:
    factors = _fields(data[:, 4:8], 4, 1) | _fields(data[:, 2:4], 2, 1) << 4
    return _looked_up("IQ4_NL", data[:, 8:], _half(data, 0) * (factors.float() - 32))


def _mxfp4(data: Tensor) -> _Decoded:
    return _looked_up("MXFP4", data[:, 1:], torch.exp2(data[:, :1].float() - 128))


_DECODERS: dict[str, Callable[[Tensor], _Decoded]] = {
    "Q4_0": lambda x: _Decoded(4, _fields(x[:, 2:], 4, 16), 8, _half(x, 0)),
    "Q4_1": lambda x: _centered(4, _fields(x[:, 4:], 4, 16), 8, _half(x, 0), _half(x, 2)),
    "Q5_0": lambda x: _Decoded(8, _five_bits(x[:, 2:]), 16, _half(x, 0)),
    "Q5_1": lambda x: _centered(8, _five_bits(x[:, 4:]), 16, _half(x, 0), _half(x, 2)),
    "Q8_0": lambda x: _Decoded(8, x[:, 2:] ^ 128, 128, _half(x, 0)),
    "Q2_K": _q2_k,
    "Q3_K": _q3_k,
    "Q4_K": lambda x: _centered(4, _fields(x[:, 16:], 4, 32), 8, *_scales_and_minima(x)),
    "Q5_K": _q5_k,
    "Q6_K": _q6_k,
    "IQ4_NL": lambda x: _looked_up("IQ4_NL", x[:, 2:], _half(x, 0)),
    "IQ4_XS": _iq4_xs,
    "MXFP4": _mxfp4,
}
