"""A run's event log: a file with one JSON object per line.

Every event has `seq` (counted from 0), `time_s` (Unix time) and `kind`, followed by its own fields.
An incomplete last line, which a crash may leave, is ignored. Readers get every event in the current
format, and tolerate missing and unknown fields.

Events are only appended, but the writer of a long log replaces it by a compacted copy from time to
time. Readers then find their place again by `seq`.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
import sys
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Mapping
from numbers import Integral, Real
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from coterie.config.hidden_secrets import hide_values
from coterie.errors import CoterieError
from coterie.migrations.events import migrate_events
from coterie.runs.log.compaction import seq_and_kind
from coterie.runs.log.compactor import Compactor

POLL_S = 0.05
SEARCH_BYTES = 1 << 12  # the block size of the search for the last line
MAX_PENDING = 100_000  # enough events for hours of a run, in a few hundred megabytes
WARNING_PREFIX = "warning: "  # marks lines on stderr that are not errors
# The kinds of which a log may have very many. Readers skip those that they do not need.
FREQUENT_KINDS = frozenset(
    {"block", "books", "checkpoint", "committed", "epoch", "memory", "pace", "progress", "said"}
    | {"agreed", "scores", "script_progress", "work"}
)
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
        self._path = Path(path)
        self._clock = clock
        with _explained(WRITE_ERROR, self._path):
            self._path.parent.mkdir(parents=True, exist_ok=True)
            self._file = self._path.open("ab", buffering=0)
            self._end_bytes, last = _end_of(self._path)
            self._file.truncate(self._end_bytes)
        self._next_seq: int = _parse(last, self._path)["seq"] + 1 if last else 0
        self._compactor = Compactor(self._path)
        self._lock = threading.RLock()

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
        for key in ("text", "reason", "traceback"):
            if isinstance(event.get(key), str):
                event[key] = hide_values(event[key])
        with self._lock:
            event["seq"] = self._next_seq
            self._append(json.dumps(event, allow_nan=False).encode() + b"\n")
            self._next_seq += 1
            if not self._file.closed and self._compactor.is_ready(self._end_bytes):
                self._replace_file()
        return event

    def await_compaction(self) -> None:
        """Finish a compaction that has begun."""
        with self._lock:
            self._compactor.wait()
            if self._compactor.is_ready(0):
                self._replace_file()

    def close(self) -> None:
        self._compactor.close()
        self._file.close()

    def __enter__(self) -> EventLog:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _replace_file(self) -> None:
        with _explained(WRITE_ERROR, self._path):
            try:
                self._file.close()
                self._compactor.replace_log()
            finally:
                self._file = self._path.open("ab", buffering=0)
                self._end_bytes = self._file.seek(0, os.SEEK_END)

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

    Args:
        path: The log.
        skip: Kinds of events that are left out, which is much faster than reading them.
        keep_last: The number of events of each skipped kind that are read nevertheless.

    Raises:
        CoterieError: If the file is missing, or a line is not an event.
    """

    def __init__(self, path: Path | str, skip: Collection[str] = (), keep_last: int = 0) -> None:
        self._path = Path(path)
        self._skip = skip
        self._keep_last = keep_last
        with _explained(READ_ERROR, self._path):
            self._end = _end_of(self._path)

    def __bool__(self) -> bool:
        return self._end.offset_bytes > 0

    def __iter__(self) -> Iterator[dict[str, Any]]:
        return migrate_events(self._read())

    def _read(self) -> Iterator[dict[str, Any]]:
        with _explained(READ_ERROR, self._path), self._path.open("rb") as file:
            end_bytes = _find(file, self._end)
            counted = _lines(file, 0, end_bytes) if self._keep_last else ()
            num_left = Counter(seq_and_kind(line)[1] for line in counted)
            for line in _lines(file, 0, end_bytes):
                if self._skip and (kind := seq_and_kind(line)[1]) in self._skip:
                    num_left[kind] -= 1
                    if not 0 <= num_left[kind] < self._keep_last:
                        continue
                yield _parse(line, self._path)


def count_events(path: Path) -> int:
    """Return the number of events that were ever written to a log, or 0 if it does not exist."""
    last = _end_of(path).line if path.exists() else b""
    return _parse(last, path)["seq"] + 1 if last else 0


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
    path: Path | str,
    until: Callable[[], bool],
    sleep: Callable[[float], None] = time.sleep,
    first_seq: int = 0,
) -> Iterator[dict[str, Any]]:
    """Yield the events of a log from `first_seq` on, as they are written. It need not exist yet.

    The generator ends once `until()` is true and all earlier events have been yielded.

    >>> list(follow("no/such/events.jsonl", until=lambda: True))
    []
    """
    return migrate_events(_follow(Path(path), until, sleep, first_seq))


def _follow(
    path: Path, until: Callable[[], bool], sleep: Callable[[float], None], first_seq: int
) -> Iterator[dict[str, Any]]:
    place = _Place()
    while True:
        is_last = until()
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            offset_bytes = _find(file, place)
            for line in _lines(file, offset_bytes, _line_start(file, file.seek(0, os.SEEK_END))):
                place = _Place(offset_bytes := offset_bytes + len(line), line)
                if not 0 <= seq_and_kind(line)[0] < first_seq:
                    event = _parse(line, path)
                    if event["seq"] >= first_seq:
                        yield event
            place = place._replace(offset_bytes=offset_bytes)
        if is_last:
            return
        sleep(POLL_S)


class _Place(NamedTuple):
    """A position in a log, and the line that ends there."""

    offset_bytes: int = 0
    line: bytes = b""


def _end_of(path: Path) -> _Place:
    """Return the end of the last complete line. A writer may still replace an incomplete one."""
    with path.open("rb") as file:
        end_bytes = _line_start(file, file.seek(0, os.SEEK_END))
        start_bytes = file.seek(_line_start(file, end_bytes - 1))
        return _Place(end_bytes, file.read(end_bytes - start_bytes))


def _find(file: BinaryIO, place: _Place) -> int:
    """Return the offset of a place, which a compaction may have moved."""
    file.seek(max(0, place.offset_bytes - len(place.line)))
    if file.read(len(place.line)) == place.line:
        return place.offset_bytes
    last_seq = seq_and_kind(place.line)[0]
    offset_bytes = 0
    for line in _lines(file, 0, _line_start(file, file.seek(0, os.SEEK_END))):
        if seq_and_kind(line)[0] > last_seq:
            break
        offset_bytes += len(line)
    return offset_bytes


def _lines(file: BinaryIO, offset_bytes: int, end_bytes: int) -> Iterator[bytes]:
    file.seek(offset_bytes)
    while offset_bytes < end_bytes and (line := file.readline()):
        offset_bytes += len(line)
        yield line


def _line_start(file: BinaryIO, offset_bytes: int) -> int:
    """Return the position after the last newline before an offset, or 0 if there is none."""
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
    if value is None or type(value) is int or isinstance(value, bool | str):
        return value
    if type(value) is float:  # The checks of abstract classes are slow.
        return value if math.isfinite(value) else None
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
            with self._lock:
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
