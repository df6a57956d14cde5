"""Tells from bytecode which variables carry a value from one turn of a loop into later ones.

A running minimum does so, whereas a step's loss or an epoch's start time is assigned anew.
"""

from __future__ import annotations

import dis
import re
from collections.abc import Sequence
from types import CodeType

_LAST_IN_BLOCK = ("JUMP_FORWARD", "JUMP_BACKWARD", "RETURN_", "RAISE", "RERAISE")


def is_carried(code: CodeType, offset: int, name: str, is_mutable: bool = False) -> bool:
    """Return whether a loop around an offset changes a variable, and may read it first.

    A mutable value may change without an assignment. A variable that other functions use counts as
    carried, because they may run at any time.
    """
    is_global = code.co_name == "<module>" and _is_used_within(code, name)
    if is_global or name in code.co_cellvars + code.co_freevars:
        return True
    instructions = list(dis.get_instructions(code))
    stores = [each.offset for each in instructions if "STORE" in _accesses(each, name)]
    jumps = (each for each in instructions if each.opcode in dis.hasjrel)
    loops = (range(each.argval, each.offset) for each in jumps if "NO_INTERRUPT" not in each.opname)
    return any(
        _is_read_first(instructions, loop.start, offset, name)
        for loop in loops
        if offset in loop and (is_mutable or any(at in loop for at in stores))
    )


def _accesses(instruction: dis.Instruction, name: str) -> list[str]:
    """Return each "LOAD" and "STORE" of a variable by an instruction, which may be fused."""
    kinds = re.findall(r"(LOAD|STORE)_(?:FAST|NAME|GLOBAL)", instruction.opname)
    names = instruction.argval if isinstance(instruction.argval, tuple) else (instruction.argval,)
    return [kind for kind, each in zip(kinds, names, strict=False) if each == name]


def _is_used_within(code: CodeType, name: str) -> bool:
    """Return whether a function that some code defines uses a global variable."""
    for inner in (each for each in code.co_consts if isinstance(each, CodeType)):
        instructions = dis.get_instructions(inner) if name in inner.co_names else ()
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
