"""Lets a Python function write a kernel in LLVM's assembly language.

The function runs once. Operators on a `Value` append instructions, and `with` blocks become the
kernel's loops. Python's own loops and conditions therefore unroll and specialize the kernel.
"""

from __future__ import annotations

import functools
import itertools
import math
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

from coterie.llm.kernels.processor import Processor, machine_code, this_processor

FLOAT = "float"
INT = "i64"
POINTER = "ptr"
FLOAT_BYTES = 4
SLOT_BYTES = 8  # of each argument

type Operand = Value | float


def _binary(for_integers: str, for_floats: str = "") -> Callable[[Value, Operand], Value]:
    def apply(self: Value, other: Operand) -> Value:
        name = for_floats if self.element == FLOAT else for_integers
        text = f"{name} {self}, {self.like(other).name}"
        return self.code.emit(text, "i1" if "cmp" in name else self.element, self.lanes)

    return apply


@dataclass(frozen=True)
class Value:
    """A scalar or a vector. The right operand of an operator may be a scalar or a number."""

    code: Code
    name: str
    element: str
    lanes: int = 1

    __add__ = _binary("add", "fadd")
    __sub__ = _binary("sub", "fsub")
    __mul__ = _binary("mul", "fmul")
    __truediv__ = _binary("", "fdiv")
    __floordiv__ = _binary("udiv")
    __mod__ = _binary("urem")
    __and__ = _binary("and")
    __xor__ = _binary("xor")
    __lshift__ = _binary("shl")
    __rshift__ = _binary("lshr")
    __lt__ = _binary("icmp slt", "fcmp olt")
    __le__ = _binary("icmp sle", "fcmp ole")

    def __str__(self) -> str:
        return f"{_type(self.element, self.lanes)} {self.name}"

    def like(self, other: Operand) -> Value:
        """Return a number or a scalar with the type of this value."""
        if not isinstance(other, Value):
            return self.code.constant(other, self.element, self.lanes)
        if other.lanes == self.lanes:
            return other
        empty = _type(other.element, self.lanes)
        text = f"insertelement {empty} poison, {other}, i32 0"
        return self.code.emit(text, other.element, self.lanes).pick([0] * self.lanes)

    def to(self, conversion: str, element: str, lanes: int = 0) -> Value:
        """Convert this value with one of LLVM's instructions, such as `bitcast`."""
        lanes = lanes or self.lanes
        return self.code.emit(f"{conversion} {self} to {_type(element, lanes)}", element, lanes)

    def pick(self, lanes: Iterable[int], following: Value | None = None) -> Value:
        """Select lanes of this vector, after which those of another one may follow."""
        chosen = [f"i32 {each}" for each in lanes]
        if len(chosen) == 1:
            return self.code.emit(f"extractelement {self}, {chosen[0]}", self.element)
        mask = f"<{len(chosen)} x i32> <{', '.join(chosen)}>"
        text = f"shufflevector {self}, {following or self}, {mask}"
        return self.code.emit(text, self.element, len(chosen))

    def split(self, lanes: int) -> list[Value]:
        """Cut this vector into shorter ones."""
        return [self.pick(range(start, start + lanes)) for start in range(0, self.lanes, lanes)]

    def reduce(self, combine: Callable[[Value, Value], Value] = __add__) -> Value:
        """Combine the lanes of this vector into a scalar, by default as their sum."""
        if self.lanes == 1:
            return self
        lanes = math.gcd(self.lanes, self.code.processor.lanes)
        parts = self.split(lanes // 2 if lanes == self.lanes else lanes)
        return functools.reduce(combine, parts).reduce(combine)

    def where(self, condition: Value, other: Operand) -> Value:
        """Keep the lanes that meet a condition, and take the others from `other`."""
        text = f"select {condition}, {self}, {self.like(other)}"
        return self.code.emit(text, self.element, self.lanes)

    def max(self, other: Operand) -> Value:
        """Return the element-wise maximum."""
        return self.where(self.like(other) < self, other)

    def min(self, other: Operand) -> Value:
        """Return the element-wise minimum."""
        return self.where(self < other, other)

    def apply(self, function: str, *others: Operand) -> Value:
        """Apply one of LLVM's functions for float32, such as `sqrt` or `fma`."""
        suffix = "f32" if self.lanes == 1 else f"v{self.lanes}f32"
        operands = [self, *map(self.like, others)]
        return self.code.call(f"{function}.{suffix}", operands, FLOAT, self.lanes)

    def at(self, num_bytes: Operand) -> Value:
        """Return the address that follows this one by a number of bytes."""
        offset = num_bytes if isinstance(num_bytes, Value) else self.code.constant(num_bytes)
        return self.code.emit(f"getelementptr i8, {self}, {offset}", POINTER)

    def load(self, element: str = FLOAT, lanes: int = 1) -> Value:
        """Read from this address."""
        return self.code.emit(f"load {_type(element, lanes)}, {self}, align 1", element, lanes)

    def store(self, value: Value) -> None:
        """Write to this address."""
        self.code.emit(f"store {value}, {self}, align 1")

    def prefetch(self) -> None:
        """Start to read the cache line at this address, which need not be valid."""
        hints = [self.code.constant(each, "i32") for each in (0, 3, 1)]
        self.code.call("prefetch.p0", [self, *hints])


class Variable:
    """A value that a loop can change."""

    def __init__(self, first: Value) -> None:
        self._first = first
        self._address = first.code.allocate(first.element, first.lanes)
        self.set = self._address.store
        self.set(first)

    def get(self) -> Value:
        """Return the present value."""
        return self._address.load(self._first.element, self._first.lanes)


class Code:
    """A kernel under construction, which computes one of the tasks that its work is divided into.

    Its parameters are its own arguments, the state of the run, and the number of the task.
    """

    def __init__(self, processor: Processor) -> None:
        self.processor = processor
        self.names: list[str] = []  # of the arguments, in the order of their slots
        self.arguments = Value(self, "%arguments", POINTER)
        self.state = Value(self, "%state", POINTER)
        self.task = Value(self, "%task", INT)
        self._numbers = itertools.count()
        self._declarations: set[str] = set()
        self._entry: list[str] = []
        self._lines: list[str] = []

    def emit(self, text: str, element: str = "void", lanes: int = 1) -> Value:
        """Append an instruction, and return its result."""
        name = f"%v{next(self._numbers)}"
        self._lines.append(text if element == "void" else f"{name} = {text}")
        return Value(self, name, element, lanes)

    def constant(self, number: float, element: str = INT, lanes: int = 1) -> Value:
        """Return a value that has a number in each lane."""
        text = str(number)
        if element == FLOAT:  # LLVM wants the bits of the double that equals the float.
            text = "0x" + struct.pack(">d", *struct.unpack("f", struct.pack("f", number))).hex()
        return Value(self, text if lanes == 1 else f"splat ({element} {text})", element, lanes)

    def call(
        self, intrinsic: str, operands: Sequence[Value], element: str = "void", lanes: int = 1
    ) -> Value:
        """Call a function that is built into LLVM."""
        function = f"{_type(element, lanes)} @llvm.{intrinsic}"
        types = ", ".join(_type(each.element, each.lanes) for each in operands)
        self._declarations.add(f"declare {function}({types})")
        return self.emit(f"call {function}({', '.join(map(str, operands))})", element, lanes)

    def allocate(self, element: str, lanes: int) -> Value:
        """Return the address of some memory on the stack."""
        name = f"%v{next(self._numbers)}"
        self._entry.append(f"{name} = alloca {_type(element, lanes)}, align 16")
        return Value(self, name, POINTER)

    def argument(self, name: str, element: str = INT) -> Value:
        """Read an argument of `Program.add`. A tensor arrives as its address."""
        if name not in self.names:
            self.names.append(name)
        return self.arguments.at(self.names.index(name) * SLOT_BYTES).load(element)

    def row(self, name: str, number: Value) -> Value:
        """Return the address of a row of the matrix that an argument names."""
        return self.argument(name, POINTER).at(number * self.argument(f"{name}.stride"))

    @contextmanager
    def when(self, condition: Callable[[], Value], *, repeats: bool = False) -> Iterator[None]:
        """Make the kernel run the instructions of the `with` block only if a condition holds.

        With `repeats`, it runs them for as long as the condition holds.
        """
        test, body, end = (f"b{next(self._numbers)}" for _ in range(3))
        self._lines += [f"br label %{test}", f"{test}:"]
        branch = f"br {condition()}, label %{body}, label %{end}"
        self._lines += [branch, f"{body}:"]
        yield
        self._lines += [f"br label %{test if repeats else end}", f"{end}:"]

    @contextmanager
    def loop(self, start: Operand, stop: Operand, step: Operand = 1) -> Iterator[Value]:
        """Make the kernel repeat the `with` block for each index in `range(start, stop, step)`."""
        index = Variable(self.task.like(start))
        with self.when(lambda: index.get() < stop, repeats=True):
            yield index.get()
            index.set(index.get() + step)

    def text(self) -> str:
        """Return the finished module."""
        head = f"define void @kernel({self.arguments}, {self.state}, {self.task}) nounwind {{"
        return "\n".join([*self._declarations, head, *self._entry, *self._lines, "ret void", "}"])


class Kernel(NamedTuple):
    """A compiled kernel, with the names of its arguments."""

    address: int
    names: Sequence[str]


def compiled(write: Callable[..., None], *settings: object) -> Kernel:
    """Return the kernel that `write(code, *settings)` describes, which is compiled only once."""
    return _compiled(write, settings, this_processor())


@functools.cache
def _compiled(write: Callable[..., None], settings: tuple[object], processor: Processor) -> Kernel:
    code = Code(processor)
    write(code, *settings)
    return Kernel(machine_code(code.text(), "kernel", processor), code.names)


def _type(element: str, lanes: int) -> str:
    return element if lanes == 1 else f"<{lanes} x {element}>"
