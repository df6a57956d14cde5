"""Finds the loops and the comprehensions in a function's bytecode.

A loop is not one range of offsets. Python moves exception handlers, including those of `with`, to
the end of the function, and compiles comprehensions into the function that contains them.
"""

from __future__ import annotations

import dis
import functools
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from types import CodeType

LAST_IN_BLOCK = ("JUMP_FORWARD", "JUMP_BACKWARD", "RETURN_", "RAISE", "RERAISE")
_COLLECTING = ("LIST_APPEND", "SET_ADD", "TO_BOOL")  # in `tuple` or `any` of a generator


@dataclass(frozen=True)
class Loop:
    """A `for` or `while` statement, or a `for` clause of a comprehension."""

    start: int  # the offset of the instruction with which each turn begins
    offsets: frozenset[int]
    lines: range
    targets: tuple[str, ...]  # the variables that `for` assigns to
    is_comprehension: bool


@functools.cache
def instructions_of(code: CodeType) -> tuple[dis.Instruction, ...]:
    """Return the instructions of a function, without those of the functions that it defines."""
    return tuple(dis.get_instructions(code))


@functools.cache
def loops_of(code: CodeType) -> tuple[Loop, ...]:
    """Return the loops of a function, with outer loops before inner ones.

    >>> [each.targets for each in loops_of(compile("for i, (x, y) in z: step = i", "", "exec"))]
    [('i', 'x', 'y')]
    """
    instructions = instructions_of(code)
    sources = _sources(code)
    bodies = defaultdict[int, set[int]](set)
    for each in instructions:
        if each.opname == "FOR_ITER":  # Its body may always end with `break`.
            bodies[each.start_offset].add(each.start_offset)
        elif each.opname == "JUMP_BACKWARD":
            body = _leading_to(each.offset, each.argval, sources)
            if 0 not in body:  # Otherwise, a handler only jumps to the code after a loop.
                bodies[each.argval] |= body
    return tuple(_loop(code, head, bodies[head]) for head in sorted(bodies))


@functools.cache
def loops_around(code: CodeType, offset: int) -> tuple[Loop, ...]:
    """Return the loops that contain an offset, beginning with the outermost."""
    return tuple(each for each in loops_of(code) if offset in each.offsets)


@functools.cache
def comprehensions(code: CodeType) -> tuple[tuple[str, range], ...]:
    """Return each variable of a comprehension, and the offsets at which it hides the function's."""
    instructions = instructions_of(code)
    found = []
    for index, each in enumerate(instructions):
        if each.opname == "LOAD_FAST_AND_CLEAR":
            head = next(i for i in instructions[index:] if i.opname in ("FOR_ITER", "GET_ANEXT"))
            if head.opname == "FOR_ITER":
                found.append((each.argval, range(each.offset, head.argval)))
    return tuple(found)


def is_in_comprehension(code: CodeType, offset: int) -> bool:
    """Return whether an offset lies in a list, set or dict comprehension."""
    return any(offset in offsets for _, offsets in comprehensions(code))


def _sources(code: CodeType) -> Mapping[int, list[int]]:
    """Map each instruction's offset to those of its predecessors in the control flow graph."""
    instructions = instructions_of(code)
    sources = defaultdict[int, list[int]](list)
    for each, following in pairwise(instructions):
        if not each.opname.startswith(LAST_IN_BLOCK):
            sources[following.offset].append(each.offset)
    for each in instructions:
        if each.jump_target is not None:
            sources[each.jump_target].append(each.offset)
    for entry in dis.Bytecode(code).exception_entries:  # type: ignore[attr-defined]
        sources[entry.target] += range(entry.start, entry.end, 2)
    return sources


def _leading_to(jump: int, head: int, sources: Mapping[int, list[int]]) -> set[int]:
    """Return a loop's head, and the offsets that lead to a jump without passing the head."""
    found = {head}
    pending = [jump]
    while pending:
        if (offset := pending.pop()) not in found:
            found.add(offset)
            pending += sources[offset]
    return found


def _loop(code: CodeType, head: int, repeated: set[int]) -> Loop:
    """Describe a loop, given the offsets from which it can begin another turn."""
    instructions = instructions_of(code)
    rest = [each for each in instructions if each.offset >= head and each.opname != "EXTENDED_ARG"]
    first = rest[0]
    # The jump that ends the loop also passes over the blocks that end with `break` or `return`.
    exits = (
        each.jump_target or head
        for each in rest
        if each.offset in repeated and each.line_number == first.line_number
        if each.jump_target not in repeated
    )
    end = first.argval if first.opname == "FOR_ITER" else max(exits, default=head)
    offsets = repeated.union(range(head, end, 2))
    # Python copies a short ending of the function, and any `finally`, into such blocks.
    outside = {each.positions for each in instructions if each.offset not in offsets}
    own = [
        each
        for each in rest
        if each.offset in repeated or (each.offset in offsets and each.positions not in outside)
    ]
    lines = [each.line_number for each in (first, *own) if each.line_number]
    is_inlined_call = first.opname == "FOR_ITER" and rest[1].opname in _COLLECTING
    return Loop(
        start=first.offset,
        # A frame may stand at one of the cache entries that follow an instruction.
        offsets=frozenset(at for i in (first, *own) for at in range(i.offset, i.end_offset, 2)),
        lines=range(min(lines), max(lines) + 1),
        targets=_targets(rest[1:]) if first.opname == "FOR_ITER" else (),
        is_comprehension=is_in_comprehension(code, head) or is_inlined_call,
    )


def _targets(body: Sequence[dis.Instruction]) -> tuple[str, ...]:
    names: list[str] = []
    for each in body:
        if each.opname.startswith("STORE_"):
            given = each.argval if isinstance(each.argval, tuple) else (each.argval,)
            names += given[: each.opname.count("STORE_")]  # Instructions may be fused.
        if "LOAD_" in each.opname or not each.opname.startswith(("STORE_", "UNPACK_")):
            break
    return tuple(names)
