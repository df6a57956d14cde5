"""Gives the integer matrices of any model a kernel, without changing the model's code."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor, nn

from coterie.data.pretrained.model_cache import cache_folder
from coterie.llm.kernels.graph import Graph, Session
from coterie.llm.kernels.product import Kernel, add_product, kernel_for
from coterie.llm.quantization.frozen import FrozenWeight, StoredMatrix, Transposed
from coterie.llm.quantization.integer_matrix import IntegerMatrix
from coterie.machine.mapped_files import file_backed, release_mapped_pages
from coterie.machine.memory_limit import release_freed_memory

# Matrices share sessions to save threads. Packing needs two temporary copies of a session's codes.
SESSION_BYTES = 32_000_000
SESSION_MATRICES = 4
SESSION_EXPERTS = 16
MAX_WORKERS = 2048  # in the sessions of all dense layers, and again in those of all experts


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
        self.kernel = kernel
        self.nbytes = matrix.nbytes
        self.slices = self.original.slices
        self.rows = self.original.rows
        self.parts: list[_Part] = []

    def to(self, device: torch.device) -> StoredMatrix:
        """Return the same values on a device."""
        return self if device.type == "cpu" else self.original.to(device)

    def multiply(self, rows_TI: Tensor) -> Tensor:
        """Return the product with the matrix's transpose. No row affects another."""
        rows_1TI = rows_TI.float().numpy()[None]
        num_rows = len(rows_TI)
        if num_rows % self.kernel.min_rows:
            rows_1TI = rows_1TI[:, [*range(num_rows), -1]]
        products = [
            session.run(output, {"rows": rows_1TI, "number": number})
            for session, output, number in self.parts
        ]
        rows_TO = (products[0] if len(products) == 1 else torch.cat(products, 2))[0, :num_rows]
        if not np.isfinite(rows_1TI).all():  # Rounding to integers would hide an overflow.
            rows_TO[~rows_TI.isfinite().all(1)] = torch.nan
        return rows_TO.to(rows_TI.dtype)


_Group = list[tuple[PackedMatrix, IntegerMatrix]]


def pack_matrices(modules: Iterable[nn.Module]) -> None:
    """Pack the integer matrices of some modules, except those that only embeddings use."""
    packed = {weight: [*map(_with_kernel, weight.matrices)] for weight in _weights(modules)}
    for ndim, max_size in ((2, SESSION_MATRICES), (3, SESSION_EXPERTS)):
        own = (each for weight in packed if weight.ndim == ndim for each in packed[weight])
        groups = [*_grouped(own, max_size)]
        for group in groups:
            _compile(group, min(torch.get_num_threads(), 1 + MAX_WORKERS // len(groups)))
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
    num_rows = matrix.shape[0]
    num_parts = -(-matrix.nbytes // SESSION_BYTES)
    length = -(-num_rows // num_parts)
    return (matrix.select(slice(start, start + length)) for start in range(0, num_rows, length))


def _grouped(matrices: Iterable[StoredMatrix], max_size: int) -> Iterator[_Group]:
    """Distribute the matrices that have no session yet."""
    group: _Group = []
    for matrix in map(_untransposed, matrices):
        if not isinstance(matrix, PackedMatrix) or matrix.parts:
            continue
        for part in _divided(matrix.original):
            num_bytes = part.nbytes + sum(each.nbytes for _, each in group)
            if group and (num_bytes > SESSION_BYTES or len(group) == max_size):
                yield group
                group = []
            group.append((matrix, part))
    if group:
        yield group


def _compile(group: _Group, num_threads: int) -> None:
    """Build one session, in which each product has a branch that its number selects."""
    graph = Graph(rows=torch.float32, number=torch.int64)

    def add(number: int) -> str:
        (owner, part), is_wanted = group[number], graph.op("Equal", "number", torch.tensor(number))
        return graph.choose(
            is_wanted,
            lambda: [add_product(graph, "rows", part, owner.kernel)],
            lambda: [graph.op("Identity", torch.zeros(1))],
        )[0]

    outputs = [*map(add, range(len(group)))]
    session = graph.compile(outputs, num_threads)
    for number, (owner, _) in enumerate(group):
        owner.parts.append(_Part(session, outputs[number], np.array(number, np.int64)))
    release_mapped_pages()
    release_freed_memory()
