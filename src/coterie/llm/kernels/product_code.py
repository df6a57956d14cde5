"""The kernels that multiply rows of activations with a matrix that is stored in panels.

A panel holds as many outputs as two registers, and has them side by side for each input. Its
weights are thus read as one stream, and no sum crosses the lanes of a register.
"""

from __future__ import annotations

from typing import NamedTuple

import torch

from coterie.llm.kernels.code import FLOAT, FLOAT_BYTES, INT, POINTER, Code, Value, Variable
from coterie.llm.kernels.processor import AVX2, DOTPROD, NEON, VNNI
from coterie.llm.kernels.program import NUM_ROWS, slot

TILE_ROWS = 8  # that share one reading of a panel
WORD_BYTES = 4  # A word has the codes that one lane multiplies at once.
LINE_BYTES = 64
PREFETCH_BYTES = 4096
# A block of rounded activations ends with its scale, its codes' negated sum, and its exact sum.
TRAILER_BYTES = 16
ROUNDER = 1.5 * 2**23  # Adding it leaves the nearest integer in the low bits of a float.


class Format(NamedTuple):
    """How a matrix is stored. `dtype` is that of its scales, or without `bits` of its values."""

    dtype: torch.dtype
    bits: int = 0
    block_size: int = 1
    has_zero_points: bool = False
    has_offsets: bool = False
    rounds: bool = False  # whether the product rounds each block of activations to 8 bits


def round_rows(code: Code, bits: int, block_size: int) -> None:
    """Round each block of `source` to 8 bits, in the order in which codes of `bits` unpack."""
    order = [0, 2, 4, 6, 1, 3, 5, 7] if bits == 4 else range(8)
    with (
        code.loop(code.task, slot(code.state, NUM_ROWS), code.argument("num_tasks")) as row,
        code.loop(0, code.argument("num_blocks")) as block,
    ):
        source = code.row("source", row).at(block * (block_size * FLOAT_BYTES))
        values = source.load(FLOAT, block_size)
        peak = values.apply("fabs").reduce(Value.max).max(1e-30)
        rounded = values.apply("fma", peak.like(127) / peak, ROUNDER)
        codes = rounded.to("bitcast", "i32").to("trunc", "i8")
        target = _rounded_block(code, row, block, block_size)
        target.store(codes.pick(start + n for start in range(0, block_size, 8) for n in order))
        total = values.reduce()
        # With this term, the scale passes on NaN and infinity, which the codes would hide.
        scale = peak / 127 + total * 0
        for index, each in enumerate((scale, (rounded.like(ROUNDER) - rounded).reduce(), total)):
            target.at(block_size + index * FLOAT_BYTES).store(each)


def multiply(code: Code, form: Format) -> None:
    """Generate the kernel for `output = source @ weights.T + bias`.

    Each task computes some of the columns. With `accumulates`, it adds them to `output` instead.
    """
    num_panels = code.argument("num_panels")
    first, end = (num_panels * (code.task + n) // code.argument("num_tasks") for n in (0, 1))
    num_rows = slot(code.state, NUM_ROWS)
    with code.loop(first, end) as panel:
        done = Variable(code.constant(0))
        for height in (TILE_ROWS, 4, 2, 1)[code.processor.num_registers < 32 :]:
            with code.when(lambda: done.get() + height <= num_rows, repeats=True):  # noqa: B023
                _Tile(code, form, panel, done.get(), height).compute()
                done.set(done.get() + height)


class _Tile:
    """The outputs of one panel for a few rows, which stay in registers."""

    def __init__(self, code: Code, form: Format, panel: Value, row: Value, height: int) -> None:
        self._code = code
        self._form = form
        self._panel = panel
        self._width = 2 * code.processor.lanes
        self._rows = [row + each for each in range(height)]
        self._sources = [code.row("source", each) for each in self._rows]
        self._weights = code.row("weights", panel)
        bias = self._read("bias", code.constant(0))
        self._sums = [Variable(bias) for _ in self._rows]

    def compute(self) -> None:
        code = self._code
        form = self._form
        with code.loop(0, code.argument("num_blocks")) as block:
            if not form.bits:
                address = self._streamed(block, form.dtype.itemsize)
                self._add(block, _floats(address, form.dtype, self._width))
            elif form.rounds:
                self._add_rounded_block(block)
            else:
                self._add_expanded_block(block)
        with code.loop(0, code.argument("num_outliers")) as index:
            column = code.row("columns", index).load(INT)
            self._add(column, self._read("outliers", index))
        for row, each in zip(self._rows, self._sums, strict=True):
            target = code.row("output", row).at(self._panel * (self._width * FLOAT_BYTES))
            with code.when(lambda: code.constant(0) < code.argument("accumulates")):
                each.set(each.get() + target.load(FLOAT, self._width))
            target.store(each.get())

    def _add(self, column: Value, weights: Value) -> None:
        for source, each in zip(self._sources, self._sums, strict=True):
            each.set(weights.apply("fma", source.at(column * FLOAT_BYTES).load(), each.get()))

    def _add_expanded_block(self, block: Value) -> None:
        bits = self._form.bits
        scales, zeros, offsets = self._block_numbers(block)
        with self._code.loop(0, self._form.block_size * bits // 32) as index:
            words = self._words(block, index)
            for position in range(32 // bits):
                codes = (words >> position * bits & 2**bits - 1).to("sitofp", FLOAT)
                column = block * self._form.block_size + index * (32 // bits) + position
                self._add(column, (codes - zeros).apply("fma", scales, offsets))

    def _add_rounded_block(self, block: Value) -> None:
        code = self._code
        bits = self._form.bits
        size = self._form.block_size
        first = _rounded_block(code, self._rows[0], block, size)
        inputs = [first.at(row * (size + TRAILER_BYTES)) for row in range(len(self._rows))]
        dots = [Variable(code.constant(0, "i32", self._width)) for _ in inputs]
        is_signed = bits == 8 and code.processor.dot != VNNI
        with code.loop(0, size * bits // 32) as index:
            words = self._words(block, index)
            parts = [words ^ -0x7F7F7F80 if is_signed else words]  # flips the top bit of each byte
            if bits == 4:
                parts = [words & 0x0F0F0F0F, words >> 4 & 0x0F0F0F0F]
            for half, part in enumerate(parts):
                offset = (index * len(parts) + half) * WORD_BYTES
                for own, each in zip(inputs, dots, strict=True):
                    each.set(_dot(each.get(), part, own.at(offset).load("i32"), is_signed))
        scales, zeros, offsets = self._block_numbers(block)
        zeros = zeros - 128 if is_signed else zeros
        for own, dot, each in zip(inputs, dots, self._sums, strict=True):
            scale, negated, total = (own.at(size + n * FLOAT_BYTES).load() for n in range(3))
            exact = zeros.apply("fma", negated, dot.get().to("sitofp", FLOAT))
            each.set(exact.apply("fma", scales * scale, each.get()))
            if self._form.has_offsets:
                each.set(offsets.apply("fma", total, each.get()))

    def _block_numbers(self, block: Value) -> tuple[Value, Value, Value]:
        """Return the scales, zero points and offsets of a block."""
        form = self._form
        scales = self._read("scales", block, form.dtype)
        zeros = scales.like(2 ** (form.bits - 1))
        if form.has_zero_points:
            zeros = self._read("zero_points", block, torch.uint8)
        return scales, zeros, self._read("offsets", block) if form.has_offsets else scales.like(0)

    def _words(self, block: Value, index: Value) -> Value:
        position = block * (self._form.block_size * self._form.bits // 32) + index
        return self._streamed(position, WORD_BYTES).load("i32", self._width)

    def _streamed(self, position: Value, value_bytes: int) -> Value:
        address = self._weights.at(position * (self._width * value_bytes))
        for line in range(0, self._width * value_bytes, LINE_BYTES):
            address.at(PREFETCH_BYTES + line).prefetch()
        return address

    def _read(self, name: str, index: Value, dtype: torch.dtype = torch.float32) -> Value:
        address = self._code.row(name, self._panel).at(index * (self._width * dtype.itemsize))
        address.at(PREFETCH_BYTES // 8).prefetch()
        return _floats(address, dtype, self._width)


def _rounded_block(code: Code, row: Value, block: Value, block_size: int) -> Value:
    """Return the address of a block of activations. Those of a tile's rows are adjacent."""
    number = (row // TILE_ROWS * code.argument("num_blocks") + block) * TILE_ROWS + row % TILE_ROWS
    return code.argument("rounded", POINTER).at(number * (block_size + TRAILER_BYTES))


def _floats(address: Value, dtype: torch.dtype, lanes: int) -> Value:
    if dtype == torch.bfloat16:
        return (address.load("i16", lanes).to("zext", "i32") << 16).to("bitcast", FLOAT)
    if dtype == torch.float16:
        return address.load("half", lanes).to("fpext", FLOAT)
    if dtype == torch.uint8:
        return address.load("i8", lanes).to("zext", "i32").to("sitofp", FLOAT)
    return address.load(FLOAT, lanes)


def _dot(sums: Value, words: Value, four_inputs: Value, is_signed: bool) -> Value:
    """Add to each lane the products of its word's four bytes with four signed activations."""
    code = sums.code
    kind = code.processor.dot
    lanes = sums.lanes
    if lanes > (8 if kind == AVX2 else code.processor.lanes):
        halves = zip(sums.split(lanes // 2), words.split(lanes // 2), strict=True)
        low, high = (_dot(own, part, four_inputs, is_signed) for own, part in halves)
        return low.pick(range(lanes), high)
    inputs = sums.like(four_inputs)
    if kind == VNNI:
        return code.call(f"x86.avx512.vpdpbusd.{32 * lanes}", [sums, words, inputs], "i32", lanes)
    words, inputs = (each.to("bitcast", "i8", 4 * lanes) for each in (words, inputs))
    if kind == DOTPROD:
        return code.call("aarch64.neon.sdot.v4i32.v16i8", [sums, words, inputs], "i32", lanes)
    if kind == NEON:
        pairs = (words.to("sext", "i16") * inputs.to("sext", "i16")).split(8)
        wide = [code.call("aarch64.neon.saddlp.v4i32.v8i16", [p], "i32", 4) for p in pairs]
        return sums + code.call("aarch64.neon.addp.v4i32", wide, "i32", 4)
    if is_signed:  # The sums in 16 bits would saturate with codes above 128.
        words, inputs = (
            code.call("x86.avx2.psign.b", [x, words], "i8", 32) for x in (words, inputs)
        )
    narrow = code.call("x86.avx2.pmadd.ub.sw", [words, inputs], "i16", 16)
    return sums + code.call("x86.avx2.pmadd.wd", [narrow, narrow.like(1)], "i32", 8)
