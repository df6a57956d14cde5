"""A matrix of 4-bit or 8-bit integers with a scale for each block, which kernels multiply directly.

Shape suffixes: O rows (outputs), I columns (inputs), B blocks of a row, and K values of a block.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass

import torch
from torch import Tensor

from coterie.llm.quantization.frozen import slice_length


@dataclass(frozen=True, eq=False)
class IntegerMatrix:
    """Each value is `(code - zero point) * scale + offset`, with the numbers of its block.

    A block is 16, 32, 64 or 128 consecutive values of a row, and a row has only whole blocks.
    `outliers` are added to a few `columns`, which would lose too much by rounding.
    """

    bits: int
    codes: Tensor  # (O, B, bytes of a block) in uint8; the low half of a byte comes first
    scales: Tensor  # (O, B) in float16 or float32, of either sign
    zero_points: Tensor | None = None  # (O, B) in uint8; the default is 2 ** (bits - 1)
    offsets: Tensor | None = None  # (O, B) in float16 or float32
    columns: Tensor | None = None  # (C,) in int64
    outliers: Tensor | None = None  # (O, C) in float32

    @property
    def block_size(self) -> int:
        """The number of values that share a scale."""
        return self.codes.shape[2] * 8 // self.bits

    @property
    def shape(self) -> tuple[int, int]:
        """The numbers of rows and columns."""
        return len(self.codes), self.codes.shape[1] * self.block_size

    @property
    def tensors(self) -> dict[str, Tensor]:
        """The tensors from which `IntegerMatrix(bits, **tensors)` rebuilds the matrix."""
        return {name: each for name, each in vars(self).items() if isinstance(each, Tensor)}

    @property
    def nbytes(self) -> int:
        """The memory that the values take."""
        return sum(each.nbytes for each in self.tensors.values())

    def to(self, device: torch.device) -> IntegerMatrix:
        """Return the same values on a device."""
        return self._map(lambda each: each.to(device))

    def select(self, rows: Tensor | slice) -> IntegerMatrix:
        """Return some rows as a matrix of the same format."""
        return self._map(lambda each: each if each is self.columns else each[rows])

    def dense(self) -> Tensor:
        """Return all values in float32."""
        values_OBK = unpack_codes(self.codes, self.bits).float()
        middle = 2 ** (self.bits - 1) if self.zero_points is None else self.zero_points[..., None]
        values_OBK.sub_(middle).mul_(self.scales[..., None])
        if self.offsets is not None:
            values_OBK += self.offsets[..., None]
        if self.columns is not None and self.outliers is not None:
            return values_OBK.flatten(1).index_add_(1, self.columns, self.outliers)
        return values_OBK.flatten(1)

    def rows(self, numbers: Tensor) -> Tensor:
        """Return the values of the rows with these numbers in float32."""
        return self.select(numbers).dense()

    def slices(self, dtype: torch.dtype) -> Iterator[Tensor]:
        """Yield consecutive groups of rows."""
        length = slice_length(self.shape[1], self.codes.device)
        for start in range(0, len(self.codes), length):
            yield self.select(slice(start, start + length)).dense().to(dtype)

    def _map(self, change: Callable[[Tensor], Tensor]) -> IntegerMatrix:
        return IntegerMatrix(self.bits, **{n: change(each) for n, each in self.tensors.items()})


def pack_codes(codes: Tensor, bits: int) -> Tensor:
    """Store unsigned integers in `bits` each, along the last dimension.

    >>> pack_codes(torch.tensor([1, 2]), 4)
    tensor([33], dtype=torch.uint8)
    """
    codes = codes.to(torch.uint8)
    return codes if bits == 8 else codes[..., ::2] | (codes[..., 1::2] << 4)


def unpack_codes(packed: Tensor, bits: int) -> Tensor:
    """Return one byte for each integer that `pack_codes` has stored."""
    return packed if bits == 8 else torch.stack((packed & 15, packed >> 4), -1).flatten(-2)
