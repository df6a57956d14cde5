"""Prevents a command's output from overwriting a file that the command reads."""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from coterie.errors import JobError
from coterie.runs.folder.find_run import EVENTS_FILE

# Users also keep their own results in a run folder, and may replace those.
RUN_FILES = (
    *(EVENTS_FILE, "job.yaml", "latest", "*privacy.json", "terms.json"),
    *("tracker-*.json", "*.key", "*.log", "best*.safetensors", "final.safetensors"),
    "checkpoints/**/*",
)

_recordings: list[list[Path]] = []


def check_outputs(outputs: Iterable[Path], inputs: Iterable[Path]) -> None:
    """Raise JobError if an output is one of the inputs, under any name or through any link.

    A folder stands for the files in it, and the folder of a run for the run's own files.
    """
    # `new/../input.csv` names the input as soon as the command has created the folder `new`.
    existing = [output for output in outputs if os.path.exists(os.path.realpath(output))]
    for path in (file for given in inputs for file in _files_of(given)) if existing else ():
        for output in existing:
            if os.path.exists(path) and path.samefile(os.path.realpath(output)):
                raise JobError(
                    f"Writing {output} would overwrite the input {path}. Choose another --out."
                )


@contextmanager
def recording_reads() -> Iterator[list[Path]]:
    """Collect the files that Python opens for reading.

    Only the user's code knows from which files it loads its data.
    """
    paths: list[Path] = []
    _install_hook()
    _recordings.append(paths)
    try:
        yield paths
    finally:
        _recordings.pop()


@functools.cache
def _install_hook() -> None:
    sys.addaudithook(_record_read)  # audit hooks cannot be removed


def _record_read(event: str, arguments: tuple[Any, ...]) -> None:
    if event == "open" and _recordings:
        name, _, flags = arguments
        is_read = isinstance(name, str | bytes | os.PathLike) and not flags & os.O_WRONLY
        if is_read and os.path.isfile(name):
            _recordings[-1].append(Path(os.fsdecode(name)).absolute())


def _files_of(path: Path) -> list[Path]:
    if not os.path.isdir(path):
        return [path]
    if (path / EVENTS_FILE).is_file():
        return [file for pattern in RUN_FILES for file in path.glob(pattern)]
    return [path, *path.rglob("*")]
