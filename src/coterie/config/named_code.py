"""Checks, before anything starts, that the code exists which a job names: it is parsed, not run."""

from __future__ import annotations

import ast
import difflib
import importlib.util
import sys
from collections.abc import Iterator
from pathlib import Path

from coterie.config.job import Job
from coterie.config.user_code import called_names, changes_imports, module_files
from coterie.errors import JobError, quoted

THIS_PROCESS = "this.process"  # in place of a module, for objects without a name
DYNAMIC = ("import *", "__getattr__", "globals(", "setattr(", "exec(")  # names may appear by these


def check_named_code(job: Job) -> None:
    """Raise JobError where agents of this machine could not find or parse the job's code."""
    if job.agents.local == 0 or job.engine.kind == "ray":
        return
    root = Path(job.root)
    if job.script is not None:
        _parse(root / job.script.path, job.script.path)
    for call in called_names(job):
        module, _, dotted = call.partition(":")
        files = list(module_files(root, module))
        if files:
            _check_name(call, dotted.partition(".")[0], files[-1])
        elif not (
            module == THIS_PROCESS
            or _is_elsewhere(module.partition(".")[0])
            or changes_imports(job)
        ):
            raise JobError(missing_module_text(module, root.resolve()))


def missing_module_text(module: str, root: Path | str) -> str:
    """That a module is nowhere to be found."""
    return (
        f"The module {module} is neither in {root} nor installed. Check its spelling, "
        "or set `root` in the job file."
    )


def missing_name_text(call: str, name: str, known: list[str]) -> str:
    """That a module lacks a function or class, with similar ones.

    >>> missing_name_text("m:nett", "nett", ["net", "data"])
    "Cannot load m:nett: there is no 'nett'. Did you mean net?"
    """
    similar = difflib.get_close_matches(name, known, n=3)
    hint = f"Did you mean {' or '.join(similar)}?" if similar else "Check its spelling."
    return f"Cannot load {call}: there is no {name!r}. {hint}"


def import_failure_text(module: str, error: BaseException) -> str:
    """That a module cannot be imported."""
    return f"Cannot import {module}: {quoted(error).rstrip('.')}. Fix it, or install what it needs."


def _is_elsewhere(package: str) -> bool:
    """Whether a package is installed, or beside what runs."""
    if package in sys.modules or any(Path().glob(f"{package}*")):
        return True
    return importlib.util.find_spec(package) is not None


def _parse(path: Path, module: str) -> ast.Module | None:
    """A file's syntax tree; None where only its import can tell what is wrong."""
    try:
        return ast.parse(path.read_bytes(), path.name)
    except SyntaxError as error:
        if "null bytes" in str(error):
            return None  # another encoding
        raise JobError(import_failure_text(module, error)) from None
    except (OSError, ValueError):
        return None


def _check_name(call: str, name: str, path: Path) -> None:
    """Raise JobError if a file nowhere defines a name, not even within a condition."""
    tree = _parse(path, call.partition(":")[0])
    if tree is None or any(word in ast.unparse(tree) for word in DYNAMIC):
        return
    known = [each for node in ast.walk(tree) for each in _defined_names(node)]
    if name not in known:
        raise JobError(missing_name_text(call, name, known))


def _defined_names(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
            yield node.name
        case ast.Name(ctx=ast.Store()):
            yield node.id
        case ast.Import() | ast.ImportFrom():
            yield from (alias.asname or alias.name.partition(".")[0] for alias in node.names)
