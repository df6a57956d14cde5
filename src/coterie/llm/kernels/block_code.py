"""The kernels of a transformer block other than its products: norms, gates and attention.

A span is a few consecutive tokens of one sequence, which attention handles together.
"""

from __future__ import annotations

import functools
import math
import operator
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from coterie.llm.kernels.code import FLOAT, FLOAT_BYTES, POINTER, SLOT_BYTES, Code, Value, Variable
from coterie.llm.kernels.product_code import LINE_BYTES, ROUNDER
from coterie.llm.kernels.program import NUM_ROWS, NUM_SPANS, SPANS, slot

SPAN_TOKENS = 16
STATE_FLOATS = 32  # that attention keeps for each token and head
LOWEST_SCORE = -1e30


class Span(NamedTuple):
    """The slots of a span. Each group of layers with a common cache has its own list of them."""

    row: Value
    num_rows: Value
    position: Value
    cache: Value  # the address that the sequence's first token has or would have
    capacity: Value


def normalize(code: Code, width: int, epsilon: float) -> None:
    """Write the RMS norm of each row of `source` to `output`."""
    lanes = math.gcd(width, 2 * code.processor.lanes)
    with _rows(code) as row:
        source = code.row("source", row)
        output = code.row("output", row)
        squares = Variable(code.constant(0, FLOAT, lanes))
        with code.loop(0, width * FLOAT_BYTES, lanes * FLOAT_BYTES) as offset:
            values = source.at(offset).load(FLOAT, lanes)
            squares.set(values.apply("fma", values, squares.get()))
        factor = _inverse_root(squares.get().reduce() / width + epsilon)
        with code.loop(0, width * FLOAT_BYTES, lanes * FLOAT_BYTES) as offset:
            weights = code.argument("weights", POINTER).at(offset).load(FLOAT, lanes)
            output.at(offset).store(source.at(offset).load(FLOAT, lanes) * factor * weights)


def gate(code: Code, width: int) -> None:
    """Multiply `values` by the SiLU of `gates`, in place."""
    lanes = math.gcd(width, code.processor.lanes)
    with _rows(code) as row, code.loop(0, width * FLOAT_BYTES, lanes * FLOAT_BYTES) as offset:
        gates = code.row("gates", row).at(offset).load(FLOAT, lanes)
        values = code.row("values", row).at(offset)
        small = _exp(gates.apply("fabs") * -1)
        sigmoid = small.where(gates < 0, 1) / (small + 1)
        values.store(gates * sigmoid * values.load(FLOAT, lanes))


def rotate(code: Code, head_size: int, epsilon: float | None) -> None:
    """Rotate the queries in place, and cache the rotated keys and the values.

    With `epsilon`, each head of the queries and keys is normalized first.
    """
    head_bytes = head_size * FLOAT_BYTES
    half = head_size // 2

    def head(name: str, row: Value, number: Value) -> Value:
        return code.row(name, row).at(number * head_bytes)

    def rotated(name: str, row: Value, number: Value) -> Value:
        values = head(name, row, number).load(FLOAT, head_size)
        if epsilon is not None:
            factor = _inverse_root((values * values).reduce() / head_size + epsilon)
            values *= code.argument(f"{name}_norm", POINTER).load(FLOAT, head_size) * factor
        cos, sin = (code.row(each, row).load(FLOAT, head_size) for each in ("cos", "sin"))
        return values * cos + (values * -1).pick(range(half, half + head_size), values) * sin

    num_keys = code.argument("num_keys")
    with (
        _spans(code, code.task, code.argument("num_tasks")) as span,
        code.loop(0, span.num_rows) as index,
    ):
        row = span.row + index
        with code.loop(0, code.argument("num_queries")) as number:
            head("queries", row, number).store(rotated("queries", row, number))
        offset = (span.position + index) * head_bytes
        with code.loop(0, num_keys) as number:
            _cached(span, number, head_bytes).at(offset).store(rotated("keys", row, number))
            values = head("values", row, number).load(FLOAT, head_size)
            _cached(span, num_keys + number, head_bytes).at(offset).store(values)


def attend(code: Code, head_size: int, scale: float) -> None:
    """Compute attention with a running softmax, for `num_shared` heads that have the same keys.

    The keys are read in groups that begin at fixed positions, so chunks do not change the result.
    """
    head_bytes = head_size * FLOAT_BYTES
    lanes = math.gcd(head_size, code.processor.lanes)
    num_shared = code.argument("num_shared")
    num_queries = code.argument("num_queries")
    num_keys = code.argument("num_keys")
    window = code.argument("window")
    num_parts = num_queries // num_shared
    first_head = code.task % num_parts * num_shared
    key_head = first_head * num_keys // num_queries

    @contextmanager
    def heads(row: Value) -> Iterator[_Head]:
        with code.loop(first_head, first_head + num_shared) as number:
            query, output = (
                code.row(x, row).at(number * head_bytes) for x in ("queries", "output")
            )
            state = code.row("softmax", row).at(number * (STATE_FLOATS * FLOAT_BYTES))
            yield _Head(query, output, state, state.at(LINE_BYTES))

    with _spans(code, code.task // num_parts, code.argument("num_tasks") // num_parts) as span:
        cache = [_cached(span, each, head_bytes) for each in (key_head, num_keys + key_head)]
        with code.loop(span.row, span.row + span.num_rows) as row, heads(row) as head:
            head.output.store(code.constant(0, FLOAT, head_size))
            head.peak.store(code.constant(LOWEST_SCORE, FLOAT))
            head.totals.store(code.constant(0, FLOAT, lanes))
        oldest = (span.position + 1 - window).max(0) // lanes * lanes
        with (
            code.loop(oldest, span.position + span.num_rows, lanes) as start,
            code.loop(0, span.num_rows) as index,
        ):
            end = span.position + index + 1 - start
            visible = (end - window).max(0), end.min(lanes)
            keys, values = (each.at(start * head_bytes) for each in cache)
            with code.when(lambda: visible[0] < visible[1]), heads(span.row + index) as head:
                scores = _scores(head.query.load(FLOAT, head_size), keys, visible, lanes)
                _add_values(head, scores * scale, values, visible, head_size)
        with code.loop(span.row, span.row + span.num_rows) as row, heads(row) as head:
            total = head.totals.load(FLOAT, lanes).reduce()
            head.output.store(head.output.load(FLOAT, head_size) / total)


class _Head(NamedTuple):
    """The addresses of a query, of its output, and of the running maximum and sums of softmax."""

    query: Value
    output: Value
    peak: Value
    totals: Value


def _scores(query: Value, keys: Value, visible: tuple[Value, Value], lanes: int) -> Value:
    """Return a query's products with a group of keys, or minus infinity for hidden ones."""
    code = query.code
    partial = code.allocate(FLOAT, lanes * lanes)
    with code.loop(*visible) as index:
        products = query * _read_ahead(keys, index, query.lanes, lanes)
        folded = functools.reduce(operator.add, products.split(lanes))
        partial.at(index * (lanes * FLOAT_BYTES)).store(folded)
    sums = [partial.at(n * lanes * FLOAT_BYTES).load(FLOAT, lanes) for n in range(lanes)]
    while len(sums) > 1:
        evens, odds = range(0, 2 * lanes, 2), range(1, 2 * lanes, 2)
        pairs = zip(sums[::2], sums[1::2], strict=True)
        sums = [left.pick(evens, right) + left.pick(odds, right) for left, right in pairs]
    numbers = Value(code, f"<{', '.join(f'i32 {n}' for n in range(lanes))}>", "i32", lanes)
    low, high = (numbers.like(each.to("trunc", "i32")) for each in visible)
    return sums[0].where((low <= numbers) & (numbers < high), -math.inf)


def _add_values(
    head: _Head, scores: Value, values: Value, visible: tuple[Value, Value], head_size: int
) -> None:
    code = scores.code
    previous = head.peak.load()
    peak = scores.reduce(Value.max).max(previous)
    decay = _exp(previous - peak)
    weights = _exp(scores - peak)
    head.peak.store(peak)
    head.totals.store(head.totals.load(FLOAT, scores.lanes).apply("fma", decay, weights))
    stored = code.allocate(FLOAT, scores.lanes)
    stored.store(weights)
    output = Variable(head.output.load(FLOAT, head_size) * decay)
    with code.loop(*visible) as index:
        own = _read_ahead(values, index, head_size, scores.lanes)
        output.set(own.apply("fma", stored.at(index * FLOAT_BYTES).load(), output.get()))
    head.output.store(output.get())


def _read_ahead(heads: Value, index: Value, head_size: int, group_size: int) -> Value:
    """Read a cached key or value, and prefetch its counterpart in the next group."""
    head_bytes = head_size * FLOAT_BYTES
    address = heads.at(index * head_bytes)
    for line in range(0, head_bytes, LINE_BYTES):
        address.at(group_size * head_bytes + line).prefetch()
    return address.load(FLOAT, head_size)


@contextmanager
def _rows(code: Code) -> Iterator[Value]:
    with code.loop(code.task, slot(code.state, NUM_ROWS), code.argument("num_tasks")) as row:
        yield row


@contextmanager
def _spans(code: Code, first: Value, step: Value) -> Iterator[Span]:
    num_spans = slot(code.state, NUM_SPANS)
    num_slots = len(Span._fields)
    with code.loop(first, num_spans, step) as number:
        offset = (code.argument("group") * num_spans + number) * (num_slots * SLOT_BYTES)
        slots = slot(code.state, SPANS, POINTER).at(offset)
        span = Span(*(slot(slots, each) for each in range(num_slots)))
        yield span._replace(cache=span.cache.to("inttoptr", POINTER))


def _cached(span: Span, head: Value, head_bytes: int) -> Value:
    """Return the address of a head in the KV cache. A layer's value heads follow its key heads."""
    code = head.code
    number = code.argument("layer") * code.argument("num_keys") * 2 + head
    return span.cache.at(number * span.capacity * head_bytes)


def _inverse_root(value: Value) -> Value:
    return value.like(1) / value.apply("sqrt")


def _exp(values: Value) -> Value:
    """Return the exponential of values up to zero, as a power of two times a Taylor series."""
    rounded = values.apply("fma", 1 / math.log(2), ROUNDER)
    exponents = rounded - ROUNDER
    rest = values
    for part in (0.6875, math.log(2) - 0.6875):  # The first product is exact.
        rest = exponents.apply("fma", -part, rest)
    series = rest.like(1 / math.factorial(7))
    for power in reversed(range(7)):
        series = series.apply("fma", rest, 1 / math.factorial(power))
    result = series * (rounded.to("bitcast", "i32") + 127 << 23).to("bitcast", FLOAT)
    return values.like(0).where(values < -80, result)
