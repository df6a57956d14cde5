"""Early checks that the code that a job names exists. The code is parsed, not run."""

from __future__ import annotations

import ast
import difflib
import importlib.util
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from coterie.config.job import Job
from coterie.config.reinforcement_specs import MODULE_ID
from coterie.config.user_code import called_names, changes_imports, module_files
from coterie.errors import JobError, quoted

THIS_PROCESS = "this.process"  # in place of a module, for objects without a name
DYNAMIC = ("import *", "__getattr__", "globals(", "setattr(", "exec(")  # these can define any name


def check_named_code(job: Job) -> None:
    """Raise JobError if the agents on this machine could not find or parse the job's code."""
    if job.agents.local == 0 or job.engine.kind == "ray":
        return
    root = Path(job.root)
    if job.script is not None:
        _parse(root / job.script.path, job.script.path)
    for call in called_names(job):
        module, _, dotted = call.partition(":")
        if module == THIS_PROCESS:
            continue
        files = list(module_files(root, module))
        if files:
            if not MODULE_ID.fullmatch(call):
                _check_name(call, dotted.partition(".")[0], files[-1])
        elif not (_is_elsewhere(module.partition(".")[0]) or changes_imports(job)):
            raise JobError(missing_module_text(module, root.resolve()))


def missing_module_text(module: str, root: Path | str) -> str:
    """Return the error for a module that cannot be found."""
    return (
        f"The module {module} is neither in {root} nor installed. Check its spelling, "
        "or set `root` in the job file."
    )


def missing_name_text(call: str, name: str, known: list[str]) -> str:
    """Return the error for a name that a module lacks, with suggestions from `known`.

    >>> missing_name_text("m:nett", "nett", ["net", "data"])
    "Cannot load m:nett: there is no 'nett'. Did you mean net?"
    """
    similar = difflib.get_close_matches(name, set(known), n=3)
    hint = f"Did you mean {' or '.join(similar)}?" if similar else "Check its spelling."
    return f"Cannot load {call}: there is no {name!r}. {hint}"


def import_failure_text(module: str, error: BaseException) -> str:
    """Return the error for a module whose import failed."""
    return f"Cannot import {module}: {quoted(error).rstrip('.')}. Fix it, or install what it needs."


def _is_elsewhere(package: str) -> bool:
    """Return whether a package is installed, or is in the working directory."""
    if package in sys.modules or any(Path().glob(f"{package}*")):
        return True
    return importlib.util.find_spec(package) is not None


def _parse(path: Path, module: str) -> ast.Module | None:
    """Return a file's syntax tree, or None if only importing it can tell what is wrong."""
    try:
        return ast.parse(path.read_bytes(), path.name)
    except SyntaxError as error:
        if "null bytes" in str(error):
            return None  # another encoding
        raise JobError(import_failure_text(module, error)) from None
    except OSError, ValueError:
        return None


def _check_name(call: str, name: str, path: Path) -> None:
    """Raise JobError if a file does not define a name anywhere, even conditionally."""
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


def needs_caller(names: Iterable[str]) -> bool:
    """Return whether any of these rewards and tools exists only in the program that passed it."""
    return any(name.startswith(f"{THIS_PROCESS}:") for name in names)
