"""Finds out how many batches a DDP script accumulates, before it takes its first one.

The number is read from the condition around `optimizer.step()`. Every step then checks it, so a
wrong reading stops the run and cannot change the result.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import FrameType
from typing import Any

from coterie.scripts.adapters.shared_ddp.call_sites import parse_file

_STEP_CALL = re.compile(r"opt\w*\.step\(|\.step\([\w.]*opt")
_COUNT_NAME = re.compile(r"accum|update_freq", re.I)


@dataclass(frozen=True)
class Accumulation:
    """The number of batches in a step."""

    num_batches: int = 1
    may_step_early: bool = True  # as after the last batch of an epoch


def find_accumulation(frames: Sequence[FrameType]) -> Accumulation:
    """Return the accumulation of the training loop that these frames run."""
    for frame in frames:
        variables = {**frame.f_globals, **frame.f_locals}
        for node, may_step_early in _candidates(parse_file(frame.f_code.co_filename)):
            if type(value := _value_of(node, variables)) is int and value > 0:
                return Accumulation(value, may_step_early)
    return Accumulation()


def _candidates(tree: ast.Module) -> Iterator[tuple[ast.expr, bool]]:
    """Yield the expressions that may hold the number, with the most reliable ones first."""
    nodes = list(ast.walk(tree))
    guards = [
        node.test
        for node in nodes
        if isinstance(node, ast.If) and _STEP_CALL.search(ast.unparse(node))
    ]
    has_one_call = len(_STEP_CALL.findall(ast.unparse(tree))) == 1
    names = set(map(ast.unparse, guards))
    guards += [n.value for n in nodes if isinstance(n, ast.Assign) and _target_of(n) in names]
    for guard in guards:
        for part in ast.walk(guard):
            if isinstance(part, ast.BinOp) and isinstance(part.op, ast.Mod):
                yield part.right, not (has_one_call and isinstance(guard, ast.Compare | ast.BinOp))
    for node in nodes:
        match node:
            case ast.BinOp(_, ast.Mod(), count) | ast.Call(ast.Name("range"), [count]):
                if _COUNT_NAME.search(ast.unparse(count)):
                    yield count, True


def _target_of(assignment: ast.Assign) -> str:
    return ast.unparse(assignment.targets[0])


def _value_of(node: ast.expr, variables: Mapping[str, Any]) -> Any:
    match node:
        case ast.Constant(value):
            return value
        case ast.Name(name):
            return variables.get(name)
        case ast.Attribute(owner, name):
            return getattr(_value_of(owner, variables), name, None)
        case ast.Subscript(owner, ast.Constant(key)):
            found = _value_of(owner, variables)
            return found.get(key) if isinstance(found, Mapping) else None
    return None
