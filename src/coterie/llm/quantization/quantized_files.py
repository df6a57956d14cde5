"""Finds and reads the groups of tensors in which a quantized checkpoint stores one weight."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

from coterie.data.pretrained.weights_files import TensorInfo
from coterie.llm.quantization.frozen import FrozenWeight
from coterie.llm.quantization.integer_matrix import IntegerMatrix
from coterie.llm.quantization.quantized import BITSANDBYTES, FP8, GGUF, MXFP4, Quantization
from coterie.llm.quantization.quantized_matrix import ScaledCodes, fusible, transposed

Read = Callable[[str], Tensor]

MXFP4_BLOCK = 32
E2M1_MAGNITUDES = (0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0)
# The names of a weight's tensors by their roles. {w} is the weight's name, {m} is its module's,
# and {p} is that of the module's parent, which holds the scale of a table in several parts.
PART_NAMES: dict[str, dict[str, tuple[str, ...]]] = {
    BITSANDBYTES: {
        "codes": ("{w}",),
        "scales": ("{w}.absmax", "{m}.SCB"),
        "table": ("{w}.quant_map",),
        "state": ("{w}.quant_state.bitsandbytes__nf4", "{w}.quant_state.bitsandbytes__fp4"),
        "outer_scales": ("{w}.nested_absmax",),
        "outer_table": ("{w}.nested_quant_map",),
        "order": ("{m}.weight_format",),
    },
    FP8: {
        "codes": ("{w}",),
        "scales": (
            *("{p}.weight_scale", "{m}.scale", "{m}.qscale_weight"),
            *("{w}_scale", "{w}_scale_inv"),
        ),
        # Activations stay in floating point, so this scale is never read.
        "input_scale": (
            *("{w}_activation_scale", "{m}.activation_scale"),
            *("{m}.input_scale", "{m}.qscale_act"),
        ),
    },
    MXFP4: {"codes": ("{w}_blocks",), "scales": ("{w}_scales",)},
    GGUF: {
        "codes": ("{w}.codes4", "{w}.codes8", "{w}.transposed4", "{w}.transposed8"),
        "scales": ("{w}.scales",),
        "offsets": ("{w}.offsets",),
    },
}


@dataclass(frozen=True)
class PackedWeight:
    """The stored tensors of one quantized weight."""

    quantization: Quantization
    parts: Mapping[str, str]  # their names by their roles

    def shape(self, index: Mapping[str, TensorInfo], width: int) -> tuple[int, ...]:
        """Return the weight's shape. `width` is used if the index does not reveal it."""
        dtype, shape = codes = index[self.parts["codes"]]
        if self.quantization.method == MXFP4:
            return (*shape[:-3], shape[-2] * MXFP4_BLOCK, shape[-3])
        if self.quantization.method == GGUF:
            bits, is_transposed = self._integer_layout
            sides = shape[-3], shape[-2] * shape[-1] * 8 // bits
            return (*shape[:-3], *(sides[::-1] if is_transposed else sides))
        if "state" in self.parts:
            return 2 * codes.num_bytes // width, width
        has_pairs = self.quantization.method == FP8 and dtype == torch.int8
        return (*shape[:-1], 2 * shape[-1]) if has_pairs else shape

    @property
    def exact_dtype(self) -> torch.dtype:
        """The narrowest floating-point type that holds the values exactly."""
        return torch.bfloat16 if self.quantization.method == MXFP4 else torch.float32

    def read(self, read: Read) -> FrozenWeight:
        """Return the weight. Raise ValueError if its tensors do not fit each other."""
        parts = {role: read(name) for role, name in self.parts.items() if role != "input_scale"}
        codes = parts["codes"]
        scales = parts["scales"]
        if self.quantization.method == MXFP4:
            return transposed(_blocks(codes.flatten(-2), scales, (1, MXFP4_BLOCK)))
        if self.quantization.method == GGUF:
            return _integers(parts, *self._integer_layout)
        if self.quantization.method == FP8:
            return _blocks(codes, scales, self.quantization.settings.get("weight_block_size"))
        matrix = _four_bits(parts) if "state" in parts else _eight_bits(parts)
        return fusible([matrix], matrix.shape)

    @property
    def _integer_layout(self) -> tuple[int, bool]:
        """The bits of an integer matrix, and whether the weight is its transpose."""
        name = self.parts["codes"]
        return int(name[-1]), name[:-1].endswith(".transposed")


def integer_tensors(name: str, matrix: IntegerMatrix, is_transposed: bool) -> dict[str, Tensor]:
    """Return the tensors of an integer matrix under the names that a checkpoint gives them."""
    assert matrix.zero_points is None
    names = {"codes": f"{'transposed' if is_transposed else 'codes'}{matrix.bits}"}
    return {f"{name}.{names.get(role, role)}": each for role, each in matrix.tensors.items()}


def packed_weights(
    names: Collection[str], quantization: Quantization | None
) -> dict[str, PackedWeight]:
    """Return the quantized weights among stored tensors, by their names in floating point."""
    if quantization is None or not quantization.is_readable:
        return {}
    names = set(names)
    found = {}
    for name in sorted(names):
        weight = name.removesuffix({MXFP4: "_blocks", GGUF: ".scales"}.get(quantization.method, ""))
        module = weight.removesuffix(".weight")
        parent = module.rpartition(".")[0] if module != weight else None
        parts = {
            role: part
            for role, patterns in PART_NAMES[quantization.method].items()
            for pattern in patterns
            if (part := pattern.format(w=weight, m=module, p=parent)) in names
        }
        if "codes" in parts and "scales" in parts:
            found[weight] = PackedWeight(quantization, parts)
    return found


def unpacked_names(names: Collection[str], packed: Mapping[str, PackedWeight]) -> list[str]:
    """Return the names that stored tensors have in floating point."""
    parts = {name for weight in packed.values() for name in weight.parts.values()}
    return [*(name for name in names if name not in parts), *packed]


def _integers(parts: Mapping[str, Tensor], bits: int, is_transposed: bool) -> FrozenWeight:
    outer = parts["scales"].shape[:-2]
    stack = zip(*parts.values(), strict=True) if outer else [parts.values()]
    matrices = [IntegerMatrix(bits, **dict(zip(parts, each, strict=True))) for each in stack]
    weight = fusible(matrices, (*outer, *matrices[0].shape))
    return transposed(weight) if is_transposed else weight


def _blocks(codes: Tensor, scales: Tensor, block: Collection[int] | None) -> FrozenWeight:
    """Read a matrix or a stack in FP8 or FP4, which has a scale for each block."""
    if codes.itemsize != 1 or codes.ndim not in (2, 3):
        raise ValueError("it has a scale, but is not a quantized matrix")
    numbers = torch.arange(256, dtype=torch.uint8)
    if codes.is_floating_point():
        table = numbers.view(codes.dtype).float()[:, None]
    else:
        magnitudes = torch.tensor(E2M1_MAGNITUDES, dtype=torch.float32)
        table = _pairs(torch.cat([magnitudes, -magnitudes])).flip(1)
    if scales.itemsize == 1:  # exponents, which bfloat16 holds exactly
        scales = torch.exp2(scales.view(torch.uint8).float() - 127).bfloat16()
    stack = codes.view(torch.uint8).view(-1, *codes.shape[-2:])
    grid = scales.shape[-2:] if scales.ndim >= codes.ndim else (1, 1)
    shape = (*codes.shape[:-1], codes.shape[-1] * table.shape[1])
    size = _block_size(shape[-2:], grid, block)
    grids = scales.reshape(-1, *grid).expand(len(stack), *grid)
    matrices = [ScaledCodes(each, table, own, size) for each, own in zip(stack, grids, strict=True)]
    return fusible(matrices, shape)


def _block_size(
    shape: Collection[int], grid: Collection[int], named: Collection[int] | None
) -> tuple[int, int]:
    """Return the size of the blocks that a grid of scales covers.

    >>> _block_size((192, 256), (2, 2), (128, 128)), _block_size((192, 256), (1, 1), (128, 128))
    ((128, 128), (192, 256))
    """
    (height, width) = shape
    (down, across) = grid
    if named and [math.ceil(n / size) for n, size in zip(shape, named, strict=True)] == [*grid]:
        height, width = named
        return height, width
    if height % down or width % across:
        raise ValueError("its scales do not cover it")
    return height // down, width // across


def _pairs(values: Tensor) -> Tensor:
    """Return for each byte the values of its high and its low half."""
    return torch.cartesian_prod(values.float(), values.float())


def _four_bits(parts: Mapping[str, Tensor]) -> ScaledCodes:
    state = json.loads(parts["state"].numpy().tobytes())
    (height, width), scales = state["shape"], parts["scales"]
    if "nested_blocksize" in state:  # Double quantization stores the scales in 8 bits.
        outer = parts["outer_scales"].repeat_interleave(state["nested_blocksize"])[: len(scales)]
        scales = parts["outer_table"][scales.int()] * outer + state["nested_offset"]
    # The format's blocks run on from one row into the next, so they are cut at a common divisor.
    size = math.gcd(width, state["blocksize"])
    scales = scales.repeat_interleave(state["blocksize"] // size)[: height * width // size]
    codes = parts["codes"].view(torch.uint8).flatten()
    table = _pairs(parts["table"])
    if width % 2:
        codes = torch.stack([codes >> 4, codes & 15], 1).flatten()[: height * width]
        table = table[:, 1:].contiguous()
    codes, scales = codes.view(height, width // table.shape[1]), scales.view(height, width // size)
    return ScaledCodes(codes, table, scales, (1, size))


def _eight_bits(parts: Mapping[str, Tensor]) -> ScaledCodes:
    codes = parts["codes"]
    if codes.dtype != torch.int8 or parts.get("order", torch.zeros(())).any():
        raise ValueError("it is stored in an unknown layout of bitsandbytes")
    table = torch.arange(256, dtype=torch.uint8).view(torch.int8).float()[:, None]
    scales = parts["scales"].view(len(codes), 1)
    block = (1, codes.shape[1])
    return ScaledCodes(codes.view(torch.uint8), table, scales, block, 1 / 127)
