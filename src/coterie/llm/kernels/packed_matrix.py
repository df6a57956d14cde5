"""Gives the integer matrices of any model a kernel, without changing the model's code."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterable
from typing import cast

import torch
from torch import Tensor, nn

from coterie.data.pretrained.model_cache import cache_folder
from coterie.llm.kernels.product import Panels, integer_panels, is_kernel_forced, unrounded_panels
from coterie.llm.quantization.frozen import FrozenWeight, StoredMatrix, Transposed
from coterie.llm.quantization.integer_matrix import IntegerMatrix
from coterie.machine.compute.memory_limit import release_freed_memory
from coterie.machine.files.mapped_files import file_backed, release_mapped_pages

RELEASE_BYTES = 32_000_000  # After packing this much, the pages of the originals are given back.
# Rounded activations may add this much noise to a layer's outputs, relative to their spread. The
# layers of SmolLM2 get up to 0.05, and the head of GPT-2 gets 0.2.
MAX_ROUNDING_NOISE = 0.1
SAMPLED_OUTPUTS = 64


class PackedMatrix:
    """An integer matrix with a kernel. Lookups of rows read the original from its file."""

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


def pack_matrices(
    modules: Iterable[nn.Module],
    example: Callable[[], object] | None = None,
    may_round: bool = True,
) -> None:
    """Pack the integer matrices of some modules, except those that only embeddings use.

    `example` runs the model once. A layer keeps its activations in float32 if they have outliers in
    that run, or if `may_round` is false.
    """
    modules = [*modules]
    earlier = _packed(modules)
    num_bytes = 0
    for weight in _weights(modules):
        weight.matrices = [_with_kernel(each, may_round) for each in weight.matrices]
        num_bytes += weight.stored_bytes
        if num_bytes > RELEASE_BYTES:
            num_bytes = 0
            release_mapped_pages()
            release_freed_memory()
    rounding = [each for each in _packed(modules) - earlier if each.multiply.form.rounds]
    if example and rounding and not is_kernel_forced():
        for matrix in _with_outliers(rounding, example):
            panels = unrounded_panels(matrix.original, matrix.multiply.form)
            matrix.multiply = panels or matrix.multiply
    release_mapped_pages()


def packed_kernels(modules: Iterable[nn.Module]) -> set[str]:
    """Return the names of the kernels that the packed matrices of some modules use."""
    return {each.multiply.kernel_name for each in _packed(modules)}


class _NoiseMeter:
    """Stands in for a matrix's kernel, and compares some of its outputs with the exact ones."""

    def __init__(self, matrix: PackedMatrix) -> None:
        self.panels = matrix.multiply
        self.noise: list[float] = []  # of each token
        self._original = matrix.original

    def __call__(self, rows_TI: Tensor) -> Tensor:
        found_TO = self.panels(rows_TI.float())
        sampled = slice(None, None, max(1, self.panels.num_outputs // SAMPLED_OUTPUTS))
        exact_TS = rows_TI.float() @ self._original.select(sampled).dense().T
        # The norm would hide the noise of a head, whose logits share a large offset.
        noise_T = (found_TO[:, sampled] - exact_TS).std(1) / exact_TS.std(1)
        self.noise += noise_T.nan_to_num().tolist()
        return found_TO.to(rows_TI.dtype)


def _with_outliers(
    matrices: Iterable[PackedMatrix], example: Callable[[], object]
) -> list[PackedMatrix]:
    """Run the example, and return the matrices whose outputs suffer from rounded activations."""
    meters = {matrix: _NoiseMeter(matrix) for matrix in matrices}
    try:
        for matrix, meter in meters.items():
            matrix.multiply = cast(Panels, meter)
        example()
    finally:
        for matrix, meter in meters.items():
            matrix.multiply = meter.panels
    return [
        matrix
        for matrix, meter in meters.items()
        if meter.noise and statistics.median(meter.noise) > MAX_ROUNDING_NOISE
    ]


def _packed(modules: Iterable[nn.Module]) -> set[PackedMatrix]:
    matrices = (_untransposed(each) for weight in _weights(modules) for each in weight.matrices)
    return {each for each in matrices if isinstance(each, PackedMatrix)}


def _weights(modules: Iterable[nn.Module]) -> Iterable[FrozenWeight]:
    layers = (
        each for each in nn.ModuleList(modules).modules() if not isinstance(each, nn.Embedding)
    )
    weights = (weight for layer in layers for weight in layer.parameters(recurse=False))
    return dict.fromkeys(each for each in weights if isinstance(each, FrozenWeight))


def _untransposed(matrix: StoredMatrix) -> StoredMatrix:
    return matrix.original if isinstance(matrix, Transposed) else matrix


def _with_kernel(matrix: StoredMatrix, may_round: bool) -> StoredMatrix:
    if isinstance(matrix, Transposed):
        return Transposed(_with_kernel(matrix.original, may_round))
    if isinstance(matrix, IntegerMatrix) and (panels := integer_panels(matrix, may_round)):
        return PackedMatrix(matrix, panels)
    return matrix
