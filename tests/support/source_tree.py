"""The modules of the package and their syntax trees."""

from __future__ import annotations

import ast
import functools
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SRC = ROOT / "src"

MODULES = sorted((SRC / "coterie").rglob("*.py"))


def dotted(path: Path) -> str:
    parts = path.relative_to(SRC).with_suffix("").parts
    return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)


@functools.cache
def tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text(encoding="utf-8"), str(path))


@functools.cache
def nodes(root: ast.AST) -> list[ast.AST]:
    return list(ast.walk(root))


def imports(node: ast.AST) -> Iterator[str]:
    """All names that an import could load; `from a import b` gives both `a` and `a.b`."""
    for child in nodes(node):
        if isinstance(child, ast.Import):
            yield from (alias.name for alias in child.names)
        elif isinstance(child, ast.ImportFrom):
            assert child.level == 0, (
                f"line {child.lineno}: write the whole name of what is imported"
            )
            yield child.module or ""
            yield from (f"{child.module}.{alias.name}" for alias in child.names)
