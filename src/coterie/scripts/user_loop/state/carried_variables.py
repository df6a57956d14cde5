"""Tells from bytecode which variables carry a value from one turn of a loop into later ones.

A running minimum does so, whereas a step's loss or an epoch's start time is assigned anew.
"""

from __future__ import annotations

import dis
import functools
import re
from collections.abc import Mapping, Sequence
from types import CodeType

from coterie.scripts.user_loop.state.control_flow import (
    LAST_IN_BLOCK,
    Loop,
    comprehensions,
    instructions_of,
    loops_around,
)


@functools.cache
def is_live(code: CodeType, offset: int, name: str, counts_sizes: bool = True) -> bool:
    """Return whether the code after an offset may read a variable before it assigns to it.

    Without `counts_sizes`, `len(x)`, `x.size` and `x.shape` are not reads.
    """
    start = next((each.offset for each in instructions_of(code) if each.offset > offset), offset)
    accesses = _accesses(code, name, counts_sizes)
    return _is_shared(code, name) or _is_read_first(code, accesses, start, -1)


def _reads_size(instructions: Sequence[dis.Instruction], at: int) -> bool:
    if not re.fullmatch(r"LOAD_(FAST(_BORROW|_CHECK)?|NAME)", instructions[at].opname):
        return False
    before, after = instructions[at - 1], instructions[at + 1]
    if before.opname == "PUSH_NULL":  # It follows the function that is about to be called.
        before = instructions[at - 2]
    if after.opname == "LOAD_ATTR":
        return after.argval in ("size", "shape")
    return before.argval == "len" and "LOAD" in before.opname and "CALL" in after.opname


@functools.cache
def is_renewed(code: CodeType, offset: int, name: str) -> bool:
    """Return whether a loop around an offset assigns to a variable, and never carries its value."""
    is_set = any(is_assigned(code, loop, name) for loop in loops_around(code, offset))
    return is_set and not is_carried(code, offset, name, is_mutable=True)


def is_assigned(code: CodeType, loop: Loop, name: str) -> bool:
    """Return whether a loop assigns to a variable."""
    return any(at in loop.offsets and "STORE" in k for at, k in _accesses(code, name).items())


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
    return any(
        _is_read_first(code, _accesses(code, name), loop.start, offset)
        for loop in loops_around(code, offset)
        if is_mutable or is_assigned(code, loop, name)
    )


@functools.cache
def _accesses(code: CodeType, name: str, counts_sizes: bool = True) -> Mapping[int, list[str]]:
    """Return each "LOAD" and "STORE" of a variable by offset. An instruction may be fused."""
    instructions = instructions_of(code)
    found: dict[int, list[str]] = {}
    for at, each in enumerate(instructions):
        names = each.argval if isinstance(each.argval, tuple) else (each.argval,)
        if name in names and (counts_sizes or not _reads_size(instructions, at)):
            kinds = re.findall(r"(LOAD|STORE)_(?:FAST|NAME|GLOBAL)", each.opname)
            found[each.offset] = [k for k, n in zip(kinds, names, strict=False) if n == name]
    # A comprehension has a variable of its own, and ends by putting back the function's.
    for hidden in (offsets for each, offsets in reversed(comprehensions(code)) if each == name):
        found = {offset: kinds for offset, kinds in found.items() if offset not in hidden}
        later = (kinds for offset, kinds in found.items() if offset >= hidden.stop)
        next(kinds for kinds in later if "STORE" in kinds).remove("STORE")
    return {offset: kinds for offset, kinds in found.items() if kinds}


def _is_used_within(code: CodeType, name: str) -> bool:
    """Return whether a function that some code defines uses a global variable."""
    for inner in (each for each in code.co_consts if isinstance(each, CodeType)):
        if (name in inner.co_names and _accesses(inner, name)) or _is_used_within(inner, name):
            return True
    return False


def _is_read_first(
    code: CodeType, accesses: Mapping[int, list[str]], start: int, offset: int
) -> bool:
    """Return whether a path from `start` through `offset` and beyond reads before it assigns."""
    instructions = instructions_of(code)
    index_at = {each.offset: index for index, each in enumerate(instructions)}
    pending = [(index_at[start], False)]
    seen = set[tuple[int, bool]]()
    while pending:
        index, has_passed = pending.pop()
        if (index, has_passed) in seen or index == len(instructions):
            continue
        seen.add((index, has_passed))
        each = instructions[index]
        if kinds := accesses.get(each.offset):
            if kinds[0] == "LOAD":
                return True
            continue
        has_passed |= each.offset > offset
        if each.jump_target is not None and (has_passed or each.argval <= offset):
            pending.append((index_at[each.argval], has_passed))
        if not each.opname.startswith(LAST_IN_BLOCK):
            pending.append((index + 1, has_passed))
    return False
