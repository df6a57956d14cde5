"""Finds out where a running script is within its loops, and which iterator its loop consumes."""

from __future__ import annotations

import dis
import gc
import inspect
from collections.abc import Collection, Iterator
from types import CellType, CodeType, FrameType, GeneratorType
from typing import Any

from coterie.scripts.user_loop.state.control_flow import (
    comprehensions,
    instructions_of,
    is_in_comprehension,
    loops_around,
    loops_of,
)
from coterie.scripts.user_loop.state.script_variables import is_own_frame, local_value

MAX_WRAPPERS = 20
_STATEMENT_ENDS = ("STORE_", "POP_", "FOR_ITER", "RETURN_", "JUMP_BACKWARD")


def script_frames() -> list[FrameType]:
    """Return the running frames of the user's code, beginning with the innermost one."""
    frames = []
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__") != "runpy":
        if is_own_frame(frame):
            frames.append(frame)
        frame = frame.f_back
    return frames


def count_generators(frame: FrameType | None) -> int | None:
    """Return through how many generators a `for` statement of the script requests an item.

    `frame` makes the request. The result is None for other requests, such as `next(iterator)`.
    """
    num = 0
    while frame is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:
        num = num + 1
        frame = frame.f_back
    return num if frame and is_own_frame(frame) and next_targets(frame) else None


def next_targets(frame: FrameType) -> list[str]:
    """Return the names that a frame is about to assign, if its `for` statement awaits an item."""
    loops = loops_of(frame.f_code)
    return next(([*each.targets] for each in loops if each.start == frame.f_lasti), [])


def loop_indices(has_had_batch: bool) -> list[int]:
    """Return the integer variables of the script's running `for` statements.

    Before the first batch, the variables of the loop over batches are left over from other loops.
    """
    return [
        value
        for frame in script_frames()
        for loop in loops_around(frame.f_code, frame.f_lasti)
        if has_had_batch or frame.f_lasti != loop.start
        for name in loop.targets
        if type(value := local_value(frame, name)) is int
    ]


def outermost_index() -> int | None:
    """Return the integer variable of the script's outermost loop that has one."""
    for frame in reversed(script_frames()):
        for loop in loops_around(frame.f_code, frame.f_lasti):
            values = (local_value(frame, name) for name in loop.targets)
            if (index := next((each for each in values if type(each) is int), None)) is not None:
                return index
    return None


def finished_loops() -> list[int]:
    """Return how many loops lie behind each running frame. Most edits leave that unchanged."""
    return [
        sum(
            each.lines.stop <= frame.f_lineno and not each.is_comprehension
            for each in loops_of(frame.f_code)
        )
        for frame in script_frames()
    ]


def holds_results(frame: FrameType, replaced: Collection[str]) -> bool:
    """Return whether an unfinished expression holds values that no assignment can reach.

    In `total += train()`, Python has read `total` before the call. `replaced` has the names of the
    variables, attributes and keys that have just been given other values.
    """
    code = frame.f_code
    if is_in_comprehension(code, frame.f_lasti):
        return True
    if code.co_flags & inspect.CO_GENERATOR and count_generators(frame) is None:
        return True  # as in `sum(train() for _ in epochs)`
    if next_targets(frame):
        return False
    *earlier, call = (each for each in instructions_of(code) if each.offset <= frame.f_lasti)
    is_indexed = False  # A constant is a key only if an item is read after it.
    for each in reversed(earlier):
        is_indexed |= each.opname == "BINARY_SUBSCR" or each.argrepr == "[]"
        if each.opname in ("LOAD_CONST", "LOAD_SMALL_INT") and not is_indexed:
            continue
        names = each.argval if isinstance(each.argval, tuple) else (each.argval,)
        is_outside = "LOAD_" in each.opname and _start_of(each) < _start_of(call)
        if is_outside and any(str(name) in replaced for name in names):
            return True
        if _start_of(each) < _start_of(call) and _ends_statement(code, each):
            break
    return False


def _ends_statement(code: CodeType, instruction: dis.Instruction) -> bool:
    """Return whether an instruction ends a statement. Those of a comprehension only look so."""
    starts = {offsets.start for _, offsets in comprehensions(code)}
    places = {each.positions for each in instructions_of(code) if each.offset in starts}
    if is_in_comprehension(code, instruction.offset) or instruction.positions in places:
        return False
    return instruction.opname.startswith(_STATEMENT_ENDS) and instruction.opname != "POP_ITER"


def _start_of(instruction: dis.Instruction) -> tuple[int, int]:
    place = instruction.positions or dis.Positions()
    return place.lineno or 0, place.col_offset or 0


def outermost_iterator(iterator: Iterator[Any], num_generators: int) -> Iterator[Any] | None:
    """Return the iterator that wraps this one, or None if it cannot be found with certainty.

    Advancing the result also advances `enumerate`, `zip`, `islice` and progress bars.

    >>> batches = iter(["a", "b"])
    >>> pairs = enumerate(batch for _, batch in zip(range(9), batches))
    >>> outermost_iterator(batches, num_generators=1) is pairs
    True
    """
    for _ in range(MAX_WRAPPERS):
        holders = gc.get_referrers(iterator)
        if indirect := [each for each in holders if type(each) in (tuple, CellType)]:
            holders += gc.get_referrers(*indirect)
        wrappers = {id(each): each for each in holders if hasattr(type(each), "__next__")}
        if len(wrappers) != 1:
            return None if wrappers or num_generators else iterator
        (iterator,) = wrappers.values()
        num_generators -= isinstance(iterator, GeneratorType)
    return None
