"""Copies the code of a queued job, so that later edits do not change the job.

The copy has the layout of the project. Everything in it other than Python files is a link to the
project, so code that finds its data through `__file__` still works.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path

from coterie.config.job import Job, dump_job
from coterie.config.project_files import is_in_project
from coterie.config.user_code import read_sources
from coterie.errors import JobError
from coterie.machine import windows
from coterie.runs.folder.find_run import reserve_folder

MAX_ENTRIES = 10_000  # in one folder of the code


def copy_code(job: Job, runs: Path, name: str, variants: Sequence[Job] = ()) -> Path:
    """Copy a job's code into `runs/NAME.code`, and return its new root.

    A job without code of its own keeps its root. `variants` are jobs that share the copy.
    """
    root = Path(job.root).resolve()
    jobs = (job, *variants)
    if not (sources := {source for each in jobs for source in read_sources(each)}):
        return root
    project = Path.cwd().resolve() if root.is_relative_to(Path.cwd().resolve()) else root
    copy = reserve_folder(runs, f"{name}.code").resolve()
    with_code = {folder for source in sources for folder in (root / source).parents}
    try:
        _mirror(project, copy, with_code, copy.parent, "".join(map(dump_job, jobs)))
    except (OSError, JobError) as error:
        shutil.rmtree(copy, ignore_errors=True)
        raise JobError(f"Cannot copy the job's code to {copy}: {error}") from None
    return copy / root.relative_to(project)


def _mirror(folder: Path, copy: Path, with_code: Collection[Path], runs: Path, job: str) -> None:
    paths = list(folder.iterdir())
    if folder == runs and folder not in with_code:  # A link to all runs would form a loop.
        paths = [each for each in paths if re.search(rf"/{re.escape(each.name)}(/|\s)", job)]
    if len(paths) > MAX_ENTRIES:
        raise JobError(f"{folder} has {len(paths)} entries. Move the data into a subfolder.")
    copy.mkdir(exist_ok=True)
    for path in paths:
        if path.name == "__pycache__" or re.fullmatch(r".+\.code(-\d+)?", path.name):
            continue
        if path.suffix == ".py" and path.is_file():
            shutil.copyfile(path, copy / path.name)
        elif path in with_code or runs.is_relative_to(path) or _has_code(path):
            _mirror(path, copy / path.name, with_code, runs, job)
        else:
            _link(path, copy / path.name)


def _has_code(path: Path) -> bool:
    """Check whether a folder holds a package or, as `src` does, a folder with one."""
    if not path.is_dir() or path.is_symlink() or not is_in_project(path.parent, path.name):
        return False
    with suppress(OSError), os.scandir(path) as entries:
        first = [*islice(entries, MAX_ENTRIES + 1)]
        return len(first) <= MAX_ENTRIES and any(
            each.name.endswith(".py") or (each.is_dir() and Path(each, "__init__.py").is_file())
            for each in first
        )
    return False


def _link(path: Path, link: Path) -> None:
    try:
        link.symlink_to(path, path.is_dir())
    except OSError:  # Windows allows symbolic links only in its developer mode.
        if sys.platform != "win32":
            raise
        (windows.make_junction if path.is_dir() else os.link)(path, link)
