from __future__ import annotations

from pathlib import Path
from unittest.mock import MagicMock

import pytest

from coterie.cluster.transport.control.keys import CoordinatorKeys
from coterie.runs.log.process_logs import LogLine, LogReader, append_line, list_log_names, trim_logs


def test_complete_lines_are_read_once(tmp_path: Path) -> None:
    reader = LogReader(tmp_path)
    assert reader.read_new_lines() == []
    append_line(tmp_path, "pi", b"one\ntw")
    assert reader.read_new_lines() == [LogLine("pi", "one")]
    append_line(tmp_path, "pi", b"o\n")
    append_line(tmp_path, "desk", b"hello\n")
    assert reader.read_new_lines() == [LogLine("desk", "hello"), LogLine("pi", "two")]
    assert list_log_names(tmp_path) == ["desk", "pi"]


def test_one_process_can_be_selected(tmp_path: Path) -> None:
    append_line(tmp_path, "pi", b"one\n")
    append_line(tmp_path, "desk", b"two\n")
    assert LogReader(tmp_path, "pi").read_new_lines() == [LogLine("pi", "one")]


def test_large_logs_are_trimmed_and_recent_output_is_kept(tmp_path: Path) -> None:
    path, reader = tmp_path / "pi.log", LogReader(tmp_path)
    with path.open("ab", buffering=0) as file:  # as an agent does
        for number in range(100):
            file.write(f"line {number}\n".encode())
            trim_logs(tmp_path, max_bytes=50)
        assert sum(each.stat().st_size for each in tmp_path.iterdir()) <= 2 * 60
        assert reader.read_new_lines()[-1] == LogLine("pi", "line 99")
        for number in range(100, 120):
            file.write(f"line {number}\n".encode())
        trim_logs(tmp_path, max_bytes=50)
        file.write(b"last\n")
    assert reader.read_new_lines() == [LogLine("pi", "last")]
    kept = LogReader(tmp_path).read_new_lines()
    # A new reader also gets the trimmed output.
    assert [line.text for line in kept][-21:] == [*(f"line {n}" for n in range(100, 120)), "last"]


def test_a_link_to_another_file_is_not_emptied(tmp_path: Path) -> None:
    (tmp_path / "other.txt").write_text("mine\n" * 9)
    run = tmp_path / "run"
    run.mkdir()
    (run / "pi.log").symlink_to(tmp_path / "other.txt")
    trim_logs(run, max_bytes=5)
    assert (tmp_path / "other.txt").read_text() == "mine\n" * 9


def test_join_keys_and_control_characters_are_removed(tmp_path: Path) -> None:
    key = CoordinatorKeys.make().join_key.text()
    append_line(tmp_path, "pi", f"the key is {key}, \x1b[2Jsaid it\n".encode())
    assert LogReader(tmp_path).read_new_lines() == [
        LogLine("pi", "the key is coterie:…,  [2Jsaid it")
    ]


def test_a_line_that_cannot_be_written_is_lost(tmp_path: Path) -> None:
    (tmp_path / "pi.log").mkdir()
    append_line(tmp_path, "pi", b"one\n")
    assert LogReader(tmp_path).read_new_lines() == []


def test_a_log_that_cannot_be_copied_is_not_emptied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    append_line(tmp_path, "pi", b"the reason of a failure\n")
    full = MagicMock(side_effect=OSError(28, "No space left on device"))
    monkeypatch.setattr("shutil.copyfile", full)
    trim_logs(tmp_path, max_bytes=5)
    assert LogReader(tmp_path).read_new_lines() == [LogLine("pi", "the reason of a failure")]
