"""Prints the lines and warnings that surround a run's screen."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from coterie.monitor.error_lines import printable_lines

# Receives the output both as JSON data and as lines. With --json, lines without data go to stderr.
WriteOutput = Callable[[Mapping[str, Any] | None, Sequence[str]], None]
Report = tuple[dict[str, Any], list[str]]  # the arguments of such a function


def write_lines(value: Mapping[str, Any] | None, lines: Sequence[str]) -> None:
    for line in lines:
        print(printable_lines(line), flush=True)
