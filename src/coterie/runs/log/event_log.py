"""A run's event log: an append-only file with one JSON object per line.

Every event has `seq` (counted from 0), `time_s` (Unix time) and `kind`, followed by its own fields.
An incomplete last line, which a crash may leave, is ignored. Readers tolerate missing and unknown
fields, so logs of other versions stay readable.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from numbers import Integral, Real
from pathlib import Path
from typing import Any

from coterie.errors import CoterieError

POLL_S = 0.05
SEARCH_BYTES = 1 << 12  # the block size of the search for the last line
MAX_PENDING = 100_000  # enough events for hours of a run, in a few hundred megabytes
WARNING_PREFIX = "warning: "  # marks lines on stderr that are not errors
READ_ERROR = "Cannot read the event log {}: {}. Give the events.jsonl of a run folder."
WRITE_ERROR = (
    "Events cannot be appended to {}: {}. Free some disk space or make the file writable, then "
    "resume the run."
)


class EventLog:
    """Appends events to a file. Reopening it removes an incomplete line and continues `seq`.

    Raises:
        CoterieError: If the file cannot be opened or written.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     with EventLog(Path(folder) / "events.jsonl", clock=lambda: 7.0) as log:
    ...         log.write("epoch", data_epoch=0, loss=math.inf)
    {'seq': 0, 'time_s': 7.0, 'kind': 'epoch', 'data_epoch': 0, 'loss': None}
    """

    def __init__(self, path: Path | str, clock: Callable[[], float] = time.time) -> None:
        self._path, self._clock = Path(path), clock
        with _explained(WRITE_ERROR, self._path):
            self._path.parent.mkdir(parents=True, exist_ok=True)
            self._file = self._path.open("ab", buffering=0)
            self._end_bytes = _line_start(self._path, self._path.stat().st_size)
            self._file.truncate(self._end_bytes)
            last = next(_lines(self._path, _line_start(self._path, self._end_bytes - 1)), None)
        self._next_seq: int = _parse(last, self._path)["seq"] + 1 if last else 0

    def write(self, kind: str, **fields: Any) -> dict[str, Any]:
        """Append an event, and return it as `read` would.

        NaN and infinities become null, and tuples become lists. If the line cannot be written,
        CoterieError is raised and the file is unchanged.
        """
        stamp = {"seq": self._next_seq, "time_s": self._clock(), "kind": kind}
        if reserved := stamp.keys() & fields.keys():
            raise CoterieError(
                f"An event cannot have the fields {', '.join(sorted(reserved))}, because the log "
                "sets seq, time_s and kind. Rename them."
            )
        event: dict[str, Any] = _json_value(stamp | fields)
        self._append(json.dumps(event, allow_nan=False).encode() + b"\n")
        self._next_seq += 1
        return event

    def close(self) -> None:
        self._file.close()

    def __enter__(self) -> EventLog:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _append(self, line: bytes) -> None:
        with _explained(WRITE_ERROR, self._path):
            try:
                written = 0
                while written < len(line):
                    written += self._file.write(line[written:]) or 0
            except OSError:
                # A full disk may accept half a line. If it cannot be removed now, the next
                # opening does it.
                with contextlib.suppress(OSError):
                    self._file.truncate(self._end_bytes)
                raise
        self._end_bytes += len(line)


@contextlib.contextmanager
def _explained(message: str, path: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise CoterieError(message.format(path, error.strerror or error)) from error


class StoredEvents:
    """The events that a log contains now. Each iteration streams them from the file.

    Raises:
        CoterieError: If the file is missing, or a line is not an event.
    """

    def __init__(self, path: Path | str) -> None:
        self._path = Path(path)
        with _explained(READ_ERROR, self._path):
            self._end_bytes = _line_start(self._path, self._path.stat().st_size)

    def __bool__(self) -> bool:
        return self._end_bytes > 0

    def __iter__(self) -> Iterator[dict[str, Any]]:
        with _explained(READ_ERROR, self._path):
            for line in _lines(self._path, 0, self._end_bytes):
                yield _parse(line, self._path)


def count_events(path: Path) -> int:
    """Return the number of events in a log, or 0 if it does not exist yet."""
    return sum(1 for _ in _lines(path)) if path.exists() else 0


def read(path: Path | str) -> list[dict[str, Any]]:
    """Return all events of a log in order.

    The list takes about ten times the file's size in memory, so use `StoredEvents` for long logs.

    Raises:
        CoterieError: If the file is missing, or a line is not an event.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     path = Path(folder) / "events.jsonl"
    ...     _ = path.write_text('{"seq": 0, "time_s": 7.0, "kind": "epoch"}\\n{"seq": 1, "ti')
    ...     [event["kind"] for event in read(path)]
    ['epoch']
    """
    return list(StoredEvents(path))


def follow(
    path: Path | str, until: Callable[[], bool], sleep: Callable[[float], None] = time.sleep
) -> Iterator[dict[str, Any]]:
    """Yield all events of a log as they are written. The file need not exist yet.

    The generator ends once `until()` is true and all earlier events have been yielded.

    >>> list(follow("no/such/events.jsonl", until=lambda: True))
    []
    """
    path, offset_bytes = Path(path), 0
    while True:
        is_last = until()
        with contextlib.suppress(FileNotFoundError):  # nothing is written yet
            for line in _lines(path, offset_bytes):
                offset_bytes += len(line)
                yield _parse(line, path)
        if is_last:
            return
        sleep(POLL_S)


def _lines(path: Path, offset_bytes: int = 0, end_bytes: float = math.inf) -> Iterator[bytes]:
    """Yield the complete lines from an offset on. A writer may still replace an incomplete one."""
    end_bytes = min(end_bytes, _line_start(path, path.stat().st_size))
    with path.open("rb") as file:
        file.seek(offset_bytes)
        while offset_bytes < end_bytes and (line := file.readline()):
            offset_bytes += len(line)
            yield line


def _line_start(path: Path, offset_bytes: int) -> int:
    """Return the position after the last newline before an offset, or 0 if there is none."""
    with path.open("rb") as file:
        for stop in range(offset_bytes, 0, -SEARCH_BYTES):
            start = file.seek(max(0, stop - SEARCH_BYTES))
            if (at := file.read(stop - start).rfind(b"\n")) >= 0:
                return start + at + 1
    return 0


def _parse(line: bytes, path: Path) -> dict[str, Any]:
    try:
        event = json.loads(line)
    except ValueError:  # not JSON, or not text
        event = None
    if not isinstance(event, dict) or not {"seq", "time_s", "kind"} <= event.keys():
        raise CoterieError(
            f"{path} has a line that is not a JSON object with seq, time_s and kind: "
            f"{line.rstrip()[:60]!r}. Restore the file, or remove that line."
        )
    return event


def _json_value(value: Any) -> Any:
    """Convert a value, which may contain NumPy numbers and paths, to JSON types."""
    if value is None or isinstance(value, bool | str):
        return value
    if isinstance(value, Integral):
        return int(value)
    if isinstance(value, Real):
        return float(value) if math.isfinite(value) else None
    if isinstance(value, Mapping):
        return {str(name): _json_value(part) for name, part in value.items()}
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    return [_json_value(part) for part in value]


class BufferedEventLog(EventLog):
    """An event log that survives a full disk by keeping events in memory.

    It prints the first failure to stderr, and raises CoterieError above `MAX_PENDING` events.

    >>> import tempfile
    >>> with tempfile.TemporaryDirectory() as folder:
    ...     with BufferedEventLog(Path(folder) / "events.jsonl", clock=lambda: 7.0) as log:
    ...         log.write("epoch", data_epoch=0), log.pending_events()
    ({'seq': 0, 'time_s': 7.0, 'kind': 'epoch', 'data_epoch': 0}, [])
    """

    def __init__(self, path: Path | str, clock: Callable[[], float] = time.time) -> None:
        self._pending: deque[bytes] = deque()
        self._has_warned = False
        super().__init__(path, clock)

    def pending_events(self) -> list[dict[str, Any]]:
        """Return the events that have not been written yet."""
        return [json.loads(line) for line in self._pending]

    def flush(self) -> str:
        """Write the pending events. Return why that failed, or "" on success."""
        try:
            while self._pending:
                super()._append(self._pending[0])
                self._pending.popleft()
        except CoterieError as error:
            found = getattr(error.__cause__, "strerror", None) or error
            return f"Events cannot be appended to {self._path}: {found}."
        self._has_warned = False
        return ""

    def close(self) -> None:
        """Write as many pending events as possible, and close the file."""
        if not self._file.closed:
            self.flush()
        super().close()

    def _append(self, line: bytes) -> None:
        self._pending.append(line)
        problem = self.flush()
        if len(self._pending) > MAX_PENDING:
            raise CoterieError(
                f"{problem} {MAX_PENDING:,} events are waiting in memory, which is the limit. Free "
                "some disk space, then resume the run."
            )
        if problem and not self._has_warned:
            self._has_warned = True
            text = f"{WARNING_PREFIX}{problem} They are kept in memory. Free some disk space."
            print(text, file=sys.stderr, flush=True)
