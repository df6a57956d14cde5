"""Reads tables of the Rdatasets collection, and runs commands on tables."""

from __future__ import annotations

import csv
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from benchmarks.common.data import data_file


def read_columns(name: str, *columns: str) -> list[list[str]]:
    """Return some columns of a table such as `lme4/InstEval`, row by row."""
    source = f"https://vincentarelbundock.github.io/Rdatasets/csv/{name}.csv"
    with data_file(f"rdatasets/{Path(name).name}.csv", source).open(encoding="utf-8") as file:
        return [[row[column] for column in columns] for row in csv.DictReader(file)]


def write_table(path: Path, header: str, rows: Iterable[Any]) -> None:
    with path.open("w", newline="") as file:
        csv.writer(file).writerows([header.split(), *rows])


def coterie(folder: str, words: str) -> str:
    """Run a command in a folder, and return its output."""
    command = [sys.executable, "-m", "coterie.cli", *words.split()]
    return subprocess.check_output(command, cwd=folder, text=True)
