"""Events survive a full disk, in order and with their time, up to a limit."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from coterie.errors import CoterieError
from coterie.runs.log import event_log
from coterie.runs.log.event_log import BufferedEventLog, read


class Disk:
    """A file on a disk with space for a few more bytes."""

    def __init__(self, log: BufferedEventLog, room_bytes: int) -> None:
        self._file, self.room_bytes, self.closed = log._file, room_bytes, False
        self.truncate, self.close = log._file.truncate, log._file.close
        log._file = self  # type: ignore[assignment]

    def write(self, data: bytes) -> int:
        fits = data[: self.room_bytes]
        self.room_bytes -= len(fits)
        if not fits:
            raise OSError(28, "No space left on device")
        return int(self._file.write(fits))


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "events.jsonl"


def test_pending_events_are_written_later_with_order_and_time(path: Path) -> None:
    now_s = iter(range(100))
    log = BufferedEventLog(path, clock=lambda: float(next(now_s)))
    written = [log.write("before")]
    disk = Disk(log, room_bytes=10)
    written += [log.write("held", number=number) for number in range(5)]
    assert read(path) == written[:1]
    assert log.pending_events() == written[1:]
    assert "No space left on device" in log.flush()
    disk.room_bytes = 80  # for one event
    log.flush()
    assert read(path) == written[:2]
    disk.room_bytes = 10**6
    written += [log.write("after")]
    assert log.pending_events() == []
    assert read(path) == written
    assert [event["time_s"] for event in written] == [float(second) for second in range(7)]


def test_each_failure_is_printed_once(path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    log = BufferedEventLog(path)
    disk = Disk(log, room_bytes=0)
    for _ in range(3):
        log.write("held")
    printed = capsys.readouterr().err
    assert printed.startswith(
        f"warning: Events cannot be appended to {path}: No space left on device"
    )
    assert printed.count("\n") == 1
    disk.room_bytes = 10**6
    assert log.flush() == ""
    disk.room_bytes = 0
    log.write("held")
    assert capsys.readouterr().err == printed


def test_the_number_of_pending_events_is_limited(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_log, "MAX_PENDING", 3)
    log = BufferedEventLog(path)
    Disk(log, room_bytes=0)
    for _ in range(3):
        log.write("held")
    with pytest.raises(
        CoterieError, match="No space left on device\\. 3 events are waiting in memory"
    ):
        log.write("held")


def test_closing_writes_pending_events(path: Path) -> None:
    log = BufferedEventLog(path)
    disk = Disk(log, room_bytes=0)
    written: list[Any] = [log.write("held")]
    disk.room_bytes = 10**6
    log.close()
    assert read(path) == written
