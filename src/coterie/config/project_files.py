"""Tells a project's own files from the other files that lie below its folder."""

from __future__ import annotations

import os
import re
from pathlib import Path

PACKAGE_FOLDERS = {"site-packages", "dist-packages", "node_modules"}
ENVIRONMENT_MARKS = ("pyvenv.cfg", "conda-meta")
TOOL_FOLDERS = re.compile(
    r"\.(git\w*|hg|svn|dvc|venv|idea|vscode|[tn]ox|\w+_cache|ipynb_checkpoints)"
)


def is_in_project(root: str | Path, name: str | Path) -> bool:
    """Return whether a path is below `root`, and neither hidden nor in a Python environment.

    >>> [is_in_project("shop", name) for name in ("data/rows.csv", ".env", "../rows.csv")]
    [True, False, False]
    """
    folder = Path(os.path.abspath(root))
    path = Path(os.path.abspath(folder / name))
    if not path.is_relative_to(folder):
        return False
    for part in path.relative_to(folder).parts:
        folder /= part
        is_environment = any(os.path.exists(folder / mark) for mark in ENVIRONMENT_MARKS)
        if is_environment or part.startswith(".") or part.lower() in PACKAGE_FOLDERS:
            return False
    return True
