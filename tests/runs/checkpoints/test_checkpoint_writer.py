"""Checkpoints are written in a thread, in order, and waiting ones are replaced by newer ones."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.checkpoint_writer import CheckpointData, CheckpointWriter


def point(step: int) -> CheckpointData:
    return CheckpointData(step, {"model": b"w" * step}, {"round": step}, pause_s=0.5)


class Disk:
    """A disk that writes when the test lets it."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.begun, self.may_go_on, save = (
            threading.Semaphore(0),
            threading.Semaphore(0),
            checkpoint.save,
        )

        def slowly(*given: Any) -> Path:
            self.begun.release()
            assert self.may_go_on.acquire(timeout=10.0)
            return save(*given)

        monkeypatch.setattr(checkpoint, "save", slowly)


@pytest.fixture
def disk(monkeypatch: pytest.MonkeyPatch) -> Disk:
    return Disk(monkeypatch)


@pytest.fixture
def writer(tmp_path: Path) -> Iterator[CheckpointWriter]:
    writer = CheckpointWriter(tmp_path, num_kept=9)
    yield writer
    writer.close()


def test_adding_a_checkpoint_does_not_wait_for_the_disk(
    writer: CheckpointWriter, disk: Disk
) -> None:
    writer.add(point(1))
    assert disk.begun.acquire(timeout=10.0)
    assert (writer.is_busy, writer.take_finished()) == (True, [])
    disk.may_go_on.release()
    (done,) = writer.take_finished(wait=True)
    assert (done.checkpoint.step, done.error, writer.is_busy) == (1, "", False)
    assert checkpoint.load(done.path).files == {"model": b"w"}
    assert done.event().num_bytes == 1
    assert done.event().pause_s == 0.5
    assert writer.take_finished(wait=True) == []


def test_only_the_newest_waiting_checkpoint_is_written(
    writer: CheckpointWriter, disk: Disk, tmp_path: Path
) -> None:
    writer.add(point(1))
    assert disk.begun.acquire(timeout=10.0)
    for step in (2, 3, 4):
        writer.add(point(step))
    disk.may_go_on.release(2)
    assert [done.checkpoint.step for done in writer.close()] == [1, 4]
    folder = tmp_path / "checkpoints"
    assert {checkpoint.load(path).step for path in folder.iterdir()} == {4, 1}
    assert (tmp_path / "latest").read_text().strip() == "step-4"


def test_a_failed_write_is_reported_and_the_next_checkpoint_is_tried(
    writer: CheckpointWriter, tmp_path: Path
) -> None:
    (tmp_path / "checkpoints").write_text("no room")
    writer.add(point(1))
    (failed,) = writer.take_finished(wait=True)
    assert "checkpoints" in failed.error
    (tmp_path / "checkpoints").unlink()
    writer.add(point(2))
    assert [done.error for done in writer.close()] == [""]


def test_ctrl_c_while_its_thread_starts_leaves_no_thread_behind(tmp_path, monkeypatch):
    start, threads = threading.Thread.start, []

    def interrupted_start(thread):
        thread.daemon = True  # or a failure would keep the tests from ending
        threads.append(thread)
        start(thread)
        raise KeyboardInterrupt

    monkeypatch.setattr(threading.Thread, "start", interrupted_start)
    writer = CheckpointWriter(tmp_path, num_kept=1)
    with pytest.raises(KeyboardInterrupt):
        writer.add(CheckpointData(1, {"model": b"weights"}, {"round": 1}))
    threads[0].join(60)
    assert not threads[0].is_alive()
