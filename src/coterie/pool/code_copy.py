"""Copies the code of a queued job, so that later edits do not change the job.

The copy has the layout of the project. Everything in it other than Python files is a link to the
project, so code that finds its data through `__file__` still works.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from pathlib import Path

from coterie.config.job import Job
from coterie.config.project_files import is_in_project
from coterie.config.user_code import read_modules, read_sources
from coterie.errors import JobError
from coterie.machine import windows
from coterie.runs.folder.find_run import reserve_folder

MAX_ENTRIES = 10_000  # in one folder of the code


def copy_code(job: Job, runs: Path, name: str, variants: Sequence[Job] = ()) -> Path:
    """Copy a job's code into `runs/NAME.code`, and return its new root.

    A job without code of its own keeps its root. `variants` are jobs that share the copy.
    """
    root = Path(job.root).resolve()
    if not (files := [file for each in (job, *variants) for file in code_files(each)]):
        return root
    project = Path.cwd().resolve() if root.is_relative_to(Path.cwd().resolve()) else root
    task = "".join(each.task.model_dump_json() for each in (job, *variants) if each.task)
    # Paths such as ../data must lead to the same files from the copy.
    above = [os.path.normpath(root / up) for up in re.findall(r"(?:\.\.(?:/|\\\\))+", task)]
    top = Path(os.path.commonpath([project, *above]))
    copy = reserve_folder(runs, f"{name}.code").resolve()
    with_code = {folder for file in (*files, root / "_") for folder in file.parents}
    try:
        _Mirror(project, with_code, copy.parent, task).copy(top, copy)
    except (OSError, JobError) as error:
        shutil.rmtree(copy, ignore_errors=True)
        raise JobError(f"Cannot copy the job's code to {copy}: {error}") from None
    return copy / root.relative_to(top)


def code_files(job: Job) -> list[Path]:
    """Return the Python files that a job names or imports, with those of its rewards and tools."""
    root = Path(job.root).resolve()
    sources = []
    if online := getattr(job.task, "online", None):
        from coterie.llm.post_training.built_in_rewards import is_built_in

        sources = [name.rpartition(":")[0] for name in online.functions if not is_built_in(name)]
    for source in filter(os.path.isabs, sources):
        raise JobError(f"A queued job needs a copy of {source}. Name it by a relative path.")
    modules = read_modules(root, (each for each in sources if not each.endswith(".py")))
    names = [*read_sources(job), *modules, *(each for each in sources if each.endswith(".py"))]
    return [Path(os.path.normpath(root / name)) for name in names]


@dataclass(frozen=True)
class _Mirror:
    project: Path
    with_code: Collection[Path]
    runs: Path
    task: str  # the job's task as JSON

    def copy(self, folder: Path, copy: Path) -> None:
        paths = list(folder.iterdir())
        if folder == self.runs and folder not in self.with_code:  # All runs would form a loop.
            paths = [
                each for each in paths if re.search(rf'/{re.escape(each.name)}[/"]', self.task)
            ]
        if len(paths) > MAX_ENTRIES:
            raise JobError(f"{folder} has {len(paths)} entries. Move the data into a subfolder.")
        copy.mkdir(exist_ok=True)
        for path in paths:
            if path.name == "__pycache__" or re.fullmatch(r".+\.code(-\d+)?", path.name):
                continue
            is_needed = path in self.with_code or self.runs.is_relative_to(path)
            if path.suffix == ".py" and path.is_file():
                shutil.copyfile(path, copy / path.name)
            elif is_needed or (path.is_relative_to(self.project) and _has_code(path)):
                self.copy(path, copy / path.name)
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
        if os.name != "nt":
            raise
        (windows.make_junction if path.is_dir() else os.link)(path, link)
