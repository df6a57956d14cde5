"""The product with an integer matrix, and the choice of its kernel by a trial on this CPU."""

from __future__ import annotations

import functools
import logging
import os
import time
import timeit
from collections.abc import Callable
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from coterie.errors import JobError, quoted
from coterie.llm.kernels.graph import CONTRIB, Graph
from coterie.llm.quantization.integer_matrix import IntegerMatrix, pack_codes

VARIABLE = "COTERIE_KERNEL"
INT8 = "int8"
FLOAT32 = "float32"
PORTABLE = "portable"
ACCURACY_LEVELS = {INT8: 4, FLOAT32: 1}
TOLERANCES = {INT8: 0.02, FLOAT32: 1e-4}  # relative to the norm of each row of the output
MIN_SPEEDUP = 2.0  # Kernels round differently, so noise in the times must not change the choice.
# Odd sizes also reach the code for remainders.
TRIAL_ROWS = 509
TRIAL_BLOCKS = 7

_LOGGER = logging.getLogger("coterie.serving")


class Kernel(NamedTuple):
    """A kernel. That named int8 rounds each block of an input row with a scale of its own."""

    name: str
    min_rows: int = 1  # If 2, a single row sums in another order, and on some CPUs an odd last one.


def kernel_for(matrix: IntegerMatrix) -> Kernel | None:
    """Return the kernel for a matrix, or None if PyTorch has to expand it for each product."""
    wanted = os.environ.get(VARIABLE, "").strip().lower()
    if wanted not in ("", INT8, FLOAT32, PORTABLE):
        raise JobError(f"{VARIABLE} is {wanted!r:.40}. Set it to int8, float32 or portable.")
    if wanted == PORTABLE or not matrix.codes.is_cpu:
        return None
    has_parts = matrix.zero_points is not None, matrix.offsets is not None
    kernel = _choose(wanted, matrix.bits, matrix.block_size, *has_parts)
    return kernel._replace(min_rows=2) if kernel and matrix.outliers is not None else kernel


def add_product(graph: Graph, rows: str, matrix: IntegerMatrix, kernel: Kernel) -> str:
    """Add the product of `rows`, of the shape (1, tokens, inputs), with the matrix's transpose."""
    # The runtime packs these beside the codes, but also keeps the originals.
    parts = [graph.constant(matrix.scales.float(), is_paged=True)]
    if (zero_points := matrix.zero_points) is not None:
        padded = functional.pad(zero_points, (0, zero_points.shape[1] % (8 // matrix.bits)))
        parts.append(graph.constant(pack_codes(padded, matrix.bits), is_paged=True))
    product = graph.op(
        "MatMulNBits",
        rows,
        matrix.codes,
        *parts,
        domain=CONTRIB,
        N=matrix.shape[0],
        K=matrix.shape[1],
        bits=matrix.bits,
        block_size=matrix.block_size,
        accuracy_level=ACCURACY_LEVELS[kernel.name],
    )
    if matrix.columns is not None and matrix.outliers is not None:
        inputs = graph.op("Gather", rows, matrix.columns, axis=2)
        product = graph.op("Add", product, graph.op("MatMul", inputs, matrix.outliers.T))
    if matrix.offsets is None:
        return product
    blocks = graph.op("Reshape", rows, torch.tensor([0, 0, -1, matrix.block_size]))
    sums = graph.op("ReduceSum", blocks, torch.tensor([3]), keepdims=0)
    return graph.op("Add", product, graph.op("MatMul", sums, matrix.offsets.float().T))


@functools.cache
def _choose(
    wanted: str, bits: int, block_size: int, has_zero_points: bool, has_offsets: bool
) -> Kernel | None:
    generator = torch.Generator().manual_seed(0)
    blocks = (TRIAL_ROWS, TRIAL_BLOCKS)
    integers = functools.partial(torch.randint, 2**bits, generator=generator, dtype=torch.uint8)
    normal = functools.partial(torch.randn, generator=generator, dtype=torch.float32)
    matrix = IntegerMatrix(
        bits,
        pack_codes(integers((*blocks, block_size)), bits),
        normal(blocks),
        integers(blocks) if has_zero_points else None,
        normal(blocks) if has_offsets else None,
    )
    # A scale that rows share would erase the small row, and sums in 16 bits would saturate.
    rows_1TI = normal((1, 3, matrix.shape[1]))
    rows_1TI[0, 1].sign_().mul_(1000)
    seconds = {}
    problem = ""
    for name in [wanted] if wanted else ACCURACY_LEVELS:
        try:
            kernel, elapsed_s = _trial(name, matrix, rows_1TI)
            seconds[kernel] = elapsed_s * (1 if name == INT8 else MIN_SPEEDUP)
        except Exception as error:  # The runtime may be missing, or lack a kernel for this CPU.
            problem = f"{quoted(error):.200}"
    if not seconds:
        _warn_once(problem)
    return min(seconds, key=seconds.__getitem__, default=None)


def _trial(name: str, matrix: IntegerMatrix, rows_1TI: Tensor) -> tuple[Kernel, float]:
    """Check a kernel against the expanded matrix, and return it with the time of a product."""
    graph = Graph(rows=torch.float32)
    output = add_product(graph, "rows", matrix, Kernel(name))
    session = graph.compile([output], num_threads=1)

    def multiply(num_rows: int) -> Tensor:
        return session.run(output, {"rows": rows_1TI[:, :num_rows].numpy()})

    expected = rows_1TI @ matrix.dense().T
    found = multiply(rows_1TI.shape[1])
    if not is_close(found, expected, TOLERANCES[name]):
        raise ValueError(f"the {name} kernel gives wrong products")
    kernel = Kernel(name, 1 if multiply(1).equal(found[:, :1]) else 2)
    return kernel, _shortest_s(lambda: multiply(kernel.min_rows))


def is_close(found: Tensor, expected: Tensor, tolerance: float) -> bool:
    """Check that the error of each row is at most a fraction of that row's norm."""
    errors, sizes = (each.square().sum(-1) for each in (found - expected, expected))
    return bool((errors <= tolerance**2 * sizes).all())


def _shortest_s(run: Callable[[], object]) -> float:
    return min(timeit.repeat(run, timer=time.perf_counter, repeat=10, number=1))


@functools.cache
def _warn_once(problem: str) -> None:
    _LOGGER.warning(
        "Quantized weights are slow here, because ONNX Runtime cannot multiply them (%s). Install "
        "it with: pip install --upgrade 'coterie[llm]'",
        problem,
    )
