"""Packs weight matrices for the CPU's kernels, and tests each kernel before it is used."""

from __future__ import annotations

import functools
import logging
import os
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from coterie.errors import JobError, quoted
from coterie.llm.kernels.code import FLOAT_BYTES, compiled
from coterie.llm.kernels.processor import this_processor
from coterie.llm.kernels.product_code import TILE_ROWS, TRAILER_BYTES, Format, multiply, round_rows
from coterie.llm.kernels.program import Program
from coterie.llm.quantization.integer_matrix import IntegerMatrix, pack_codes

VARIABLE = "COTERIE_KERNEL"
INT8 = "int8"
FLOAT32 = "float32"
PORTABLE = "portable"
TOLERANCES = {INT8: 0.02, FLOAT32: 1e-4}  # relative to the norm of each row of the output
TRIAL_SHAPE = (71, 3)  # in outputs and blocks; odd sizes also reach the code for remainders
TASKS_PER_THREAD = 3  # A thread that loses its core then leaves some of its share to the others.

_LOGGER = logging.getLogger("coterie.serving")


class Panels:
    """A copy of a matrix, or of consecutive groups of rows, in the layout that the kernels read."""

    def __init__(self, matrix: IntegerMatrix | Sequence[Tensor], form: Format) -> None:
        self.form = form
        self.kernel_name = INT8 if form.rounds else FLOAT32
        parts = [matrix] if isinstance(matrix, IntegerMatrix) else matrix
        self.num_outputs = sum(each.shape[0] for each in parts)
        (self.num_inputs,) = {each.shape[1] for each in parts}
        num_blocks = self.num_inputs // form.block_size
        self.kernel = compiled(multiply, form)
        bias = interleaved(torch.zeros(self.num_outputs, 1, device="cpu"))
        self.num_panels, _, panel_width = bias.shape
        self.width = self.num_panels * panel_width  # of the output, with its padding
        self.arguments: dict[str, Tensor | int] = {
            "num_panels": self.num_panels,
            "num_blocks": num_blocks,
            "bias": bias,
            **dict.fromkeys(("num_outliers", "columns", "outliers"), 0),
        }
        if not isinstance(matrix, IntegerMatrix):
            self.arguments["weights"] = interleaved(*matrix, dtype=form.dtype)
            return
        codes = matrix.codes.clone() if matrix.codes.storage_offset() % 4 else matrix.codes
        self.arguments["weights"] = interleaved(
            codes.flatten(1).view(torch.int32), dtype=torch.int32
        )
        # The kernels check no bounds, so `expand` and indexing check those of a damaged file.
        dtypes = {"scales": form.dtype, "zero_points": torch.uint8, "offsets": torch.float32}
        for name in dtypes.keys() & matrix.tensors.keys():
            numbers = matrix.tensors[name].expand(self.num_outputs, num_blocks)
            self.arguments[name] = interleaved(numbers, dtype=dtypes[name])
        if matrix.columns is not None and matrix.outliers is not None:
            columns = torch.arange(self.num_inputs, device="cpu")[matrix.columns]
            outliers = interleaved(matrix.outliers.expand(self.num_outputs, len(columns)))
            self.arguments.update(columns=columns, outliers=outliers, num_outliers=len(columns))

    def __call__(self, rows_TI: Tensor) -> Tensor:
        """Return the product with the matrix's transpose. No row affects another."""
        if rows_TI.shape[1:] != (self.num_inputs,) or not rows_TI.is_cpu:
            raise ValueError(f"A layer with {self.num_inputs} inputs got {tuple(rows_TI.shape)}.")
        program = Program(len(rows_TI))
        output = program.buffer("output", self.width)
        add_products(program, [Product(self, rows_TI.float().contiguous(), output)])
        program.run(len(rows_TI))
        return output[:, : self.num_outputs].to(rows_TI.dtype).contiguous()


class Product(NamedTuple):
    """A product in a program. The rows of `output` need room for the matrix's padding."""

    matrix: Panels
    source: Tensor
    output: Tensor
    accumulates: bool = False
    bias_O: Tensor | None = None


def add_products(program: Program, products: Sequence[Product]) -> None:
    """Append matrix products to `program`. They may run in parallel, so none may need another.

    The input is quantised only once, so all products that need it in 8 bits must have the same one.
    """
    rounded: dict[tuple[int, int], Tensor] = {}
    arguments: dict[str, Tensor | int]
    for matrix, source, *_ in products:
        key = matrix.form.bits, matrix.form.block_size
        if matrix.form.rounds and key not in rounded:
            num_blocks = matrix.num_inputs // matrix.form.block_size
            width = num_blocks * (matrix.form.block_size + TRAILER_BYTES) // FLOAT_BYTES
            rounded[key] = program.buffer(key, width, TILE_ROWS)
            arguments = {"source": source, "rounded": rounded[key], "num_blocks": num_blocks}
            program.add(compiled(round_rows, *key), program.row_tasks, arguments)
    for index, (matrix, source, output, accumulates, bias_O) in enumerate(products):
        arguments = {
            **matrix.arguments,
            "source": source,
            "rounded": rounded.get((matrix.form.bits, matrix.form.block_size), 0),
            "output": output,
            "accumulates": accumulates,
        }
        if bias_O is not None:
            arguments["bias"] = interleaved(bias_O[:, None])
        num_tasks = min(matrix.num_panels, TASKS_PER_THREAD * program.num_threads)
        program.add(matrix.kernel, num_tasks, arguments, waits=index == 0)


def interleaved(*parts: Tensor, dtype: torch.dtype = torch.float32) -> Tensor:
    """Join rows into the shape (panels, columns, rows of a panel), padded with zeros."""
    width = 2 * this_processor().lanes
    if any(len(each) % width for each in parts[:-1]):
        parts = (torch.cat(parts),)
    counts = [-(-len(each) // width) for each in parts]
    panels = torch.empty(sum(counts), parts[0].shape[1], width, dtype=dtype, device="cpu")
    for own, values_OI in zip(panels.split_with_sizes(counts), parts, strict=True):
        num_whole, num_left = divmod(len(values_OI), width)
        whole, rest = values_OI.detach().split_with_sizes([num_whole * width, num_left])
        own[:num_whole] = torch.unflatten(whole, 0, (num_whole, width)).mT
        own[num_whole:].zero_()[..., :num_left] = rest.T
    return panels


def float_panels(weights: Sequence[Tensor], dtype: torch.dtype) -> Panels | None:
    """Join matrices in a floating-point type, or return None if there is no kernel for it."""
    is_usable = _wanted() != PORTABLE and not _problem(Format(dtype))
    return Panels(weights, Format(dtype)) if is_usable else None


def integer_panels(matrix: IntegerMatrix, may_round: bool = True) -> Panels | None:
    """Pack a matrix, or return None if PyTorch has to expand it for each product."""
    if (wanted := _wanted()) == PORTABLE or not matrix.codes.is_cpu:
        return None
    scales = matrix.scales
    is_narrow = scales.dtype == torch.float32 and scales.bfloat16().float().equal(scales)
    dtype = torch.bfloat16 if is_narrow else scales.dtype
    has_parts = matrix.zero_points is not None, matrix.offsets is not None
    problem = ""
    allowed = [name for name in TOLERANCES if may_round or name != INT8]
    for name in [wanted] if wanted else allowed:
        form = Format(dtype, matrix.bits, matrix.block_size, *has_parts, rounds=name == INT8)
        if not (problem := _problem(form)):
            return Panels(matrix, form)
    _warn_once(problem)
    return None


def unrounded_panels(matrix: IntegerMatrix, form: Format) -> Panels | None:
    """Pack a matrix for activations in float32, or return None if that kernel fails."""
    form = form._replace(rounds=False)
    return None if _problem(form) else Panels(matrix, form)


def is_kernel_forced() -> bool:
    """Return whether the user has chosen one kernel for all layers."""
    return bool(_wanted())


def is_close(found: Tensor, expected: Tensor, tolerance: float) -> bool:
    """Check that the error of each row is at most a fraction of that row's norm."""
    errors, sizes = (each.square().sum(-1) for each in (found - expected, expected))
    return bool((errors <= tolerance**2 * sizes).all())


def _wanted() -> str:
    wanted = os.environ.get(VARIABLE, "").strip().lower()
    if wanted not in ("", INT8, FLOAT32, PORTABLE):
        raise JobError(f"{VARIABLE} is {wanted!r:.40}. Set it to int8, float32 or portable.")
    return wanted


@functools.cache
def _problem(form: Format) -> str:
    """Check a kernel against the expanded matrix, and return what is wrong with it."""
    generator = torch.Generator().manual_seed(0)
    integers = functools.partial(
        torch.randint, 2**form.bits, generator=generator, dtype=torch.uint8
    )
    normal = functools.partial(torch.randn, generator=generator, dtype=torch.float32)
    numbers = normal(TRIAL_SHAPE).to(form.dtype)
    matrix: IntegerMatrix | list[Tensor] = [numbers]
    if form.bits:
        matrix = IntegerMatrix(
            form.bits,
            pack_codes(integers((*TRIAL_SHAPE, form.block_size)), form.bits),
            numbers,
            integers(TRIAL_SHAPE) if form.has_zero_points else None,
            normal(TRIAL_SHAPE) if form.has_offsets else None,
            torch.tensor([5, 2, 40]),
            normal(TRIAL_SHAPE),
        )
    dense = matrix.dense() if isinstance(matrix, IntegerMatrix) else numbers
    # A scale that rows share would erase the small rows, and sums in 16 bits would saturate.
    rows_TI = normal((2 * TILE_ROWS - 1, dense.shape[1]))
    rows_TI[1].sign_().mul_(1000)
    try:
        panels = Panels(matrix, form)
        found = panels(rows_TI)
    except Exception as error:  # The library may be missing, or the CPU may be too old.
        return f"{quoted(error):.200}"
    expected = rows_TI.double() @ dense.double().T
    is_right = is_close(found, expected, TOLERANCES[panels.kernel_name])
    return "" if is_right else f"the {panels.kernel_name} kernel gives wrong products"


@functools.cache
def _warn_once(problem: str) -> None:
    _LOGGER.warning(
        "Quantized weights are slow here, because their kernels cannot be used (%s). They need a "
        "CPU with AVX2 or 64-bit ARM, and llvmlite: pip install --upgrade llvmlite",
        problem,
    )
