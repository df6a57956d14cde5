"""The output of the agents and the coordinator, in one text file each in the run folder.

Agents on other machines keep their output on those machines.
"""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from coterie.runs.log.event_text import printable

COORDINATOR = "coordinator"  # the name of its log
MAX_LOG_BYTES = 4 << 20  # per file; older output is moved to a second file
LOG_SUFFIX = ".log"
OLD_LOG_SUFFIX = ".log.1"
JOIN_KEY_PATTERN = re.compile(r"coterie:[0-9A-Za-z.:+=^!/*?&<>()\[\]{}@%$#-]{80}")


@dataclass(frozen=True)
class LogLine:
    """A line of one process's output.

    >>> str(LogLine("pi", "no such file"))
    'pi: no such file'
    """

    who: str
    text: str

    def __str__(self) -> str:
        return f"{self.who}: {self.text}"


@dataclass
class LogReader:
    """Reads the new output of all processes of a run, or of the one called `name`.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as run:
    ...     append_line(Path(run), "pi", b"a line\\n")
    ...     reader = LogReader(Path(run))
    ...     reader.read_new_lines(), reader.read_new_lines()
    ([LogLine(who='pi', text='a line')], [])
    """

    run: Path
    name: str | None = None
    offsets: dict[str, int] = field(default_factory=dict)  # bytes read of each file

    def read_new_lines(self) -> list[LogLine]:
        """Return the complete lines since the last call, with join keys hidden."""
        names = list_log_names(self.run) if self.name is None else [self.name]
        return [LogLine(name, text) for name in names for text in self._read_new(name)]

    def _read_new(self, name: str) -> Iterator[str]:
        path = self.run / f"{name}{LOG_SUFFIX}"
        known_offset = self.offsets.get(name)
        older = _read_from(self.run / f"{name}{OLD_LOG_SUFFIX}") if known_offset is None else b""
        offset = known_offset or 0
        if offset > _file_size(path):  # it was trimmed since
            offset = 0
        data = _read_from(path, offset)
        data = data[: data.rfind(b"\n") + 1]
        self.offsets[name] = offset + len(data)
        for line in (older + data).decode(errors="replace").splitlines():
            yield printable(JOIN_KEY_PATTERN.sub("coterie:…", line))


def list_log_names(run: Path) -> list[str]:
    """Return the names of all processes that have a log in a run folder."""
    return sorted(path.name.removesuffix(LOG_SUFFIX) for path in run.glob(f"*{LOG_SUFFIX}"))


def append_line(run: Path, name: str, line: bytes) -> None:
    """Append a line to a log. On a full disk, the line is lost."""
    with suppress(OSError), (run / f"{name}{LOG_SUFFIX}").open("ab") as file:
        file.write(line)


def trim_logs(run: Path, max_bytes: int = MAX_LOG_BYTES) -> None:
    """Copy each oversized log to a second file and empty it, while its process keeps writing.

    Output between the copy and the truncation is lost. Symbolic links are skipped, because they
    point to files that the run does not own.
    """
    for path in run.glob(f"*{LOG_SUFFIX}"):
        if not path.is_symlink() and _file_size(path) > max_bytes:
            with suppress(OSError):  # a log that cannot be copied is kept as it is
                shutil.copyfile(path, path.with_suffix(OLD_LOG_SUFFIX))
                os.truncate(path, 0)


def _file_size(path: Path) -> int:
    try:
        return path.stat().st_size
    except OSError:
        return 0


def _read_from(path: Path, offset: int = 0) -> bytes:
    try:
        with path.open("rb") as file:
            file.seek(offset)
            return file.read()
    except OSError:  # there is no output yet
        return b""
