"""Reads from a DDP script's source what an all-reduced metric means.

An agent's samples are not those of one rank. A total over samples can be added up all the same,
but a mean stands for the mean of every rank. The number does not show which of the two it is. The
script does, because it divides a sum of means by the world size. Names suggest which divisor that
is, and `divisors.py` checks them against the values.
"""

from __future__ import annotations

import ast
import functools
import linecache
import math
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from types import FrameType
from typing import Any

Place = tuple[str, int]  # a file and a line
Stack = tuple[Place, ...]  # from the innermost call outwards
_WORLD_SIZE = re.compile(r"world|nproc|\b(n|num)_?(gpu|rank|proc|replica|task|device)", re.I)
_Node = ast.stmt | ast.expr
_WHOLE = None  # in place of an element's index
_Holders = dict[str, frozenset[int | None]]  # the elements that each variable is computed from
_LIBRARY_NAMES = {"torch", "dist", "np"}
_SHADOWING = ast.Load()  # the context of such a name where it is a variable of the script


@dataclass(frozen=True)
class Divisor:
    """An expression by which a script divides a reduced tensor, and what its text suggests."""

    depth: int  # of its frame in the stack
    node: ast.expr
    is_world_size: bool
    is_rank_size: bool  # whether it is the length of one rank's sampler
    is_alias: bool  # whether the file assigns the world size to a variable of this name


@dataclass(frozen=True)
class Usage:
    """What a script does with the tensor of one all-reduce."""

    averaged: frozenset[int | None]  # the elements that it divides by the world size
    divided: frozenset[int | None]  # those that it divides by anything after the all-reduce
    divides_loss: bool
    is_ambiguous: bool  # whether one call reduces both means and totals in turn
    sources: frozenset[tuple[Place, str]]  # the variables that it comes from, with their function
    divisors: tuple[Divisor, ...]

    @property
    def is_per_rank_total(self) -> bool:
        """Whether the script divides by the length of one rank's sampler."""
        return any(each.is_rank_size for each in self.divisors)

    def is_averaged(self, index: int) -> bool:
        """Return whether the script divides this element by the world size."""
        return bool(self.averaged & {index, _WHOLE})

    def is_divided(self, index: int) -> bool:
        """Return whether the script divides this element by anything after the all-reduce."""
        return bool(self.divided & {index, _WHOLE})

    def comes_from(self, loop: Stack) -> bool:
        """Return whether the tensor is computed from something that this loop produces."""
        return bool(self.sources & _written(loop))


@functools.cache
def usage_at(stack: Stack, loops: frozenset[Place] = frozenset()) -> Usage:
    """Follow the tensor of an all-reduce through its function, and the callers that pass it.

    `loops` holds the lines that have iterated over a DataLoader.
    """
    averaged = set[int | None]()
    divided = set[int | None]()
    sources = set[tuple[Place, str]]()
    divisors = list[Divisor]()
    is_ambiguous = False
    is_passed = True
    divides_loss = False
    returned = list[frozenset[int | None]]()
    for depth, (file, line) in enumerate(stack):
        function, statement = locate((file, line))
        if statement is None or not (is_passed or any(returned)):
            break
        given = _arguments(statement) if is_passed else set()
        holders = dict.fromkeys(given, frozenset[int | None]({_WHOLE}))
        _receive(statement, returned, holders)
        nodes = list(_own_nodes(function))
        is_listed = _hold_listed(nodes, line, holders)
        nodes = _while_bound(nodes, line, given)
        _follow_forward([each for each in nodes if each.lineno > line], holders)
        origins = _follow_backward([each for each in nodes if each.lineno < line], given)
        for node, dividend, divisor in _divisions(nodes):
            elements = _elements(dividend, holders)
            if node.lineno < _last_binding(nodes, line, _variables(dividend) & given):
                continue
            if node.lineno <= line and _variables(dividend) & origins:
                elements = elements or frozenset({_WHOLE})
            divided |= elements if node.lineno >= line else set()
            averaged |= elements if _is_world_size(divisor, file) else set()
            divisors += [_read_divisor(depth, divisor, file)] if elements else []
        divides_loss |= _divides_loss([each for each in nodes if each.lineno > line], holders)
        is_ambiguous |= is_listed and _divides_only_some(
            nodes, holders.keys() & origins - given, file
        )
        sources |= {((file, getattr(function, "lineno", 0)), name) for name in origins}
        is_passed = _is_helper(function, origins, {at for name, at in loops if name == file})
        returned = _returned(nodes, holders)
    return Usage(
        frozenset(averaged),
        frozenset(divided),
        divides_loss,
        is_ambiguous,
        frozenset(sources),
        (*divisors,),
    )


def _read_divisor(depth: int, node: ast.expr, file: str) -> Divisor:
    is_world_size = _is_world_size(node, file)
    is_rank_size = _counts_rank_samples(node, file)
    return Divisor(depth, node, is_world_size, is_rank_size, _is_alias(node, file))


@functools.cache
def _written(loop: Stack) -> frozenset[tuple[Place, str]]:
    """Return the variables that a loop, or a statement that calls it, assigns or updates."""
    found = set()
    for file, line in loop:
        function, statement = locate((file, line))
        for node in ast.walk(statement) if statement else ():
            targets = [target for target, _ in _assignments(node)]
            match node:
                case ast.Call(func=ast.Attribute(owner, "update" | "append" | "add" | "add_")):
                    targets.append(owner)
            scope = file, getattr(function, "lineno", 0)
            found |= {(scope, name) for target in targets for name in _variables(target)}
    return frozenset(found)


@functools.cache
def parse_file(file: str) -> ast.Module:
    tree = ast.parse("".join(linecache.getlines(file)))
    for scope in (tree, *(each for each in ast.walk(tree) if isinstance(each, ast.FunctionDef))):
        names = [each for each in _own_nodes(scope) if isinstance(each, ast.Name)]
        own = {each.id for each in names if isinstance(each.ctx, ast.Store)}
        if isinstance(scope, ast.FunctionDef):
            own |= {each.arg for each in scope.args.args}
        for name in names:
            if name.id in own & _LIBRARY_NAMES:
                name.ctx = _SHADOWING
    return tree


def value_of(node: ast.expr, frame: FrameType) -> Any:
    """Return the value of a constant, or of a variable, attribute or entry, or else None."""
    match node:
        case ast.Constant(value):
            return value
        case ast.Name(name):
            return frame.f_locals.get(name, frame.f_globals.get(name))
        case ast.Attribute(owner, name):
            with suppress(Exception):  # a property may not be ready yet
                return getattr(value_of(owner, frame), name)
        case ast.Subscript(owner, ast.Constant(key)):
            found = value_of(owner, frame)
            return found.get(key) if isinstance(found, Mapping) else None
    return None


def variables_in(node: ast.AST) -> Iterator[ast.expr]:
    """Yield the variables, attributes and entries whose values an expression uses."""
    if isinstance(node, ast.Name | ast.Attribute | ast.Subscript):
        yield node
        return
    for child in ast.iter_child_nodes(node):
        if not (isinstance(node, ast.Call) and child is node.func):
            yield from variables_in(child)


def locate(place: Place) -> tuple[ast.AST, ast.stmt | None]:
    """Return the innermost function and statement at a line."""
    tree = parse_file(place[0])
    line = place[1]
    statements = (each for each in ast.walk(tree) if isinstance(each, ast.stmt))
    around = [each for each in statements if each.lineno <= line <= (each.end_lineno or 0)]
    functions = [tree, *(each for each in around if isinstance(each, ast.FunctionDef))]
    return functions[-1], around[-1] if around else None


def _own_nodes(function: ast.AST) -> Iterator[_Node]:
    for child in ast.iter_child_nodes(function):
        if not isinstance(child, ast.FunctionDef | ast.ClassDef):
            if isinstance(child, ast.stmt | ast.expr):
                yield child
            yield from _own_nodes(child)


def _variables(node: ast.AST) -> set[str]:
    """Return the variables whose values an expression uses, such as `loss` and `self.total`."""
    match node:
        case ast.Name(name, context) if name in _LIBRARY_NAMES and context is not _SHADOWING:
            return set()
        case ast.keyword("device" | "dtype" | "op" | "group"):
            return set()
        case ast.Name() | ast.Attribute(ast.Name("self" | "args")):
            return {ast.unparse(node)}
        case ast.Subscript(owner) | ast.Call(ast.Attribute(owner, "to" | "cuda")):
            return _variables(owner)
        case ast.Call(ast.Name(name), args, keywords):
            return set() if name == "len" else set().union(*map(_variables, [*args, *keywords]))
    return set().union(*map(_variables, ast.iter_child_nodes(node)))


def _arguments(statement: ast.stmt) -> set[str]:
    """Return the variables that a statement passes first to a function, or calls a method of."""
    calls = [each for each in ast.walk(statement) if isinstance(each, ast.Call)]
    return set().union(*(_variables([*c.args, *c.keywords, c.func][0]) for c in calls))


def _assignments(node: ast.AST) -> Iterator[tuple[ast.expr, ast.expr]]:
    match node:
        case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)):
            yield from zip(targets, values, strict=False)
        case ast.Assign(targets, value):
            yield from ((target, value) for target in targets)
        case ast.AugAssign(target, _, value) | ast.AnnAssign(target, _, ast.expr() as value):
            yield target, value
        case ast.For(target, ast.Tuple() | ast.List() as value):
            yield target, value


def _elements(node: ast.AST, holders: _Holders) -> frozenset[int | None]:
    """Return the elements of the reduced tensor that an expression uses."""
    match node:
        case ast.Subscript(owner, ast.Constant(int(index))) if _WHOLE in _elements(owner, holders):
            return frozenset({index})
        case ast.Name() | ast.Attribute() if ast.unparse(node) in holders:
            return holders[ast.unparse(node)]
    return frozenset().union(*(_elements(each, holders) for each in ast.iter_child_nodes(node)))


def _bindings(nodes: Sequence[ast.AST], names: set[str]) -> list[int]:
    """Return the lines that give one of these variables an unrelated value."""
    return [
        node.lineno
        for node in nodes
        if isinstance(node, ast.Assign)
        and ast.unparse(node.targets[0]) in names - _variables(node.value)
        and ast.unparse(node.value).startswith("torch.")
    ]


def _last_binding(nodes: Sequence[ast.AST], line: int, names: set[str]) -> int:
    return max((at for at in _bindings(nodes, names) if at < line), default=0)


def _while_bound(nodes: Sequence[_Node], line: int, names: set[str]) -> list[_Node]:
    """Leave out later uses of variables that the script reuses for another tensor."""
    stop = min((at for at in _bindings(nodes, names) if at > line), default=math.inf)
    return [each for each in nodes if each.lineno < stop or not _variables(each) & names]


def _hold_listed(nodes: Sequence[_Node], line: int, holders: _Holders) -> bool:
    """Note the variables of a loop such as `for tensor in (loss, correct)`, if there is one."""
    for loop in nodes:
        if isinstance(loop, ast.For) and loop.lineno <= line <= (loop.end_lineno or 0):
            for target, listed in _assignments(loop):
                if elements := _elements(target, holders):
                    holders |= dict.fromkeys(_variables(listed), elements)
                    return True
    return False


def _divides_only_some(nodes: Sequence[_Node], names: set[str], file: str) -> bool:
    divided = [_variables(a) for _, a, b in _divisions(nodes) if _is_world_size(b, file)]
    return set() < names & set().union(*divided) < names


def _follow_forward(nodes: Sequence[ast.AST], holders: _Holders) -> None:
    for target, value in (pair for node in nodes for pair in _assignments(node)):
        elements = _elements(value, holders)
        if isinstance(target, ast.Tuple) and _WHOLE in elements:
            holders |= {ast.unparse(each): frozenset({at}) for at, each in enumerate(target.elts)}
        elif elements and not isinstance(target, ast.Subscript):
            holders |= dict.fromkeys(_variables(target), elements)


def _follow_backward(nodes: Sequence[ast.AST], given: set[str]) -> set[str]:
    origins = set(given)
    unexplained = set(given)
    for node in reversed(nodes):
        for target, value in _assignments(node):
            if _variables(target) & unexplained:
                if isinstance(node, ast.Assign) and not isinstance(target, ast.Subscript):
                    unexplained -= _variables(target)
                unexplained |= _variables(value)
                origins |= unexplained
    return origins


def _is_helper(function: ast.AST, origins: set[str], loop_lines: set[int]) -> bool:
    """Return whether a function reduces a value of its caller, and does not compute it."""
    if not isinstance(function, ast.FunctionDef) or not function.args.args:
        return False
    is_given = function.args.args[0].arg in {name.partition(".")[0] for name in origins}
    lines = range(function.lineno, (function.end_lineno or 0) + 1)
    return is_given and loop_lines.isdisjoint(lines)


def _returned(nodes: Sequence[ast.AST], holders: _Holders) -> list[frozenset[int | None]]:
    """Return the elements in each value of a function's last return statement."""
    values = [each.value for each in nodes if isinstance(each, ast.Return) and each.value][-1:]
    return [_elements(part, holders) for each in values for part in getattr(each, "elts", [each])]


def _receive(statement: ast.stmt, returned: list[frozenset[int | None]], holders: _Holders) -> None:
    """Note the variables to which a caller assigns the returned values."""
    for target, _ in _assignments(statement):
        parts = target.elts if isinstance(target, ast.Tuple) else [target]
        holders.update(zip(map(ast.unparse, parts), returned, strict=False))


def _divisions(
    nodes: Sequence[_Node],
) -> Iterator[tuple[_Node, ast.expr, ast.expr]]:
    for node in nodes:
        match node:
            case (
                ast.BinOp(dividend, ast.Mult(), ast.BinOp(ast.Constant(), ast.Div(), divisor))
                | ast.BinOp(dividend, ast.Div(), divisor)
                | ast.AugAssign(dividend, ast.Div(), divisor)
                | ast.Call(ast.Attribute(dividend, "div" | "div_"), [divisor])
                | ast.Call(ast.Attribute(_, "div"), [dividend, divisor])
                | ast.Call(ast.Attribute(dividend, "mul_"), [ast.BinOp(_, ast.Div(), divisor)])
            ):
                yield node, dividend, divisor


def _divides_loss(nodes: Sequence[_Node], holders: _Holders) -> bool:
    """Return whether a loss is divided by the reduced tensor before its backward pass."""
    for call in nodes:
        if isinstance(call, ast.Attribute) and call.attr == "backward":
            earlier = [each for each in nodes if each.lineno <= call.lineno]
            terms = _follow_backward(earlier, _variables(call))
            divisors = (divisor for _, _, divisor in _divisions(earlier))
            return any(_variables(each) & terms and _elements(each, holders) for each in divisors)
    return False


def _counts_rank_samples(divisor: ast.expr, file: str) -> bool:
    names = (each for each in ast.walk(divisor) if isinstance(each, ast.Name | ast.Attribute))
    return any("sampler" in n or n in _sampler_aliases(file) for n in map(ast.unparse, names))


@functools.cache
def _sampler_aliases(file: str) -> set[str]:
    """Return the variables of a file that are assigned a DistributedSampler or its length."""
    found = set[str]()
    for target, value in (p for node in ast.walk(parse_file(file)) for p in _assignments(node)):
        samplers = "|".join([r"[\w.]*sampler", *map(re.escape, found)])
        if re.match(rf"[\w.]*DistributedSampler\(|len\(({samplers})\)$", ast.unparse(value)):
            found.add(ast.unparse(target))
    return found


def _is_world_size(divisor: ast.expr, file: str) -> bool:
    return bool(_WORLD_SIZE.search(ast.unparse(divisor))) or _is_alias(divisor, file)


def _is_alias(divisor: ast.expr, file: str) -> bool:
    names = _variables(divisor) | set(map(ast.unparse, variables_in(divisor)))
    return bool(names & _aliases(file))


@functools.cache
def _aliases(file: str) -> set[str]:
    """Return the variables of a file that are assigned the world size."""
    pairs = (pair for node in ast.walk(parse_file(file)) for pair in _assignments(node))
    return {
        ast.unparse(target)
        for target, value in pairs
        if re.search(r"get_world_size|WORLD_SIZE", ast.unparse(value))
        and not any(isinstance(each, ast.BinOp) for each in ast.walk(value))
    }
