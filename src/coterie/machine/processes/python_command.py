"""Builds the command line of every Python child that runs Coterie's code.

Python normally imports from the working folder first, so a user's `secrets.py` or `random.py` would
replace a module that the child needs. These commands leave that folder off the import path.
"""

from __future__ import annotations

import os
import sys
from contextlib import suppress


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
