"""Finds code that divides data by rank without a sampler, and so would use only one part."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

_RANK = re.compile(r"\b((ddp|global|local|world|process|get)_)*rank\b", re.I)
_DIVIDING = re.compile(r"shard|split|chunk|partition|Subset")


def manual_shard_lines(tree: ast.Module) -> list[int]:
    """Return the lines that select a part of something by the rank.

    >>> manual_shard_lines(ast.parse("a = data[rank::size]\\nb = gpus[rank]\\nc = u[:, :rank]"))
    [1]
    """
    nodes = list(_outside_samplers(tree))
    offsets = {
        ast.unparse(node.targets[0])
        for node in nodes
        if isinstance(node, ast.Assign) and isinstance(node.value, ast.BinOp)
        if _RANK.search(ast.unparse(node.value))
    }
    selectors = (each for node in nodes for each in _selectors(node))
    texts = ((each.lineno, ast.unparse(each)) for each in selectors)
    return sorted({line for line, text in texts if _RANK.search(text) or text in offsets})


def _outside_samplers(node: ast.AST) -> Iterator[ast.AST]:
    """Walk a tree, except for samplers that `global_loader` can run for every rank."""
    if not (isinstance(node, ast.ClassDef) and _is_sampler(ast.unparse(node))):
        yield node
        for child in ast.iter_child_nodes(node):
            yield from _outside_samplers(child)


def _is_sampler(source: str) -> bool:
    return "Sampler" in source.partition("\n")[0] and "self.num_replicas" in source


def _selectors(node: ast.AST) -> list[ast.expr]:
    """Return the expressions that decide which part of a sequence this node selects."""
    match node:
        case (
            ast.Slice(ast.expr() as start)
            | ast.Call(ast.Name("range") | ast.Attribute(_, "arange"), [start, _, *_])
            | ast.Call(ast.Name("islice") | ast.Attribute(_, "islice"), [_, start, _, *_])
            | ast.Compare(ast.BinOp(_, ast.Mod()), _, [start])
        ):
            return [start]
        case ast.Subscript(owner, index) if _DIVIDING.search(ast.unparse(owner)):
            return [index]
        case ast.Call(function, args, keywords) if _DIVIDING.search(ast.unparse(function)):
            return [*args, *(each.value for each in keywords)]
    return []
