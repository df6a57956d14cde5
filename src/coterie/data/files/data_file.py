"""Opens one data file, which may be compressed, a member of an archive or a sheet of a workbook."""

from __future__ import annotations

import bz2
import codecs
import gzip
import io
import lzma
import zipfile
import zlib
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path, PurePath
from typing import Any, TypeVar

from coterie.config.data_names import COMPRESSIONS, uncompressed
from coterie.config.installed import require_package
from coterie.config.text_encoding import NAME_ENCODING, as_unicode, parse_text, wide_encoding
from coterie.data.files.size_limits import MAX_RECORD_BYTES, check_expansion, check_record
from coterie.data.progress import progress
from coterie.data.tables.excel import check_calculated, sheet_as_csv
from coterie.errors import JobError, quoted
from coterie.runs.log.event_text import join_some

EXCEL = ".xlsx"
PARQUET = ".parquet"
UNSUPPORTED = (".xls", ".xlsb", ".ods", ".tar", ".tgz", ".7z", ".rar")
WITHOUT_LINES = (EXCEL, PARQUET, ".json", ".npy", ".npz")
BINARY = (EXCEL, PARQUET, ".npy", ".npz", *UNSUPPORTED)
CHUNK_BYTES = 1 << 20
# No valid text has these surrogates, so they can mark the damage in a line.
INVALID, TOO_LONG = "\udcff", "\udc00"

T = TypeVar("T")


@dataclass(frozen=True)
class DataFile:
    """A local file, the name that messages give it, and the sheet or member to read."""

    path: Path
    name: str
    part: str = ""
    encoding: str = ""  # It applies only if the file is not in Unicode.
    skips_sums: bool = False  # whether a row that adds up the others is skipped with any label
    partition: tuple[tuple[str, str | None], ...] = ()  # the columns that its folders add

    def __str__(self) -> str:
        return self.name

    def files(self) -> list[DataFile]:
        """Return the files on disk that hold the data."""
        return [self]

    @property
    def is_compressed(self) -> bool:
        """Whether the file must be decompressed before its format can be read."""
        return self.path.suffix.lower() in COMPRESSIONS

    @cached_property
    def suffix(self) -> str:
        """The suffix of the format in lower case, such as `.csv` for `a.CSV.gz`."""
        if self.path.suffix.lower() != ".zip":
            return uncompressed(self.path.name).suffix.lower()
        with _decompressing(), zipfile.ZipFile(self.path) as archive:
            return PurePath(self._member(archive)).suffix.lower()

    def parse(self, name: str, parse: Callable[[str], T]) -> T:
        """Parse the text of the file, or raise JobError if it needs an encoding that is unknown."""
        return parse_text(self.read_unicode(), name, parse, NAME_ENCODING)

    def renumbered(self, text: str) -> str:
        """Correct the line numbers in a message, if this is only a piece of a file."""
        return text

    def is_utf8(self) -> bool:
        """Check whether this is a file of valid UTF-8, without holding its text."""
        with suppress(UnicodeDecodeError):
            texts = codecs.iterdecode(self._chunks(), "utf-8")
            return self.path.is_file() and not any("\0" in t or t[-1:] == "\x1a" for t in texts)
        return False

    def lines(self) -> Generator[str]:
        """Yield the lines with their ends. A file in UTF-8 is not held in memory.

        An invalid byte becomes a surrogate, and a line beyond the limit becomes `TOO_LONG`.
        """
        if self.encoding or self.suffix == EXCEL or not (self.is_utf8() or self._is_damaged_utf8()):
            yield from io.StringIO(self._whole_text(), newline="")
            return
        with self.path.open("rb") as raw:
            stream = self._decompressed(raw)
            with io.TextIOWrapper(stream, "utf-8-sig", "surrogateescape", newline="") as text:
                while line := text.readline(MAX_RECORD_BYTES + 1):
                    if len(line) > MAX_RECORD_BYTES:
                        while line and line[-1] not in "\r\n":
                            line = text.readline(MAX_RECORD_BYTES)
                        line = f"{TOO_LONG}\n"
                    yield line

    def _is_damaged_utf8(self) -> bool:
        """Check for UTF-8 with NUL bytes or invalid ones, as opposed to another encoding."""
        decoder = codecs.getincrementaldecoder("utf-8")("surrogateescape")
        num_valid = num_invalid = num_nuls = 0  # Only the characters beyond ASCII count as valid.
        for number, chunk in enumerate(self._chunks() if self.path.is_file() else ()):
            if not number and wide_encoding(chunk):
                return False
            text = decoder.decode(chunk)
            num_decoded = len(text.encode(errors="ignore").decode())
            num_valid += num_decoded - len(text.encode("ascii", "ignore"))
            num_invalid += len(text) - num_decoded
            num_nuls += chunk.count(0)
        num_invalid += len(decoder.decode(b"", final=True))
        # In another encoding, a few lines would pass for UTF-8 and be misread.
        return bool(num_invalid or num_nuls) and (num_valid >= num_invalid or not num_valid)

    def _whole_text(self) -> str:
        if self.suffix == EXCEL:
            return self._sheet()
        try:
            return self.parse("the data", str)
        except JobError:
            content = self.read_bytes()
            if not (encoding := wide_encoding(content) or self.encoding):
                raise
        if self._is_damaged_utf8() and not content.decode(errors="ignore").isascii():
            encoding = "utf-8-sig"
        return content.decode(encoding, "replace").replace("\ufffd", INVALID)

    def mentions(self, word: bytes) -> bool:
        """Check whether the file contains `word`, ignoring case. It may be UTF-8 or UTF-16."""
        last = b""
        for chunk in [self.read_bytes()] if self.suffix == EXCEL else self._chunks():
            if word in (last := last[-len(word) :] + chunk.replace(b"\0", b"").lower()):
                return True
        return False

    def read_unicode(self) -> bytes:
        """Return the content of a text file, converted from its encoding if that is known."""
        return as_unicode(self.read_bytes(), self.encoding)

    def read_bytes(self) -> bytes:
        """Return the decompressed content. A sheet is returned as CSV in UTF-8."""
        if self.suffix in UNSUPPORTED:
            raise JobError(
                "This type of file is not supported. Save the data as CSV, Parquet or .xlsx."
            )
        if self.suffix == EXCEL:
            check_calculated(text := self._sheet())
            return text.encode()
        content = io.BytesIO()
        line_bytes = 0
        for chunk in self._chunks():
            content.write(chunk)
            if self.suffix not in WITHOUT_LINES:
                end = max(chunk.rfind(b"\n"), chunk.rfind(b"\r"))
                line_bytes = len(chunk) - end - 1 + (line_bytes if end < 0 else 0)
                check_record(line_bytes, lambda: content.getvalue().count(b"\n") + 1)
        return content.getvalue()

    def _sheet(self) -> str:
        return sheet_as_csv(b"".join(self._chunks()), "" if self.is_compressed else self.part)

    def _chunks(self) -> Iterator[bytes]:
        size_bytes = self.path.stat().st_size
        with self.path.open("rb") as raw, progress(f"Reading {self}", size_bytes) as advance:
            position = expanded_bytes = 0
            with _decompressing(), self._decompressed(raw) as stream:
                while chunk := stream.read(CHUNK_BYTES):
                    if raw.seekable():
                        advance(raw.tell() - position)
                        position = raw.tell()
                    if self.is_compressed:
                        expanded_bytes += len(chunk)
                        check_expansion(expanded_bytes, position)
                    yield chunk

    def _decompressed(self, raw: Any) -> Any:
        match self.path.suffix.lower():
            case ".gz":
                return gzip.open(raw)
            case ".bz2":
                return bz2.open(raw)
            case ".xz":
                return lzma.open(raw)
            case ".zip":
                archive = zipfile.ZipFile(raw)
                return archive.open(self._member(archive))
            case ".zst":
                require_package("pyarrow", "a .zst file")
                import pyarrow

                return pyarrow.CompressedInputStream(raw, "zstd")
        return raw

    def _member(self, archive: zipfile.ZipFile) -> str:
        # Archives from macOS have a hidden companion for each file.
        names = [n for n in archive.namelist() if n.rpartition("/")[2][:1] not in ("", ".")]
        if self.part in names or (len(names) == 1 and not self.part):
            return self.part or names[0]
        if not names:
            raise JobError("The archive is empty. Check its path.")
        raise JobError(
            f"The archive holds {join_some(names, ', ')}. Name one of its files, as in "
            f"'{self.path.name}#{names[0]}'."
        )


def stored_files(files: Iterable[DataFile]) -> list[DataFile]:
    """Return the files on disk, with the parts of each folder in its place."""
    return [part for file in files for part in file.files()]


@contextmanager
def reading(data: object) -> Iterator[None]:
    """Name the file in every error that occurs while it is read. The innermost name is used."""
    try:
        yield
    except (JobError, OSError) as error:
        if vars(error).get("names_file"):
            raise
        named = JobError(
            f"Cannot read {data}: {error.strerror or quoted(error)}. Check the path."
            if isinstance(error, OSError)
            else f"{data}: {error}"
        )
        vars(named).update(names_file=True, original=error)
        raise named from None


@contextmanager
def _decompressing() -> Iterator[None]:
    try:
        yield
    except (OSError, EOFError, RuntimeError, zlib.error, lzma.LZMAError, zipfile.error) as error:
        if isinstance(error, JobError) or getattr(error, "errno", None):
            raise
        raise JobError(
            f"The file cannot be decompressed ({quoted(error):.200}). Copy it again, or "
            "decompress it yourself."
        ) from None
