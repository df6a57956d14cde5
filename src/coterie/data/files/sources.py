"""Finds the files behind the names that a command or a job gives for its data."""

from __future__ import annotations

import glob
import hashlib
import os
import re
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from coterie.config.data_names import is_on_hub, split_part, uncompressed
from coterie.config.text_encoding import (
    describe,
    detect_encoding,
    passes_for_unicode,
    sample_cells,
    standard_name,
)
from coterie.data.files.data_file import BINARY, DataFile, stored_files
from coterie.data.files.data_file import reading as reading
from coterie.data.files.hub_dataset import HubSplit
from coterie.data.files.table_folder import TableFolder, is_table_folder
from coterie.errors import JobError
from coterie.runs.log.event_text import join_some


@dataclass(frozen=True)
class DataSource:
    """Data under one or more names, which are relative to `root`."""

    names: tuple[str, ...]
    root: Path = Path()
    encoding: str = ""  # This and `skips_sums` are passed on to each `DataFile`.
    skips_sums: bool = False

    @classmethod
    def of(
        cls, names: str | Path | DataSource | Sequence[str | Path], root: str | Path = "."
    ) -> DataSource:
        """Return the source for the arguments of a command, or for the value of a job key."""
        if isinstance(names, DataSource):
            return names
        texts = map(str, [names] if isinstance(names, str | Path) else names)
        # `Path` merges the two slashes, and reverses them on Windows.
        restored = (
            re.sub(r"[/\\]+", "/", n).replace("/", "//", 1) if is_on_hub(n) else n for n in texts
        )
        return cls(tuple(restored), Path(root))

    def read_as(self, encoding: str | None, skips_sums: bool = False) -> DataSource:
        """Return the source with a job's rules for reading its files."""
        return replace(self, encoding=encoding or "", skips_sums=skips_sums)

    def __str__(self) -> str:
        return join_some([n if is_on_hub(n) else str(self.root / n) for n in self.names], ", ")

    @property
    def path(self) -> Path:
        """The first name as a path, which is how a job file or a folder is given."""
        return self.root / self.names[0]

    def is_dir(self) -> bool:
        """Check whether the source is a single folder."""
        return len(self.names) == 1 and self.path.is_dir()

    def is_image_folder(self) -> bool:
        """Check whether the source is a single folder that is not a table."""
        return self.is_dir() and not is_table_folder(self.path)

    @property
    def stem(self) -> str:
        """The first name, without its folder and suffixes."""
        if is_on_hub(name := self.names[0]):
            return re.split("[@#]", name)[0].rpartition("/")[2]
        return uncompressed(split_part(name)[0]).stem

    def files(self) -> list[DataFile]:
        """Return the files in order, downloading those on the Hub."""
        found: dict[tuple[str, str], DataFile] = {}
        with reading(self):
            files = [file for name in self.names for file in self._expand(name)]
            for file in stored_files(files):
                if found.setdefault((os.path.abspath(file.path), file.part), file) is not file:
                    raise JobError(f"The file {file} is named twice. Name it only once.")
        return [replace(each, encoding=self.encoding, skips_sums=self.skips_sums) for each in files]

    def exists(self) -> bool:
        """Check whether all files are present, apart from those on the Hub."""
        try:
            local = (name for name in self.names if not is_on_hub(name))
            return all(file.path.exists() for name in local for file in self._expand(name))
        except JobError:
            return False

    def overlaps(self, other: DataSource) -> bool:
        """Check whether two sources share a file or a split, without downloading either."""
        return not self._identities().isdisjoint(other._identities())

    def _identities(self) -> set[object]:
        found: set[object] = set()
        for name in self.names:
            with suppress(JobError):
                if is_on_hub(name):
                    found.add(re.sub("@[^#]*|[#/]train$", "", name))
                else:
                    found |= {(f.path.resolve(), f.part) for f in stored_files(self._expand(name))}
        return found

    def _expand(self, name: str) -> list[DataFile]:
        if is_on_hub(name):
            return HubSplit.find(name).download()
        file, part = (name, "") if os.path.lexists(self.root / name) else split_part(name)
        matches = [file]
        if re.search(r"[*?]", file) and not os.path.lexists(self.root / file):
            found = glob.glob(file.replace("[", "[[]"), root_dir=self.root)
            # Excel keeps a lock file beside an open workbook.
            matches = sorted(each for each in found if not Path(each).name.startswith("~$"))
        if not matches:
            raise JobError(f"No file matches {file}. Check the pattern.")
        paths = (self.root / each for each in matches)
        return [
            TableFolder.open(path)
            if is_table_folder(path)
            else DataFile(path, f"{path}#{part}" if part else str(path), part)
            for path in paths
        ]

    def job_value(self, root: str | Path = ".") -> str | list[str]:
        """Return the names for a job in the folder `root`, with datasets pinned to a commit."""
        with reading(self):
            names = [self._job_name(name, Path(root)) for name in self.names]
        return names[0] if len(names) == 1 else names

    def _job_name(self, name: str, root: Path) -> str:
        if is_on_hub(name):
            return HubSplit.find(name).pinned_name()
        path = self.root / name
        relative = Path(os.path.relpath(path.parent.resolve() / path.name, root.resolve()))
        return (path if path.is_absolute() and ".." in relative.parts else relative).as_posix()

    def held_out_split(self) -> DataSource | None:
        """Return the validation split of a dataset on the Hub that was named without a split."""
        if len(self.names) > 1 or not is_on_hub(self.names[0]):
            return None
        with reading(self):
            name = HubSplit.find(self.names[0]).validation_name()
        return DataSource.of(name) if name else None

    def digest(self) -> str:
        """Return a hash of the content and the format of all files."""
        total = hashlib.sha256()
        for file in stored_files(self.files()):
            with reading(file), file.path.open("rb") as stream:
                content = hashlib.file_digest(stream, "sha256").hexdigest()
                total.update(repr((content, file.suffix, file.part, *file.partition)).encode())
        return total.hexdigest()


Data = Path | DataFile | DataSource


def files_of(data: Data) -> list[DataFile]:
    """Return the files of a path or a source."""
    return [data] if isinstance(data, DataFile) else DataSource.of(data).files()


def choose_encoding(
    data: Sequence[Data], given: str | None, of_run: str | None = None
) -> tuple[str, list[str]]:
    """Return the encoding of the files that are not in Unicode, and a note if it was detected.

    If it is unclear, the result is "", and a reader that depends on it refuses the file.

    Args:
        data: The files, which must not differ in their encoding.
        given: The encoding that the user has named, if any.
        of_run: The encoding of the data on which the model was trained. It applies to a file that
            is too short to show its own, or that is valid UTF-8 only by chance.
    """
    if given:
        try:
            return standard_name(given), []
        except ValueError as error:
            raise JobError(str(error)) from None
    chosen = ""
    first_name = ""
    notes = []
    for file in (file for each in data for file in files_of(each)):
        with reading(file):
            if not file.path.is_file() or file.suffix in BINARY:  # A pipe can be read only once.
                continue
            if not of_run and file.is_utf8():
                continue
            content = file.read_bytes()
        found = detect_encoding(content, of_run)
        if of_run and passes_for_unicode(content, of_run):
            found = of_run
        if not found or found == chosen:
            continue
        if not chosen:
            chosen = found
            first_name = file.name
            example = b", ".join(sample_cells(content)[:4]).decode(found, "replace")
            notes.append(
                f"{file} is read as {describe(found)}, which gives {example[:40]!r}. If that is "
                "wrong, name another encoding with --encoding."
            )
        elif content.decode(chosen, "replace") != content.decode(found, "replace"):
            raise JobError(
                f"{first_name} is in {describe(chosen)}, but {file} seems to be in "
                f"{describe(found)}. Save the files as UTF-8, or name their common encoding with "
                "--encoding."
            )
    return chosen, notes
