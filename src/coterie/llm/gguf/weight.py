"""Reads one weight of a model from a file's tensors, a few rows at a time."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property

import torch
from torch import Tensor

from coterie.data.pretrained.weights_files import TensorInfo
from coterie.llm.gguf.blocks import FLOAT_TYPES, float_rows, integer_rows, joined
from coterie.llm.gguf.file import StoredTensor, UnsupportedError
from coterie.llm.quantization.integer_matrix import IntegerMatrix
from coterie.llm.quantization.quantized_files import integer_tensors

CHUNK_VALUES = 1 << 20


@dataclass(frozen=True, eq=False)
class Weight:
    """A parameter, as a selection from stored tensors that are joined along their outputs."""

    name: str
    shape: tuple[int, ...]  # in the model
    sources: Sequence[StoredTensor]
    is_vector: bool  # or a stack of vectors, such as the biases of experts
    is_transposed: bool = False
    outputs: Tensor | None = None  # the stored position of each row, or of each value of a vector
    inputs: Tensor | None = None  # the stored position of each column
    change: Callable[[Tensor], Tensor] | None = None

    @property
    def is_quantized(self) -> bool:
        """Whether it is written as integers."""
        has_floats = any(each.kind.name in FLOAT_TYPES for each in self.sources)
        return not (has_floats or self.is_vector or self.change or 1 in self.shape)

    @property
    def stored_shape(self) -> tuple[int, ...]:
        """The shape of the selection, before it is transposed."""
        shape = [*self.sources[0].shape]
        axis = -1 if self.is_vector else -2
        total = sum(each.shape[axis] for each in self.sources)
        shape[axis] = total if self.outputs is None else len(self.outputs)
        return tuple(shape)

    @cached_property
    def index(self) -> dict[str, TensorInfo]:
        """The types and shapes of the tensors that `chunks` fills."""
        first = torch.arange(1)
        if not self.is_quantized:
            return {self.name: TensorInfo(self._floats(first).dtype, self.shape)}
        return {
            name: TensorInfo(each.dtype, (*self.stored_shape[:-1], *each.shape[1:]))
            for name, each in self._integers(first, None).items()
        }

    def chunks(self) -> Iterator[dict[str, Tensor]]:
        """Yield consecutive parts of the tensors in `index`."""
        *outer, width = self.sources[0].shape
        numbers = torch.arange(math.prod(outer))
        if self.is_vector:
            yield {self.name: _selected(self._floats(numbers), 1, self.outputs)}
            return
        is_rearranged = self.is_transposed or self.outputs is not None or len(self.sources) > 1
        for rows in torch.split(numbers, outer[-1] if is_rearranged else CHUNK_VALUES // width + 1):
            if self.is_quantized:
                yield self._integers(rows, self.outputs)
            else:
                values = _selected(_selected(self._floats(rows), 0, self.outputs), 1, self.inputs)
                yield {self.name: values.T if self.is_transposed else values}

    def _floats(self, rows: Tensor) -> Tensor:
        parts = [float_rows(each.kind, each.read(rows)) for each in self.sources]
        values = torch.cat(parts, 1 if self.is_vector else 0)
        return self.change(values.float()) if self.change else values

    def _integers(self, rows: Tensor, outputs: Tensor | None) -> dict[str, Tensor]:
        groups = torch.split(rows, CHUNK_VALUES // self.sources[0].shape[-1] + 1)
        matrix = joined([integer_rows(x.kind, x.read(own)) for x in self.sources for own in groups])
        if outputs is not None:
            matrix = matrix.select(outputs)
        if self.inputs is not None:
            blocks = self.inputs.view(-1, matrix.block_size) // matrix.block_size
            if (blocks != blocks[:, :1]).any():
                raise UnsupportedError(f"blocks that span several heads in {self.name}")
            tensors = {name: each[:, blocks[:, 0]] for name, each in matrix.tensors.items()}
            matrix = IntegerMatrix(matrix.bits, **tensors)
        return integer_tensors(self.name, matrix, self.is_transposed)


def _selected(values: Tensor, dim: int, positions: Tensor | None) -> Tensor:
    return values if positions is None else values.index_select(dim, positions)
