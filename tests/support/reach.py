"""Observes which source files a test executes, in any of its processes.

A tracer would slow the tests, and would lose what a killed process has seen. Instead, the cached
bytecode is replaced by a version in which each function sets its file's byte in shared memory.
"""

import ast
import builtins
import importlib.util
import marshal
import tempfile
from contextlib import contextmanager
from pathlib import Path

CHECKED_HASH_FLAGS = (0b11).to_bytes(4, "little")  # PEP 552

# The package runs this before its own code. It needs no variable, since tests clear them.
PROLOGUE = """
import builtins, mmap, os
builtins.__reach_files__ = {names!r}
class Marks(mmap.mmap):
    def __reduce__(self):  # dill pickles the builtins.
        return bytearray, ({size},)
try:
    with open(os.path.join({folder!r}, "marks"), "a+b") as f:
        f.truncate({size})
        builtins.__reach__ = Marks(f.fileno(), {size})
except OSError:
    builtins.__reach__ = bytearray({size})
"""


def _insert(parent, text):
    """Insert a statement after the docstring and any imports from `__future__`."""
    index = int(ast.get_docstring(parent) is not None)
    index += sum(getattr(node, "module", "") == "__future__" for node in parent.body)
    statement = ast.parse(text).body[0]
    parent.body.insert(index, ast.increment_lineno(statement, getattr(parent, "lineno", 1) - 1))


def _marking_bytecode(path, index, prologue):
    source = path.read_bytes()
    module = ast.parse(source)
    for node in ast.walk(module):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            _insert(node, f"__reach__[{index}] = 1")
    if prologue:
        _insert(module, f"exec({prologue!r}, {{}})")
    header = importlib.util.MAGIC_NUMBER + CHECKED_HASH_FLAGS + importlib.util.source_hash(source)
    return header + marshal.dumps(compile(module, str(path), "exec"))


@contextmanager
def marking(package, root):
    """Make the processes that start within this block mark the package's files that they run."""
    paths = sorted(package.rglob("*.py"))
    caches = [Path(importlib.util.cache_from_source(path)) for path in paths]
    with tempfile.TemporaryDirectory() as folder:
        names = [path.relative_to(root).as_posix() for path in paths]
        prologue = PROLOGUE.format(names=names, folder=folder, size=len(names))
        try:
            for index, (path, cache) in enumerate(zip(paths, caches, strict=True)):
                is_first = path == package / "__init__.py"
                cache.parent.mkdir(exist_ok=True)
                cache.write_bytes(_marking_bytecode(path, index, prologue if is_first else ""))
            yield
        finally:
            for cache in caches:
                cache.unlink(missing_ok=True)


def take_files():
    """Return the files that have run since the last call. There are none outside `marking`."""
    marks = getattr(builtins, "__reach__", bytearray())
    files = {builtins.__reach_files__[index] for index, mark in enumerate(marks[:]) if mark}
    marks[:] = bytes(len(marks))
    return files
