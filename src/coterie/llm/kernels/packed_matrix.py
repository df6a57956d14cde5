"""Gives the integer matrices of any model a kernel, without changing the model's code."""

from __future__ import annotations

from collections.abc import Iterable

import torch
from torch import nn

from coterie.data.pretrained.model_cache import cache_folder
from coterie.llm.kernels.product import Panels, integer_panels
from coterie.llm.quantization.frozen import FrozenWeight, StoredMatrix, Transposed
from coterie.llm.quantization.integer_matrix import IntegerMatrix
from coterie.machine.compute.memory_limit import release_freed_memory
from coterie.machine.files.mapped_files import file_backed, release_mapped_pages

RELEASE_BYTES = 32_000_000  # After packing this much, the pages of the originals are given back.


class PackedMatrix:
    """An integer matrix with a kernel. Other uses than products read the original from its file."""

    def __init__(self, matrix: IntegerMatrix, panels: Panels) -> None:
        mapped = file_backed([*matrix.tensors.values()], cache_folder())
        self.original = IntegerMatrix(matrix.bits, **dict(zip(matrix.tensors, mapped, strict=True)))
        self.multiply = panels
        self.nbytes = matrix.nbytes
        self.slices = self.original.slices
        self.rows = self.original.rows

    def to(self, device: torch.device) -> StoredMatrix:
        """Return the same values on a device."""
        return self if device.type == "cpu" else self.original.to(device)


def pack_matrices(modules: Iterable[nn.Module]) -> None:
    """Pack the integer matrices of some modules, except those that only embeddings use."""
    num_bytes = 0
    for weight in _weights(modules):
        weight.matrices = [*map(_with_kernel, weight.matrices)]
        num_bytes += weight.stored_bytes
        if num_bytes > RELEASE_BYTES:
            num_bytes = 0
            release_mapped_pages()
            release_freed_memory()
    release_mapped_pages()


def packed_kernels(modules: Iterable[nn.Module]) -> set[str]:
    """Return the names of the kernels that the packed matrices of some modules use."""
    matrices = (_untransposed(each) for weight in _weights(modules) for each in weight.matrices)
    return {each.multiply.kernel_name for each in matrices if isinstance(each, PackedMatrix)}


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
    if isinstance(matrix, IntegerMatrix) and (panels := integer_panels(matrix)):
        return PackedMatrix(matrix, panels)
    return matrix
