"""Gives the integer matrices of any model a kernel, without changing the model's code."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from coterie.data.pretrained.model_cache import cache_folder
from coterie.llm.frozen import FrozenWeight, StoredMatrix, Transposed
from coterie.llm.integer_matrix import IntegerMatrix
from coterie.llm.kernels.graph import Graph, Session
from coterie.llm.kernels.product import Kernel, add_product, kernel_for
from coterie.machine.mapped_files import file_backed, release_mapped_pages
from coterie.machine.memory_limit import release_freed_memory

# Matrices share sessions to save threads. Packing needs two temporary copies of a session's codes.
SESSION_BYTES, SESSION_MATRICES = 32_000_000, 64


class _Part(NamedTuple):
    """The product with some consecutive rows of a matrix."""

    session: Session
    output: str
    number: object  # selects it among the session's products


class PackedMatrix:
    """An integer matrix with a kernel. Other uses than products read the original from its file."""

    def __init__(self, matrix: IntegerMatrix, kernel: Kernel) -> None:
        mapped = file_backed([*matrix.tensors.values()], cache_folder())
        self.original = IntegerMatrix(matrix.bits, **dict(zip(matrix.tensors, mapped, strict=True)))
        self.kernel, self.nbytes = kernel, matrix.nbytes
        self.slices, self.rows = self.original.slices, self.original.rows
        self.parts: list[_Part] = []

    def to(self, device: torch.device) -> StoredMatrix:
        """Return the same values on a device."""
        return self if device.type == "cpu" else self.original.to(device)

    def multiply(self, rows_TI: Tensor) -> Tensor:
        """Return the product with the matrix's transpose. No row affects another."""
        rows_1TI, num_rows = rows_TI.float().numpy()[None], len(rows_TI)
        if num_rows < self.kernel.min_rows:
            rows_1TI = rows_1TI.repeat(self.kernel.min_rows, 1)
        products = [
            session.run(output, {"rows": rows_1TI, "number": number})
            for session, output, number in self.parts
        ]
        rows_TO = (products[0] if len(products) == 1 else torch.cat(products, 2))[0, :num_rows]
        if not np.isfinite(rows_1TI).all():  # Rounding to integers would hide an overflow.
            rows_TO[~rows_TI.isfinite().all(1)] = torch.nan
        return rows_TO.to(rows_TI.dtype)


def pack_matrices(modules: Iterable[nn.Module]) -> None:
    """Pack the integer matrices of some modules, except those that only embeddings use."""
    pending: list[tuple[PackedMatrix, IntegerMatrix]] = []
    packed = {weight: [*map(_with_kernel, weight.matrices)] for weight in _weights(modules)}
    for matrix in (_untransposed(each) for matrices in packed.values() for each in matrices):
        if not isinstance(matrix, PackedMatrix) or matrix.parts:
            continue
        for part in _divided(matrix.original):
            num_bytes = part.nbytes + sum(each.nbytes for _, each in pending)
            if num_bytes > SESSION_BYTES or len(pending) == SESSION_MATRICES:
                _compile(pending)
                pending = []
            pending.append((matrix, part))
    _compile(pending)
    for weight, matrices in packed.items():
        weight.matrices = matrices


def packed_kernels(modules: Iterable[nn.Module]) -> set[Kernel]:
    """Return the kernels that the packed matrices of some modules use."""
    matrices = (_untransposed(each) for weight in _weights(modules) for each in weight.matrices)
    return {each.kernel for each in matrices if isinstance(each, PackedMatrix)}


def _weights(modules: Iterable[nn.Module]) -> Iterable[FrozenWeight]:
    layers = (
        each for each in nn.ModuleList(modules).modules() if not isinstance(each, nn.Embedding)
    )
    weights = (weight for layer in layers for weight in layer.parameters(recurse=False))
    return dict.fromkeys(each for each in weights if isinstance(each, FrozenWeight))


def _untransposed(matrix: StoredMatrix) -> StoredMatrix:
    return matrix.original if isinstance(matrix, Transposed) else matrix


def _with_kernel(matrix: StoredMatrix) -> StoredMatrix:
    if isinstance(matrix, Transposed):
        return Transposed(_with_kernel(matrix.original))
    if isinstance(matrix, IntegerMatrix) and (kernel := kernel_for(matrix)):
        return PackedMatrix(matrix, kernel)
    return matrix


def _divided(matrix: IntegerMatrix) -> Iterator[IntegerMatrix]:
    num_rows, num_parts = matrix.shape[0], -(-matrix.nbytes // SESSION_BYTES)
    length = -(-num_rows // num_parts)
    return (matrix.select(slice(start, start + length)) for start in range(0, num_rows, length))


def _compile(parts: Sequence[tuple[PackedMatrix, IntegerMatrix]]) -> None:
    """Build one session, which finds the wanted product by a binary search for its number."""
    if not parts:
        return
    graph = Graph(rows=torch.float32, number=torch.int64)
    (output,) = _add_search(graph, parts, 0, len(parts))
    session = graph.compile([output])
    for number, (owner, _) in enumerate(parts):
        owner.parts.append(_Part(session, output, np.array(number, np.int64)))
    release_mapped_pages()
    release_freed_memory()


def _add_search(
    graph: Graph, parts: Sequence[tuple[PackedMatrix, IntegerMatrix]], start: int, end: int
) -> list[str]:
    if end - start == 1:
        owner, part = parts[start]
        return [add_product(graph, "rows", part, owner.kernel)]
    middle, search = (start + end) // 2, functools.partial(_add_search, graph, parts)
    is_early = graph.op("Less", "number", torch.tensor(middle))
    return graph.choose(is_early, lambda: search(start, middle), lambda: search(middle, end))
