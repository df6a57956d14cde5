"""Large files of members wait on disk."""

from __future__ import annotations

import errno
import io
import random
import tracemalloc

import pytest

from coterie.coordinator.state import progress
from coterie.coordinator.state.progress import ArrivingFiles
from coterie.runs import file_data
from coterie.runs.file_data import blocks_of
from coterie.transport.control.file_chunks import split_file

CONTENT = random.Random(0).randbytes(2_000_000)


class FillingFile(io.BytesIO):
    def write(self, data) -> int:
        if self.tell() > 200_000:
            raise OSError(errno.ENOSPC, "No space left on device")
        return super().write(data[: 200_001 - self.tell()])


@pytest.fixture(autouse=True)
def _small_limit(monkeypatch):
    monkeypatch.setattr(progress, "MAX_MEMORY_BYTES", 100_000)


@pytest.mark.parametrize("chunk_bytes", [4096, 65_536])
def test_a_large_file_is_not_held_in_memory(chunk_bytes):
    arriving = ArrivingFiles()
    tracemalloc.start()
    for chunk in split_file(0, "model", CONTENT, chunk_bytes=chunk_bytes):
        arriving.add(chunk)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak_bytes < len(CONTENT) / 4
    assert b"".join(blocks_of(arriving.files["model"])) == CONTENT


def test_a_file_of_few_large_chunks_waits_on_disk():
    arriving = ArrivingFiles()
    for chunk in split_file(0, "model", CONTENT, chunk_bytes=len(CONTENT) - 1):
        arriving.add(chunk)
    assert isinstance(arriving.files["model"], file_data.SpooledChunks)


@pytest.mark.parametrize("fills_up", [False, True])
@pytest.mark.parametrize("size", [10, len(CONTENT)])
def test_chunks_may_come_twice_in_any_order_and_the_disk_may_fill_up(monkeypatch, size, fills_up):
    if fills_up:
        monkeypatch.setattr(file_data.tempfile, "TemporaryFile", lambda buffering: FillingFile())
    first, *others = split_file(0, "model", CONTENT[:size])
    arriving = ArrivingFiles()
    for chunk in [*reversed(others), *others[:3]]:
        arriving.add(chunk)
    assert not arriving.files
    arriving.add(first)
    assert len(arriving.files["model"]) == size
    assert b"".join(blocks_of(arriving.files["model"])) == CONTENT[:size]
