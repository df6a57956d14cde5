"""Multiplies by quantized matrices on a GPU without expanding them, where that is right and faster.

Integers use PyTorch's 4-bit kernel, on which torchao builds, and NF4 uses that of bitsandbytes.
Neither rounds activations, so a row's result does not depend on the other rows.

Shape suffixes: T tokens, O outputs, I inputs, B blocks of a row, K values of a block, and P passes.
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
from coterie.llm.quantization.quantized_matrix import JoinedCodes, ScaledCodes
from coterie.machine.compute.torch_device import device_time_s, is_before_ampere
from coterie.machine.dependencies.hub_kernels import without_hub_kernels
from coterie.machine.dependencies.torch_internals import int4_product

Product = Callable[[Tensor], Tensor]

TILE_ROWS = 16  # The 4-bit kernel packs whole tiles of rows.
MIN_BLOCK = 32  # values that share a scale in that kernel
CHECKED_ROWS = (1, 5, 33)  # Libraries choose among their kernels by the number of rows.
TOLERANCE_EPS, MIN_TOLERANCE = 4, 1e-4  # relative to the largest output
TIMED_CALLS = {1: 64, 128: 1}  # by number of rows: a response and its prompt
NUM_TRIALS = 3

UNQUANTIZED = "If the model fits in 16 bits, use its original weights without --bits."
OLD_GPU = f"PyTorch's kernel for them needs an Ampere GPU or a newer one. {UNQUANTIZED}"
WRONG_TYPE = "PyTorch's kernel for them needs bfloat16. Set COTERIE_PRECISION=bfloat16."
NO_KERNEL = f"This device has no faster kernel for them. {UNQUANTIZED}"
OTHER_FORMAT = (
    "This device has no kernel for their format. Use the model's original weights or a merged "
    "export, with --bits 8 or 4 if memory is short."
)

_LOGGER = logging.getLogger("coterie.serving")
_is_faster: dict[object, bool] = {}  # by kind of matrix


def use_gpu_kernels(model: nn.Module) -> None:
    """Let each quantized matrix of a model on a GPU choose a kernel at its first product."""
    for weight in model.parameters():
        if isinstance(weight, FrozenWeight) and not weight.is_cpu:
            weight.matrices = [_with_kernel(each, weight.device) for each in weight.matrices]


def expansion_reason(matrix: StoredMatrix) -> str:
    """Return why products expand a quantized matrix, with the remedy, or "" if none has done so."""
    if isinstance(matrix, Transposed):
        return expansion_reason(matrix.original)
    if isinstance(matrix, KernelMatrix):
        return matrix.problem
    is_other = isinstance(matrix, BitsAndBytesMatrix | ScaledCodes | JoinedCodes)
    return OTHER_FORMAT if is_other else ""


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
        self.problem = ""  # why it has no kernel, once it has tried one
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
            self.problem = "" if self.kernel else _problem(self._original, rows_TI)
            if isinstance(self.kernel, _PackedIntegers) and not self._has_lookups:
                self._original = None
        if self.kernel is None or rows_TI.dtype != self._dtype:
            return None
        return self.kernel(rows_TI.contiguous())

    def _unpacked(self) -> Any:
        if self._original is None and isinstance(self.kernel, _PackedIntegers):
            self._original = self.kernel.unpack()
            self.kernel = None
            self.problem = NO_KERNEL
        return self._original


def _choose(matrix: Any, like_TI: Tensor) -> Product | None:
    """Return a kernel that gives the results of the expansion in less time, if there is one."""
    kind = type(matrix), matrix.nbytes, like_TI.shape[1], like_TI.dtype, like_TI.device
    is_integer = isinstance(matrix, IntegerMatrix)
    if not _is_faster.get(kind, True) or (is_integer and is_before_ampere(like_TI.device)):
        return None
    expansion = partial(_expanded_product, matrix)
    try:
        build = _PackedIntegers if is_integer else _nf4_product
        kernel: Product | None = build(matrix, like_TI.dtype)
        if kernel is None or not _agrees(kernel, expansion, like_TI):
            return None
        if kind not in _is_faster:
            _is_faster[kind] = _time_s(kernel, like_TI) < _time_s(expansion, like_TI)
    except Exception:  # Libraries refuse a device, a type or a shape with errors of many kinds.
        _LOGGER.debug("There is no kernel for %s.", kind, exc_info=True)
        return None
    return kernel if _is_faster[kind] else None


def _problem(matrix: StoredMatrix, like_TI: Tensor) -> str:
    if not isinstance(matrix, IntegerMatrix):
        return OTHER_FORMAT
    if is_before_ampere(like_TI.device):
        return OLD_GPU
    return WRONG_TYPE if like_TI.is_cuda and like_TI.dtype != torch.bfloat16 else NO_KERNEL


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
    which multiply the inputs. Blocks of 16 values, as in GGUF's Q6_K, are too small for the kernel.
    It then reads the codes twice, for the even and the odd blocks, with the other inputs zeroed.
    """

    def __init__(self, matrix: IntegerMatrix, dtype: torch.dtype) -> None:
        self._shape = matrix.shape
        self._block_size = max(matrix.block_size, MIN_BLOCK)
        self._without_codes = replace(matrix, codes=matrix.codes.new_empty(0))
        self._has_halves = matrix.bits == 8
        num_padding = -len(matrix.codes) % TILE_ROWS
        self._product = int4_product(_kernel_codes(matrix, num_padding), self._block_size)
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
        pairs_BO2 = F.pad(pairs_BO2, (0, 0, 0, num_padding))
        num_passes = self._block_size // matrix.block_size
        self._pairs = [pairs_BO2[n::num_passes].contiguous() for n in range(num_passes)]
        pass_K = torch.arange(self._block_size, device=pairs_BO2.device) // matrix.block_size
        self._is_read_P11K = torch.stack([pass_K == n for n in range(num_passes)])[:, None, None]

    def __call__(self, rows_TI: Tensor) -> Tensor:
        inputs = self._inputs(rows_TI)
        if len(self._pairs) == 1:
            rows_TO = self._multiply(inputs, self._pairs[0])
        else:
            even, odd = (inputs.view(len(inputs), -1, MIN_BLOCK) * self._is_read_P11K).flatten(2)
            rows_TO = self._multiply(even, self._pairs[0]) + self._multiply(odd, self._pairs[1])
        matrix = self._without_codes
        if matrix.columns is not None and matrix.outliers is not None:
            rows_TO += F.linear(rows_TI[:, matrix.columns].float(), matrix.outliers)
        return rows_TO

    def unpack(self) -> IntegerMatrix:
        """Return the original. Only the kernel knows the layout, so it multiplies the identity."""
        (height, width), bits = self._shape, self._without_codes.bits
        plain_BO2 = self._pairs[0].new_tensor([1, 8]).expand_as(self._pairs[0]).contiguous()
        plain_BO2[width // self._block_size :] *= 16
        columns = torch.arange(width, device=plain_BO2.device)
        codes_IO = torch.cat(
            [
                self._multiply(
                    self._inputs(each[:, None] == columns).to(plain_BO2), plain_BO2
                ).byte()
                for each in torch.split(columns, slice_length(max(height, width), columns.device))
            ]
        )
        codes = pack_codes(
            codes_IO.T.reshape(height, self._without_codes.scales.shape[1], -1), bits
        )
        return replace(self._without_codes, codes=codes.contiguous())

    def _inputs(self, rows_TI: Tensor) -> Tensor:
        return torch.cat([rows_TI, rows_TI], 1) if self._has_halves else rows_TI

    def _multiply(self, inputs: Tensor, pairs_BO2: Tensor) -> Tensor:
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
    with without_hub_kernels():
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
