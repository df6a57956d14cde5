"""Finds a script's modules and its calls of `coterie.join`. No script is refused for them."""

from __future__ import annotations

import ast
import functools
import linecache
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

JOIN = "coterie.join"


def may_call_join(script: Path) -> bool:
    """Return whether a script may call `coterie.join`.

    Utility modules hold much unused code, so a function or class at the top of a module counts only
    if it is decorated or other reachable code mentions its name.
    """
    trees = read_modules(script)
    aliases = {path: dict(_imports(tree)) for path, tree in trees.items()}
    unused = defaultdict(list)
    pending = list[tuple[Path, ast.stmt]]()
    for path, tree in trees.items():
        for node in tree.body:
            if isinstance(node, ast.FunctionDef | ast.ClassDef) and not _may_be_registered(node):
                unused[node.name].append((path, node))
            else:
                pending.append((path, node))
    while pending:
        path, statement = pending.pop(0)
        for part in ast.walk(statement):
            if isinstance(part, ast.Name | ast.Attribute):
                name = _imported_name(part, aliases[path]) or ast.unparse(part)
                if not name.startswith("torch."):
                    pending += unused.pop(name.rpartition(".")[2], [])
            elif isinstance(part, ast.Call) and _imported_name(part.func, aliases[path]) == JOIN:
                return True
    return False


def calls_join(path: Path) -> bool:
    """Return whether a Python file contains a call of `coterie.join`."""
    try:
        source = path.read_bytes() if path.suffix == ".py" else b""
        tree = ast.parse(source if b"coterie" in source else b"")
    except OSError, SyntaxError, ValueError:
        return False
    aliases = dict(_imports(tree))
    calls = (node for node in ast.walk(tree) if isinstance(node, ast.Call))
    return any(_imported_name(call.func, aliases) == JOIN for call in calls)


def locate(file: str, line: int) -> tuple[ast.AST, ast.stmt | None]:
    """Return the innermost function and statement at a line."""
    tree = _parse_file(file)
    statements = (each for each in ast.walk(tree) if isinstance(each, ast.stmt))
    around = [each for each in statements if each.lineno <= line <= (each.end_lineno or 0)]
    functions = [tree, *(each for each in around if isinstance(each, ast.FunctionDef))]
    return functions[-1], around[-1] if around else None


@functools.cache
def _parse_file(file: str) -> ast.Module:
    return ast.parse("".join(linecache.getlines(file)))


def imported_packages(trees: dict[Path, ast.Module]) -> set[str]:
    """Return the top-level packages that some modules import."""
    return {name.partition(".")[0] for tree in trees.values() for _, name in _imports(tree)}


def _may_be_registered(node: ast.FunctionDef | ast.ClassDef) -> bool:
    return any(not ast.unparse(each).startswith("torch.") for each in node.decorator_list)


def _imported_name(node: ast.expr, aliases: dict[str, str]) -> str:
    if isinstance(node, ast.Attribute) and (owner := _imported_name(node.value, aliases)):
        return f"{owner}.{node.attr}"
    return aliases.get(node.id, "") if isinstance(node, ast.Name) else ""


def _imports(tree: ast.Module) -> Iterator[tuple[str, str]]:
    """Yield each name that an import binds, with the full name that it stands for."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                package = alias.name.partition(".")[0]
                yield package, package
                yield alias.asname or alias.name, alias.name
        elif isinstance(node, ast.ImportFrom):
            prefix = "." * node.level + (f"{node.module}." if node.module else "")
            yield from ((each.asname or each.name, prefix + each.name) for each in node.names)


def read_modules(script: Path) -> dict[Path, ast.Module]:
    """Parse a script, and the modules that it imports from its folder or the working directory."""
    trees = dict[Path, ast.Module]()
    pending = [script]
    while pending:
        if (path := pending.pop().resolve()) in trees:
            continue
        try:
            trees[path] = ast.parse(path.read_bytes())
        except OSError, SyntaxError, ValueError:  # Python reports it if the module is needed
            continue
        for _, name in _imports(trees[path]):
            level = len(name) - len(name.lstrip("."))
            roots = path.parents[level - 1 : level] if level else {script.parent, Path.cwd()}
            pending += [file for root in roots for file in _module_files(root, name[level:])]
    return trees


def _module_files(folder: Path, name: str) -> Iterator[Path]:
    for part in name.split("."):
        yield from (folder / f"{part}.py", folder / part / "__init__.py")
        folder /= part
