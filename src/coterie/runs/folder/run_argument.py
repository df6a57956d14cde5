"""Reads the argument with which a Python function is given a run."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Protocol, runtime_checkable

from coterie.errors import EXIT_FAILED, JobError


@runtime_checkable
class Result(Protocol):
    """What `coterie.train`, `finetune`, `federate` or `submit` has returned for a run."""

    @property
    def folder(self) -> Path: ...


Run = str | Path | Result


def name_of_argument(run: object, argument: str = "run", may_have_failed: bool = False) -> str:
    """Return the name or the path of a run or a model. A result means its own folder.

    >>> name_of_argument(Path("digits"))
    'digits'
    """
    if isinstance(run, str | os.PathLike):
        return str(os.fspath(run))
    if not isinstance(run, Result):
        raise JobError(
            f"`{argument}` is a {type(run).__name__}. Pass a name, a folder, or the result of a "
            "run. A model that is in memory must be saved first."
        )
    if getattr(run, "exit_code", 0) == EXIT_FAILED and not may_have_failed:
        error = getattr(run, "summary", {}).get("error")
        raise JobError(
            f"The run in {run.folder} has failed. Resume it, or pass its folder to use the "
            f"weights that it has saved. Its error was: {error}"
        )
    return str(run.folder.absolute())
