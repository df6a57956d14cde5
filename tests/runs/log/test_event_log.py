from __future__ import annotations

import json
import math
import tracemalloc
from collections.abc import Iterator
from fractions import Fraction
from pathlib import Path
from typing import Any

import pytest

from coterie.errors import CoterieError
from coterie.runs.log.event_log import EventLog, StoredEvents, follow, read


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "run" / "events.jsonl"


def test_what_is_written_is_what_is_read(path: Path) -> None:
    with EventLog(path, clock=iter([1.0, 2.5]).__next__) as log:
        written = [
            log.write("run", name="Ziffern ✓ \udc80", shares={"a": 1, 2: 3}, folder=path.parent),
            log.write("committed", leases={"a": ((0, 3), (5, 7))}),
        ]
    assert read(path) == written
    assert [(e["seq"], e["time_s"], e["kind"]) for e in written] == [
        (0, 1.0, "run"),
        (1, 2.5, "committed"),
    ]
    assert written[0]["shares"] == {"a": 1, "2": 3}
    assert written[1]["leases"] == {"a": [[0, 3], [5, 7]]}


def test_numbers_that_json_lacks_become_null(path: Path) -> None:
    with EventLog(path) as log:
        event = log.write("progress", loss=math.nan, deep={"x": [-math.inf, 1.5, Fraction(1, 4)]})
    assert event["loss"] is None
    assert event["deep"] == {"x": [None, 1.5, 0.25]}
    json.loads(path.read_text(), parse_constant=pytest.fail)


def test_each_event_is_written_at_once(path: Path) -> None:
    log = EventLog(path)
    event = log.write("epoch", data_epoch=0)
    assert read(path) == [event]
    log.close()


@pytest.mark.parametrize(
    "incomplete", [b'{"seq": 2, "time', b"\x00\x00\x00", b'{"seq": 2}', b"\xc3"]
)
def test_an_incomplete_last_line_is_ignored_then_removed(path: Path, incomplete: bytes) -> None:
    with EventLog(path) as log:
        before = [log.write("a"), log.write("b")]
    with path.open("ab") as file:
        file.write(incomplete)
    assert read(path) == before
    with EventLog(path) as log:
        after = log.write("c")
    assert after["seq"] == 2
    assert read(path) == [*before, after]


def test_a_log_with_an_incomplete_first_line_starts_at_zero(path: Path) -> None:
    path.parent.mkdir()
    path.write_bytes(b'{"seq"')
    with EventLog(path) as log:
        assert log.write("run")["seq"] == 0


def test_fields_cannot_replace_seq_and_time(path: Path) -> None:
    with EventLog(path) as log, pytest.raises(CoterieError, match="the fields seq"):
        log.write("run", seq=7)


def test_a_damaged_line_is_quoted(path: Path) -> None:
    path.parent.mkdir()
    path.write_text('{"seq": 0, "time_s": 1, "kind": "a"}\nnot an event\n')
    with pytest.raises(CoterieError, match="not an event"):
        read(path)


def test_a_missing_log_is_reported_with_its_path(path: Path) -> None:
    with pytest.raises(CoterieError, match=r"events\.jsonl"):
        read(path)


def test_a_file_in_place_of_the_folder_is_reported(path: Path) -> None:
    path.parent.write_text("a file where the run's folder should be")
    with pytest.raises(CoterieError, match="Events cannot be appended"):
        EventLog(path)


class FullDisk:
    """A file on a disk with space for a few more bytes."""

    def __init__(self, file: Any, room_bytes: int) -> None:
        self._file, self._room_bytes = file, room_bytes
        self.truncate, self.close = file.truncate, file.close

    def write(self, data: bytes) -> int:
        fits = data[: self._room_bytes]
        self._room_bytes -= len(fits)
        if not fits:
            raise OSError(28, "No space left on device")
        return int(self._file.write(fits))


def test_a_full_disk_is_reported_and_leaves_no_incomplete_line(path: Path) -> None:
    log = EventLog(path)
    kept, whole = log._file, log.write("a")
    log._file = FullDisk(kept, room_bytes=10)  # type: ignore[assignment]
    with pytest.raises(CoterieError, match=r"No space left on device\. Free some"):
        log.write("b")
    assert path.read_bytes().endswith(b"}\n")
    log._file = kept
    after = log.write("c")
    assert after["seq"] == 1
    assert read(path) == [whole, after]
    log.close()


def test_follow_yields_new_events_until_the_end(path: Path) -> None:
    log: list[EventLog] = []

    def appears() -> Iterator[None]:
        log.append(EventLog(path))
        yield
        log[0].write("a")
        yield
        with path.open("ab") as file:
            file.write(b'{"seq": 1, "incomple')
        yield
        log[0].close()
        with EventLog(path) as again:
            again.write("b")
            yield
            again.write("c")
            yield

    happens, over = appears(), object()
    last: list[object] = [None]

    def wait(_: float) -> None:
        last[0] = next(happens, over)

    followed = follow(path, lambda: last[0] is over, wait)
    assert [event["kind"] for event in followed] == ["a", "b", "c"]


def test_stored_events_are_those_of_the_moment_and_can_be_read_again(tmp_path):
    path = tmp_path / "events.jsonl"
    with EventLog(path) as log:
        empty, first = StoredEvents(path), log.write("run", text="x" * 10_000)
        events = StoredEvents(path)
        log.write("epoch")
    assert not empty
    assert list(events) == list(events) == [first]


@pytest.mark.parametrize(
    "use",
    [
        lambda path: EventLog(path).close(),
        lambda path: sum(1 for _ in StoredEvents(path)),
        lambda path: sum(1 for _ in follow(path, until=lambda: True)),
    ],
)
def test_a_log_is_not_held_in_memory(tmp_path, use):
    path = tmp_path / "events.jsonl"
    with EventLog(path) as log:
        for _ in range(200):
            log.write("warning", text="x" * 10_000)
    tracemalloc.start()
    try:
        use(path)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < path.stat().st_size / 4
