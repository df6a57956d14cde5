"""Matrices that stay in the quantized form in which a checkpoint stores them."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from coterie.llm.quantization.frozen import (
    FrozenWeight,
    StoredMatrix,
    Transposed,
    frozen_weight,
    slice_length,
)

_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}


@dataclass(frozen=True, eq=False)
class ScaledCodes:
    """A matrix whose bytes stand for one or two numbers each, with a scale for each block."""

    codes: Tensor  # (rows, bytes of a row)
    table: Tensor  # (256, values of a byte) in float32
    scales: Tensor  # (blocks down, blocks across); the last block of each side may be partial
    block: tuple[int, int]
    factor: float = 1.0

    @property
    def nbytes(self) -> int:
        """The memory that the values take."""
        return self.codes.nbytes + self.scales.nbytes

    @property
    def shape(self) -> tuple[int, int]:
        """The numbers of rows and columns."""
        return len(self.codes), self.codes.shape[1] * self.table.shape[1]

    def to(self, device: torch.device) -> ScaledCodes:
        """Return the same values on a device."""
        codes, table, scales = (each.to(device) for each in (self.codes, self.table, self.scales))
        return replace(self, codes=codes, table=table, scales=scales)

    def slices(self, dtype: torch.dtype) -> Iterator[Tensor]:
        """Yield consecutive groups of rows."""
        numbers = torch.arange(len(self.codes), device=self.codes.device)
        for chosen in torch.split(numbers, slice_length(self.shape[1], self.codes.device)):
            yield self.rows(chosen, dtype if dtype.itemsize == 2 else torch.float32).to(dtype)

    def rows(self, numbers: Tensor, dtype: torch.dtype = torch.float32) -> Tensor:
        """Return the values of the rows with these numbers, in 16 or 32 bits."""
        (height, width), num_columns = self.block, self.shape[1]
        # Looking up both values of a byte as one integer is several times faster.
        table = self.table.to(dtype).view(_INTEGERS[self.table.shape[1] * dtype.itemsize]).flatten()
        codes = self.codes.index_select(0, numbers).flatten().int()
        values = table.index_select(0, codes).view(dtype).view(-1, num_columns)
        scales = self.scales.index_select(0, numbers // height).float()
        is_half = dtype != torch.float32
        scales = scales * self.factor if is_half else scales  # The product is then rounded once.
        num_whole = num_columns // width
        whole = values[:, : num_whole * width]
        rest = values[:, num_whole * width :]
        torch.unflatten(whole, 1, (num_whole, width)).mul_(scales[:, :num_whole, None])
        rest.mul_(scales[:, -1:])
        return values if is_half or self.factor == 1 else values.mul_(self.factor)


@dataclass(frozen=True, eq=False)
class JoinedCodes:
    """Matrices of the same width, one below the other."""

    parts: Sequence[ScaledCodes]

    @property
    def nbytes(self) -> int:
        """The memory that the values take."""
        return sum(part.nbytes for part in self.parts)

    def to(self, device: torch.device) -> JoinedCodes:
        """Return the same values on a device."""
        return JoinedCodes([part.to(device) for part in self.parts])

    def slices(self, dtype: torch.dtype) -> Iterator[Tensor]:
        """Yield consecutive groups of rows."""
        for part in self.parts:
            yield from part.slices(dtype)

    def rows(self, numbers: Tensor) -> Tensor:
        """Return the values of the rows with these numbers in float32."""
        values = numbers.new_empty((len(numbers), self.parts[0].shape[1]), dtype=torch.float32)
        for part in self.parts:
            is_inside = (numbers >= 0) & (numbers < part.shape[0])
            values[is_inside] = part.rows(numbers[is_inside])
            numbers = numbers - part.shape[0]
        return values


class FusibleWeight(FrozenWeight):
    """A frozen weight that stays compact while transformers stacks, joins or transposes it."""

    @classmethod
    def __torch_function__(
        cls, func: Any, types: Any, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        fuse = _FUSIONS.get(func.__name__)
        if fuse and (result := fuse(*args, **(kwargs or {}))) is not None:
            return result
        return super().__torch_function__(func, types, args, kwargs)


def fusible(matrices: Sequence[StoredMatrix], shape: Sequence[int]) -> FrozenWeight:
    """Return a float32 weight that consists of one matrix, or of a stack of them."""
    return frozen_weight(matrices, shape, torch.empty(0, device="cpu"), kind=FusibleWeight)


def _are_fusible(tensors: Sequence[Any]) -> bool:
    return all(isinstance(each, FusibleWeight) for each in tensors)


def _stack(tensors: Sequence[Any], dim: int = 0) -> Tensor | None:
    shapes = {each.shape for each in tensors}
    if not _are_fusible(tensors) or dim != 0 or len(shapes) > 1 or tensors[0].ndim != 2:
        return None
    return fusible([each.matrices[0] for each in tensors], (len(tensors), *tensors[0].shape))


def _cat(tensors: Sequence[Any], dim: int = 0) -> Tensor | None:
    others = {(*each.shape[:-2], each.shape[-1]) for each in tensors}
    if not _are_fusible(tensors) or len(others) > 1 or dim not in (-2, tensors[0].ndim - 2):
        return None
    if not all(isinstance(matrix, ScaledCodes) for each in tensors for matrix in each.matrices):
        return None
    *outer, width = others.pop()
    matrices = [
        JoinedCodes(parts) for parts in zip(*(each.matrices for each in tensors), strict=True)
    ]
    return fusible(matrices, (*outer, sum(each.shape[-2] for each in tensors), width))


def transposed(weight: FrozenWeight) -> FrozenWeight:
    """Swap the last two dimensions of a weight without converting its values."""
    *outer, height, width = weight.shape
    matrices = [
        each.original if isinstance(each, Transposed) else Transposed(each)
        for each in weight.matrices
    ]
    return fusible(matrices, (*outer, width, height))


def _transpose(weight: FrozenWeight, dim0: int, dim1: int) -> Tensor | None:
    is_last_two = {dim0 % weight.ndim, dim1 % weight.ndim} == {weight.ndim - 2, weight.ndim - 1}
    return transposed(weight) if is_last_two else None


# Each function returns None for arguments that it does not handle.
_FUSIONS: dict[str, Any] = {
    "stack": _stack,
    "cat": _cat,
    "transpose": _transpose,
    "contiguous": lambda weight: weight,
}
