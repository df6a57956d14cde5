"""Finds file operations that go wrong when every agent performs them as rank 0."""

from __future__ import annotations

import ast

_MOVING = {"os.rename", "os.replace", "os.remove", "os.unlink", "shutil.move", "shutil.rmtree"}


def unrepeatable_lines(tree: ast.Module) -> list[int]:
    """Return the lines that append to, rename or delete a file.

    >>> lines = ["open(p, 'a')", "open('a')", "p.open(mode='ab')", "os.replace(p, q)", "p.open()"]
    >>> unrepeatable_lines(ast.parse("\\n".join(lines)))
    [1, 3, 4]
    """
    calls = (node for node in ast.walk(tree) if isinstance(node, ast.Call))
    return sorted({call.lineno for call in calls if _is_unrepeatable(call)})


def _is_unrepeatable(call: ast.Call) -> bool:
    name = ast.unparse(call.func)
    if name.rpartition(".")[2] != "open":
        return name in _MOVING
    positional = call.args[1:] if name == "open" else call.args
    modes = [*positional, *(each.value for each in call.keywords if each.arg == "mode")]
    return any(isinstance(m, ast.Constant) and m.value in ("a", "a+", "ab", "at") for m in modes)
