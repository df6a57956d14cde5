"""Finds out how many batches a DDP script accumulates, before it takes its first one.

The number is read from the condition around `optimizer.step()`. Every step then checks it, so a
wrong reading stops the run and cannot change the result. The error names the variables involved.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from types import FrameType

from coterie.scripts.adapters.shared_ddp.call_sites import parse_file, value_of

_STEP_CALL = re.compile(r"opt\w*\.step\(|\.step\([\w.]*opt")
_COUNT_NAME = re.compile(r"accum|update_freq", re.I)


@dataclass(frozen=True)
class Accumulation:
    """The number of batches in a step."""

    num_batches: int = 1
    may_step_early: bool = True  # as after the last batch of an epoch
    name: str = field(default="", compare=False)  # of the variable that holds the number
    unread: str = field(default="", compare=False)  # what may hold one, if none was found

    @property
    def reading(self) -> str:
        """A note for the error that the number is wrong."""
        if self.name:
            return f" Coterie has read that number from `{self.name}`."
        return self.unread and f" Coterie has found no such condition in the uses of {self.unread}."


def find_accumulation(
    frames: Sequence[FrameType], optimizers: Sequence[object] = ()
) -> Accumulation:
    """Return the accumulation of the training loop that these frames run."""
    unread = set[str]()
    for frame in frames:
        nodes = list(ast.walk(parse_file(frame.f_code.co_filename)))
        steps = [each for each in nodes if _steps_optimizer(each, frame, optimizers)]
        for node, may_step_early in _candidates(nodes, steps):
            if type(value := value_of(node, frame)) is int and value > 0:
                return Accumulation(value, may_step_early, ast.unparse(node))
        counts = (each for each in _counts(nodes) if not isinstance(each, ast.Constant))
        unread |= {ast.unparse(each) for each in counts if type(value_of(each, frame)) is int}
        unread |= {ast.unparse(each) for each in nodes if _stepped(each)}
    return Accumulation(unread=", ".join(f"`{name}`" for name in sorted(unread)))


def _stepped(node: ast.AST) -> list[ast.expr]:
    """Return the owner and the arguments of a call of a method `step`."""
    match node:
        case ast.Call(ast.Attribute(owner, "step"), arguments):
            return [owner, *arguments]
    return []


def _steps_optimizer(call: ast.AST, frame: FrameType, optimizers: Sequence[object]) -> bool:
    """Recognise an optimizer by its identity, or by its name if it may be wrapped or out of scope.

    Of several optimizers, one may step less often than the others without any accumulation.
    """
    values = [value_of(each, frame) for each in _stepped(call)]
    is_known = len(optimizers) == 1 and any(value is optimizers[0] for value in values)
    return is_known or bool(values and _STEP_CALL.search(ast.unparse(call)))


def _candidates(
    nodes: Sequence[ast.AST], steps: Sequence[ast.AST]
) -> Iterator[tuple[ast.expr, bool]]:
    """Yield the expressions that may hold the number, with the most reliable ones first."""
    guards = [
        node.test
        for node in nodes
        if isinstance(node, ast.If) and not {*steps}.isdisjoint(ast.walk(node))
    ]
    names = set(map(ast.unparse, guards))
    guards += [n.value for n in nodes if isinstance(n, ast.Assign) and _target_of(n) in names]
    for guard in guards:
        is_only_way = len(steps) == 1 and isinstance(guard, ast.Compare | ast.BinOp)
        for part in ast.walk(guard):
            if isinstance(part, ast.BinOp) and isinstance(part.op, ast.Mod):
                yield part.right, not is_only_way
    yield from ((each, True) for each in _counts(nodes) if _COUNT_NAME.search(ast.unparse(each)))


def _counts(nodes: Sequence[ast.AST]) -> Iterator[ast.expr]:
    for node in nodes:
        match node:
            case ast.BinOp(_, ast.Mod(), count) | ast.Call(ast.Name("range"), [count]):
                yield count


def _target_of(assignment: ast.Assign) -> str:
    return ast.unparse(assignment.targets[0])
