"""Prints the lines and warnings that surround a run's screen."""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from coterie.monitor.error_lines import printable_lines
from coterie.runs.folder.find_run import newer_run
from coterie.runs.log.event_log import WARNING_PREFIX

# Receives the output both as JSON data and as lines. With --json, lines without data go to stderr.
WriteOutput = Callable[[Mapping[str, Any] | None, Sequence[str]], None]


def write_lines(value: Mapping[str, Any] | None, lines: Sequence[str]) -> None:
    for line in lines:
        print(printable_lines(line), flush=True)


def warn_if_newer_run(source: str, runs: Path) -> None:
    """Warn if training again has made a numbered run, which the user probably means."""
    if newer := newer_run(source, runs):
        print(
            f"{WARNING_PREFIX}This is the run {source}, but {newer} is newer. Name {newer} to "
            f"use it, or {runs / source} to avoid this warning.",
            file=sys.stderr,
        )
