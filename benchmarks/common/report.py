"""The command-line options, result files and table printer that all benchmarks share."""

from __future__ import annotations

import argparse
import json
import os
import platform
import subprocess
import sys
import time
from collections.abc import Iterable, Mapping, Sequence
from datetime import date
from importlib import metadata
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks import ROOT

Row = Mapping[str, Any]


def make_parser(description: str | None, has_results: bool = False) -> argparse.ArgumentParser:
    """Create a parser, with the options for `Results` if `has_results` is set."""
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    if has_results:
        files = parser.add_mutually_exclusive_group()
        files.add_argument("--results", type=Path, help="create this result file, or add to it")
        files.add_argument("--show", type=Path, help="only print the tables of this result file")
    return parser


def progress(text: str) -> None:
    """Report progress on stderr, so that stdout has only the tables."""
    print(f"{time.strftime('%H:%M:%S')} {text}", file=sys.stderr, flush=True)


def environment() -> dict[str, Any]:
    """Return the date, commit, machine and versions of a measurement."""
    command = ["git", "-C", str(ROOT), "rev-parse", "HEAD"]
    try:
        commit = subprocess.run(command, capture_output=True, text=True).stdout.strip()
    except FileNotFoundError:
        commit = ""
    return {
        "date": str(date.today()),
        "commit": commit or None,
        "machine": f"{os.cpu_count()} cores, {platform.machine()}, {platform.system()}",
        "versions": {"python": platform.python_version(), "torch": metadata.version("torch")},
    }


class Results:
    """The raw measurements of a benchmark, stored in the file that `--results` names.

    A file can only be continued at the commit that created it, so that it never mixes builds.
    """

    def __init__(self, args: argparse.Namespace, empty: Any) -> None:
        self._path, self.about, self.measured = args.results, environment(), empty
        if args.show or (args.results and args.results.exists()):
            stored = json.loads((args.show or args.results).read_text())
            if not args.show and stored["about"]["commit"] != self.about["commit"]:
                raise SystemExit(f"{args.results} was measured at another commit. Use a new file.")
            self.about, self.measured = stored["about"], stored["measured"]

    def add(self, rows: Iterable[Row]) -> None:
        """Append rows as they are measured, each with the machine's load, and save after each."""
        for row in rows:
            self.measured.append({"load": round(os.getloadavg()[0], 2), **row})
            self.save()

    def save(self) -> None:
        if self._path:
            self._path.write_text(json.dumps({"about": self.about, "measured": self.measured}))


def select(rows: Iterable[Row], **fields: Any) -> list[Row]:
    """Return the rows that have the given values."""
    return [row for row in rows if all(row.get(key) == value for key, value in fields.items())]


def ratio(numerator: float | None, denominator: float | None) -> float | None:
    """Divide two measurements, or return None if one of them is missing."""
    return numerator / denominator if numerator is not None and denominator else None


def summarize(values: Iterable[Any]) -> str:
    """Summarize numbers as "median (min, max)", booleans as a count, and text as a list.

    Lists are flattened. None stands for a failed measurement, and is counted.

    >>> summarize([1.0, [2.0, 3.0], None]), summarize([True, False]), summarize(["a", "b", "a"])
    ('2 (1, 3), 1 missing', '1 of 2', 'a; b')
    """
    flat = [each for value in values for each in (value if isinstance(value, list) else [value])]
    known = [value for value in flat if value is not None]
    if not known:
        return "-"
    if all(isinstance(value, bool) for value in known):
        text = f"{sum(known)} of {len(known)}"
    elif any(isinstance(value, str) for value in known):
        text = "; ".join(dict.fromkeys(map(str, known)))
    else:
        middle, low, high = map(_format, (median(known), min(known), max(known)))
        text = middle if low == high else f"{middle} ({low}, {high})"
    return text + (f", {len(flat) - len(known)} missing" if len(known) < len(flat) else "")


def _format(number: float) -> str:
    return f"{number:,.0f}" if abs(number) >= 100 else f"{number:.3g}"


def print_table(title: str, rows: Iterable[Row], by: str = "", columns: Sequence[str] = ()) -> None:
    """Print a Markdown table with one line for each group of rows, or nothing without rows.

    Args:
        title: The heading of the table.
        rows: The measurements, one for each repetition.
        by: The keys that define a group, separated by spaces.
        columns: The keys to summarize. By default, all other keys.
    """
    keys, rows, groups = by.split(), list(rows), dict[tuple[Any, ...], list[Row]]()
    if not rows:
        return
    for row in rows:
        groups.setdefault(tuple(row[key] for key in keys), []).append(row)
    columns = columns or list(dict.fromkeys(key for row in rows for key in row if key not in keys))
    lines = [[*keys, "runs", *columns], ["---"] * (len(keys) + 1 + len(columns))]
    for names, group in groups.items():
        cells = (summarize(row[key] for row in group if key in row) for key in columns)
        lines.append([*("-" if name is None else name for name in names), len(group), *cells])
    print(f"\n## {title}\n", *(f"| {' | '.join(map(str, line))} |" for line in lines), sep="\n")
    sys.stdout.flush()
