"""Opens a folder of Parquet or CSV parts, as Spark writes it, as one data file."""

from __future__ import annotations

import json
import re
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from urllib.parse import unquote

from coterie.data.files.data_file import PARQUET, DataFile
from coterie.data.samples.images import IMAGES, visible_files
from coterie.errors import JobError

NULL_PARTITION = "__HIVE_DEFAULT_PARTITION__"
UNFINISHED = ("_temporary", ".spark-staging-*")
# The logs of Delta, Iceberg, Hudi and Spark's streams
LOGS = ("_delta_log", "metadata/*.metadata.json*", ".hoodie", "_spark_metadata")
_PART = re.compile(r"part[-._][^/]*|([^/=]+=[^/]*/)+[^/]+")
_TRANSACTION = re.compile(r"-tid-(\d+)-")  # in the names of Databricks' parts
_IGNORED = re.compile(r"(^|/)_[^/=]*(/|$)")


@dataclass(frozen=True)
class TableFolder(DataFile):
    """A folder whose parts form one table. A subfolder `key=value` adds the column `key`."""

    names: tuple[str, ...] = ()  # the paths of the parts within the folder

    @classmethod
    def open(cls, path: Path) -> TableFolder:
        """List the parts, or raise JobError if they may not be the whole and current table."""
        found = (file.relative_to(path).as_posix() for file in visible_files(path))
        names = sorted(name for name in found if not _IGNORED.search(name))
        if (problem := _problem(path)) or not names:
            raise JobError(problem or "The table has no rows. Add the samples.")
        folder = cls(path, str(path), names=tuple(names))
        parts = folder.files()
        first = parts[0]
        for name, part in zip(names, parts, strict=True):
            if not _PART.fullmatch(name):
                raise JobError(f"{name} is not a part of the table. Move it out of the folder.")
            if part.suffix not in (PARQUET, ".csv"):
                raise JobError(
                    f"The format of {name} is not supported. Write the table as Parquet, or as CSV "
                    "that is uncompressed or compressed with gzip."
                )
            if (part.suffix, *dict(part.partition)) != (first.suffix, *dict(first.partition)):
                raise JobError(
                    f"{names[0]} and {name} differ in their format or partition columns. Write "
                    "each table into its own folder."
                )
        for parent in dict.fromkeys(part.path.parent for part in parts):
            if stale := _stale_parts(parent):
                raise JobError(
                    f"Databricks has replaced or has not committed {parent / min(stale)}. Run "
                    "VACUUM on the folder, or write the table into a new one."
                )
        return folder

    @cached_property
    def suffix(self) -> str:
        """The suffix of the parts' format."""
        return DataFile(self.path / self.names[0], self.name).suffix

    def files(self) -> list[DataFile]:
        return [
            DataFile(self.path / n, str(self.path / n), "", self.encoding, partition=_partition(n))
            for n in self.names
        ]

    def read_unicode(self) -> bytes:
        return self.read_bytes()

    def read_bytes(self) -> bytes:
        """Return CSV parts as one CSV file in UTF-8, and Parquet parts one after the other."""
        if self.suffix == PARQUET:
            return b"".join(part.read_bytes() for part in self.files())
        from coterie.data.tables.csv_parts import join_csv_parts

        return join_csv_parts(self.files()).encode()


def is_table_folder(path: Path) -> bool:
    """Check whether a path is a folder that has no images, and was written as a table."""
    has_parts = False
    with suppress(OSError):  # The path is not a folder, or its reader reports the error.
        for file in visible_files(path):
            if file.suffix.lower() in IMAGES:
                return False
            has_parts = has_parts or bool(_PART.fullmatch(file.relative_to(path).as_posix()))
        return has_parts or (path / "_SUCCESS").exists() or bool(_problem(path))
    return False


def is_image_folder(path: Path) -> bool:
    """Check whether a path is a folder that is read as images, because it is not a table."""
    return path.is_dir() and not is_table_folder(path)


def _partition(name: str) -> tuple[tuple[str, str | None], ...]:
    pairs = (folder.partition("=")[::2] for folder in name.split("/")[:-1])
    return tuple((unquote(k), None if v == NULL_PARTITION else unquote(v)) for k, v in pairs)


def _stale_parts(folder: Path) -> set[str]:
    """Return the files that Databricks' commit markers in a folder exclude from the table."""
    names = {path.name for path in folder.iterdir()}
    added: set[str] = set()
    removed: set[str] = set()
    for path in folder.glob("_committed_*"):
        with suppress(OSError, ValueError, LookupError, TypeError):  # Its parts count as stale.
            commit = json.loads(path.read_bytes())
            added.update(commit["added"])
            removed.update(commit["removed"])
    for name in names - added:
        found = _TRANSACTION.search(name)
        if found and names & {f"_started_{found[1]}", f"_committed_{found[1]}"}:
            removed.add(name)
    return {name for name in names & removed if not name.startswith(("_", "."))}


def _problem(path: Path) -> str:
    """Return why a folder's parts cannot be trusted, also if it is a partition of a table."""
    folder = path.resolve()
    if log := next((each for pattern in LOGS for each in folder.glob(pattern)), None):
        return (
            f"The folder may hold outdated rows, because only the log {log} tells which files "
            "are current. Read the table with Spark, and write it as plain Parquet."
        )
    if mark := next((each for pattern in UNFINISHED for each in folder.glob(pattern)), None):
        return (
            f"The table is unfinished, because {mark} exists. Wait for the job that writes it, "
            "or run that job again."
        )
    return _problem(folder.parent) if "=" in folder.name or folder.name == "data" else ""
