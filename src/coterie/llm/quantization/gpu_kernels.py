"""Multiplies by quantized matrices on a GPU without expanding them, where that is right and faster.

Integers use PyTorch's 4-bit kernel, on which torchao builds, and NF4 uses that of bitsandbytes.
Neither rounds activations, so a row's result does not depend on the other rows.

Shape suffixes: T tokens, O outputs, I inputs, and B blocks of a row.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from coterie.llm.quantization.frozen import (
    QUANTIZATION_BLOCK,
    BitsAndBytesMatrix,
    FrozenWeight,
    StoredMatrix,
    Transposed,
    slice_length,
)
from coterie.llm.quantization.integer_matrix import IntegerMatrix, pack_codes, unpack_codes
from coterie.llm.quantization.quantized_matrix import ScaledCodes
from coterie.machine.torch_device import device_time_s
from coterie.machine.torch_internals import int4_product

Product = Callable[[Tensor], Tensor]

TILE_ROWS = 16  # The 4-bit kernel packs whole tiles of rows.
CHECKED_ROWS = (1, 5, 33)  # Libraries choose among their kernels by the number of rows.
TOLERANCE_EPS, MIN_TOLERANCE = 4, 1e-4  # relative to the largest output
TIMED_CALLS = {1: 64, 128: 1}  # by number of rows: a response and its prompt
NUM_TRIALS = 3

_LOGGER = logging.getLogger("coterie.serving")
_is_faster: dict[object, bool] = {}  # by kind of matrix


def use_gpu_kernels(model: nn.Module) -> None:
    """Let each quantized matrix of a model on a GPU choose a kernel at its first product."""
    for weight in model.parameters():
        if isinstance(weight, FrozenWeight) and not weight.is_cpu:
            weight.matrices = [_with_kernel(each, weight.device) for each in weight.matrices]


def _with_kernel(matrix: StoredMatrix, device: torch.device) -> StoredMatrix:
    if isinstance(matrix, Transposed):
        return Transposed(_with_kernel(matrix.original, device))
    is_known = isinstance(matrix, IntegerMatrix | BitsAndBytesMatrix | ScaledCodes)
    return KernelMatrix(matrix, device) if is_known else matrix


class KernelMatrix:
    """A matrix that tries a kernel once, and otherwise leaves products to the expansion.

    Packed integers replace the original, unless it also serves lookups. If the model turns out to
    read the matrix in another way, they are unpacked for good.
    """

    def __init__(self, original: StoredMatrix, device: torch.device) -> None:
        self.nbytes = original.nbytes
        self._device = device
        self.kernel: Product | None = None
        self._original: Any = original
        self._dtype: torch.dtype | None = None  # for which the choice was made
        self._has_lookups = False

    def to(self, device: torch.device) -> StoredMatrix:
        """Return the same values on a device."""
        moved: StoredMatrix = self if device == self._device else self._unpacked().to(device)
        return moved

    def slices(self, dtype: torch.dtype) -> Iterator[Tensor]:
        """Yield consecutive groups of rows."""
        yield from self._unpacked().slices(dtype)

    def rows(self, numbers: Tensor) -> Tensor:
        """Return the values of the rows with these numbers."""
        self._has_lookups = True
        values: Tensor = self._unpacked().rows(numbers)
        return values

    def multiply(self, rows_TI: Tensor) -> Tensor | None:
        """Return the product with the transpose, or None if there is no kernel for it."""
        if self._dtype is None:
            self._dtype, self.kernel = rows_TI.dtype, _choose(self._original, rows_TI)
            if isinstance(self.kernel, _PackedIntegers) and not self._has_lookups:
                self._original = None
        if self.kernel is None or rows_TI.dtype != self._dtype:
            return None
        return self.kernel(rows_TI.contiguous())

    def _unpacked(self) -> Any:
        if self._original is None and isinstance(self.kernel, _PackedIntegers):
            self._original = self.kernel.unpack()
            self.kernel = None
        return self._original


def _choose(matrix: Any, like_TI: Tensor) -> Product | None:
    """Return a kernel that gives the results of the expansion in less time, if there is one."""
    kind = type(matrix), matrix.nbytes, like_TI.shape[1], like_TI.dtype, like_TI.device
    if not _is_faster.get(kind, True):
        return None
    expansion = partial(_expanded_product, matrix)
    try:
        build = _PackedIntegers if isinstance(matrix, IntegerMatrix) else _nf4_product
        kernel: Product | None = build(matrix, like_TI.dtype)
        if kernel is None or not _agrees(kernel, expansion, like_TI):
            return None
        if kind not in _is_faster:
            _is_faster[kind] = _time_s(kernel, like_TI) < _time_s(expansion, like_TI)
    except Exception:  # Libraries refuse a device, a type or a shape with errors of many kinds.
        _LOGGER.debug("There is no kernel for %s.", kind, exc_info=True)
        return None
    return kernel if _is_faster[kind] else None


def _expanded_product(matrix: StoredMatrix, rows_TI: Tensor) -> Tensor:
    return torch.cat([F.linear(rows_TI, each) for each in matrix.slices(rows_TI.dtype)], 1)


def _random_rows(num_rows: int, like_TI: Tensor) -> Tensor:
    generator = torch.Generator().manual_seed(0)
    return torch.randn(num_rows, like_TI.shape[1], generator=generator, device="cpu").to(like_TI)


def _agrees(kernel: Product, expansion: Product, like_TI: Tensor) -> bool:
    rows_TI = _random_rows(sum(CHECKED_ROWS), like_TI)
    found_TO = torch.cat([kernel(each) for each in torch.split(rows_TI, [*CHECKED_ROWS])])
    expected_TO = expansion(rows_TI)
    tolerance = max(MIN_TOLERANCE, TOLERANCE_EPS * torch.finfo(like_TI.dtype).eps)
    return bool((found_TO - expected_TO).abs().max() < tolerance * expected_TO.abs().max())


def _time_s(product: Product, like_TI: Tensor) -> float:
    def once_s(rows_TI: Tensor) -> float:
        began_s = device_time_s()
        product(rows_TI)
        return device_time_s() - began_s

    return sum(
        num_calls * min(map(once_s, [_random_rows(num_rows, like_TI)] * NUM_TRIALS))
        for num_rows, num_calls in TIMED_CALLS.items()
    )


class _PackedIntegers:
    """Integers in the layout of the 4-bit kernel, whose values are `(code - 8) * scale + offset`.

    With 8 bits, the low and the high halves of the codes form two matrices side by side, both of
    which multiply the inputs.
    """

    def __init__(self, matrix: IntegerMatrix, dtype: torch.dtype) -> None:
        self._shape = matrix.shape
        self._block_size = matrix.block_size
        self._without_codes = replace(matrix, codes=matrix.codes.new_empty(0))
        self._has_halves = matrix.bits == 8
        num_padding = -len(matrix.codes) % TILE_ROWS
        self._product = int4_product(_kernel_codes(matrix, num_padding), matrix.block_size)
        scales_OB = matrix.scales.float()
        middle = (
            2 ** (matrix.bits - 1) if matrix.zero_points is None else matrix.zero_points.float()
        )
        offsets_OB = (8 + 128 * self._has_halves - middle) * scales_OB
        if matrix.offsets is not None:
            offsets_OB += matrix.offsets
        pairs = [torch.stack([scales_OB, offsets_OB], 2)]
        if self._has_halves:
            pairs.append(torch.stack([16 * scales_OB, torch.zeros_like(scales_OB)], 2))
        pairs_BO2 = torch.cat(pairs, 1).transpose(0, 1).to(dtype)
        self._pairs_BO2 = F.pad(pairs_BO2, (0, 0, 0, num_padding)).contiguous()

    def __call__(self, rows_TI: Tensor) -> Tensor:
        rows_TO = self._multiply(rows_TI, self._pairs_BO2)
        matrix = self._without_codes
        if matrix.columns is not None and matrix.outliers is not None:
            rows_TO += F.linear(rows_TI[:, matrix.columns].float(), matrix.outliers)
        return rows_TO

    def unpack(self) -> IntegerMatrix:
        """Return the original. Only the kernel knows the layout, so it multiplies the identity."""
        (height, width), bits = self._shape, self._without_codes.bits
        plain_BO2 = self._pairs_BO2.new_tensor([1, 8]).expand_as(self._pairs_BO2).contiguous()
        plain_BO2[width // self._block_size :] *= 16
        columns = torch.arange(width, device=plain_BO2.device)
        codes_IO = torch.cat(
            [
                self._multiply((each[:, None] == columns).to(plain_BO2), plain_BO2).byte()
                for each in torch.split(columns, slice_length(max(height, width), columns.device))
            ]
        )
        codes = pack_codes(codes_IO.T.reshape(height, -1, self._block_size), bits)
        return replace(self._without_codes, codes=codes.contiguous())

    def _multiply(self, rows_TI: Tensor, pairs_BO2: Tensor) -> Tensor:
        inputs = torch.cat([rows_TI, rows_TI], 1) if self._has_halves else rows_TI
        return self._product(inputs, pairs_BO2)[:, : self._shape[0]].contiguous()


def _kernel_codes(matrix: IntegerMatrix, num_padding: int) -> Tensor:
    """Return pairs of 4-bit codes, with the first one in the high half of a byte."""
    stored = matrix.codes.flatten(1)
    result = stored.new_zeros(len(stored) + num_padding, stored.shape[1])
    length = slice_length(matrix.shape[1], stored.device)
    for start in range(0, len(stored), length):
        rows = stored[start : start + length]
        codes = torch.cat([rows & 15, rows >> 4], 1) if matrix.bits == 8 else unpack_codes(rows, 4)
        result[start : start + len(rows)] = codes[:, ::2] << 4 | codes[:, 1::2]
    return result


def _nf4_product(matrix: BitsAndBytesMatrix | ScaledCodes, dtype: torch.dtype) -> Product | None:
    """Return a product that reads the matrix's own tensors, or None if they are not in NF4."""
    if isinstance(matrix, BitsAndBytesMatrix):
        parts = matrix.nf4_parts()
    else:
        has_layout = matrix.block == (1, QUANTIZATION_BLOCK) and matrix.factor == 1
        parts = [(matrix.codes, matrix.scales)] if has_layout and matrix.table.shape[1] == 2 else []
    if not parts:
        return None
    from bitsandbytes import functional, matmul_4bit

    table = functional.get_4bit_type("nf4", device=parts[0][0].device)
    if isinstance(matrix, ScaledCodes) and not matrix.table.equal(
        torch.cartesian_prod(table, table)
    ):
        return None
    products: list[Product] = []
    for codes, scales in parts:
        shape = torch.Size([len(codes), 2 * codes.shape[1]])
        state = functional.QuantState(
            scales.float().flatten(), shape, table, QUANTIZATION_BLOCK, "nf4", dtype
        )
        products.append(partial(matmul_4bit, B=codes.view(-1, 1).t(), quant_state=state))
    if len(products) == 1:
        return products[0]
    return lambda rows_TI: torch.cat([each(rows_TI) for each in products], 1)
