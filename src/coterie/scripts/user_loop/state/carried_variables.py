"""Tells from bytecode which variables carry a value from one turn of a loop into later ones.

A running minimum does so, whereas a step's loss or an epoch's start time is assigned anew.
"""

from __future__ import annotations

import dis
import functools
import re
from collections.abc import Sequence
from types import CodeType

_LAST_IN_BLOCK = ("JUMP_FORWARD", "JUMP_BACKWARD", "RETURN_", "RAISE", "RERAISE")


@functools.cache
def is_live(code: CodeType, offset: int, name: str, counts_sizes: bool = True) -> bool:
    """Return whether the code after an offset may read a variable before it assigns to it.

    Without `counts_sizes`, `len(x)`, `x.size` and `x.shape` are not reads.
    """
    instructions = _instructions(code)
    if not counts_sizes:
        instructions = tuple(
            each._replace(opname="NOP") if _reads_size(instructions, at) else each
            for at, each in enumerate(instructions)
        )
    start = next((each.offset for each in instructions if each.offset > offset), offset)
    return _is_shared(code, name) or _is_read_first(instructions, start, -1, name)


def _reads_size(instructions: Sequence[dis.Instruction], at: int) -> bool:
    if not re.fullmatch(r"LOAD_(FAST(_BORROW|_CHECK)?|NAME)", instructions[at].opname):
        return False
    before, after = instructions[at - 1], instructions[at + 1]
    if after.opname in ("LOAD_ATTR", "LOAD_METHOD"):
        return after.argval in ("size", "shape")
    return before.argval == "len" and "LOAD" in before.opname and "CALL" in after.opname


@functools.cache
def is_renewed(code: CodeType, offset: int, name: str) -> bool:
    """Return whether a loop around an offset assigns to a variable, and never carries its value."""
    is_set = any(is_assigned(code, loop, name) for loop in loops_around(code, offset))
    return is_set and not is_carried(code, offset, name, is_mutable=True)


def is_assigned(code: CodeType, loop: range, name: str) -> bool:
    """Return whether a loop assigns to a variable."""
    inside = (each for each in _instructions(code) if each.offset in loop)
    return any("STORE" in _accesses(each, name) for each in inside)


@functools.cache
def loops_around(code: CodeType, offset: int) -> tuple[range, ...]:
    """Return the offsets of each loop that contains an offset, beginning with the outermost."""
    ends = {
        each.argval: each.offset
        for each in _instructions(code)
        if each.opcode in dis.hasjrel and each.argval < each.offset
        if "NO_INTERRUPT" not in each.opname
    }
    return tuple(range(at, end) for at, end in sorted(ends.items()) if at <= offset < end)


@functools.cache
def _instructions(code: CodeType) -> tuple[dis.Instruction, ...]:
    return tuple(dis.get_instructions(code))


def _is_shared(code: CodeType, name: str) -> bool:
    """Return whether other functions use a variable."""
    is_global = code.co_name == "<module>" and _is_used_within(code, name)
    return is_global or name in code.co_cellvars + code.co_freevars


def is_carried(code: CodeType, offset: int, name: str, is_mutable: bool = False) -> bool:
    """Return whether a loop around an offset changes a variable, and may read it first.

    A mutable value may change without an assignment. A variable that other functions use counts as
    carried, because they may run at any time.
    """
    if _is_shared(code, name):
        return True
    instructions = _instructions(code)
    return any(
        _is_read_first(instructions, loop.start, offset, name)
        for loop in loops_around(code, offset)
        if is_mutable or is_assigned(code, loop, name)
    )


def _accesses(instruction: dis.Instruction, name: str) -> list[str]:
    """Return each "LOAD" and "STORE" of a variable by an instruction, which may be fused."""
    names = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
    if name not in names:
        return []
    kinds = re.findall(r"(LOAD|STORE)_(?:FAST|NAME|GLOBAL)", instruction.opname)
    return [kind for kind, each in zip(kinds, names, strict=False) if each == name]


def _is_used_within(code: CodeType, name: str) -> bool:
    """Return whether a function that some code defines uses a global variable."""
    for inner in (each for each in code.co_consts if isinstance(each, CodeType)):
        instructions = _instructions(inner) if name in inner.co_names else ()
        if any(_accesses(each, name) for each in instructions) or _is_used_within(inner, name):
            return True
    return False


def _is_read_first(
    instructions: Sequence[dis.Instruction], start: int, offset: int, name: str
) -> bool:
    """Return whether a path from `start` through `offset` and beyond reads before it assigns."""
    index_at = {each.offset: index for index, each in enumerate(instructions)}
    pending = [(index_at[start], False)]
    seen = set[tuple[int, bool]]()
    while pending:
        index, has_passed = pending.pop()
        if (index, has_passed) in seen or index == len(instructions):
            continue
        seen.add((index, has_passed))
        each = instructions[index]
        if accesses := _accesses(each, name):
            if accesses[0] == "LOAD":
                return True
            continue
        has_passed |= each.offset > offset
        if each.opcode in dis.hasjrel and (has_passed or each.argval <= offset):
            pending.append((index_at[each.argval], has_passed))
        if not each.opname.startswith(_LAST_IN_BLOCK):
            pending.append((index + 1, has_passed))
    return False
