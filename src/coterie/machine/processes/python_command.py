"""Builds the command line of every Python child that runs Coterie's code.

Python normally imports from the working folder first, so a user's `secrets.py` or `random.py` would
replace a module that the child needs. These commands leave that folder off the import path.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from importlib.machinery import PathFinder


def module_command(
    module: str, *arguments: str, python: str = "", is_unbuffered: bool = False
) -> list[str]:
    """Return the command that runs a module, by default with this interpreter.

    >>> module_command("coterie.cli", "--version", python="python3")
    ['python3', '-P', '-m', 'coterie.cli', '--version']
    """
    flags = ["-u", "-P"] if is_unbuffered else ["-P"]
    return [python or sys.executable, *flags, "-m", module, *arguments]


def code_command(code: str, *arguments: str) -> list[str]:
    """Return the command that runs some lines of Python."""
    return [sys.executable, "-P", "-c", code, *arguments]


def same_imports_command(code: str, *arguments: str) -> list[str]:
    """Return the command that runs some lines of Python with the import path of this process.

    That path may begin with the user's project. The child therefore first imports the standard
    modules that this process has loaded, but that the project's files would replace.
    """
    imports = ", ".join(["sys", *_hidden_standard_modules()])
    path = [str(folder) for folder in sys.path]
    return code_command(f"import {imports}; sys.path[:] = {path!a}; {code}", *arguments)


def _hidden_standard_modules() -> list[str]:
    """Return the loaded standard modules for which the import path now leads to another file."""
    hidden = []
    for name in sorted(sys.stdlib_module_names.intersection(sys.modules)):
        loaded = getattr(sys.modules[name], "__file__", None)
        found = PathFinder.find_spec(name)
        if loaded and found and found.origin != loaded:
            hidden.append(name)
    return hidden


def isolated_command(*arguments: str) -> list[str]:
    """Return the command of an interpreter that has only the standard library, and starts fast."""
    return [sys.executable, "-I", "-S", *arguments]


def allow_imports_from_working_folder() -> None:
    """Let the user's code import from the working folder, after all installed modules.

    Call this in a local child of the user's command. A joined machine must not call it for a job
    that it has not checked, because its owner may have shared another folder.
    """
    with suppress(FileNotFoundError):  # The folder may have been deleted.
        if os.getcwd() not in sys.path:
            sys.path.append(os.getcwd())
