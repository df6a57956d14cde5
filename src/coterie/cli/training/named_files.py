"""Offers to send the files that a script's command line names."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING

import typer

from coterie.cli.output import WriteOutput
from coterie.machine.console.shell_commands import shell_words

if TYPE_CHECKING:
    from coterie.config.job import Job


def with_named_files(job: Job, write_output: WriteOutput) -> Job:
    """Return an inviting job with the further inputs to which the user agrees at a terminal."""
    paths = _unsent_paths(job) if job.agents.invited and job.agents.ship else []
    if not paths:
        return job
    found = f"The command line names {', '.join(paths)}, which other machines do not receive."
    options = shell_words(*(word for path in paths for word in ("--input", path)))
    if not _has_terminal():
        write_output(None, [f"{found} Unless they have their own copy, add {options}"])
        return job
    if not typer.confirm(f"{found} Add {options} and send the project's code too?", err=True):
        return job
    engine = job.engine.model_copy(update={"inputs": [*(job.engine.inputs or ()), *paths]})
    return job.model_copy(update={"engine": engine})


def _has_terminal() -> bool:
    return all(stream is not None and stream.isatty() for stream in (sys.stdin, sys.stderr))


def _unsent_paths(job: Job) -> list[str]:
    """Return the existing files and folders in the script's arguments that are no inputs."""
    from coterie.cluster.workspaces.arguments import named_paths
    from coterie.cluster.workspaces.tree import is_within, name_of, path_of

    assert job.script is not None
    inputs = [*map(name_of, job.engine.inputs or ())]
    folder = name_of(Path.cwd())
    paths = []
    for name in named_paths(job.script.args):
        path = path_of(name)
        has_content = path.is_file() or (os.access(path, os.R_OK) and any(path.glob("*")))
        if has_content and not (is_within(name, inputs) or is_within(folder, [name])):
            paths.append(name[len(folder) + 1 :] if is_within(name, [folder]) else str(path))
    return paths
