import errno
import random

import pytest

from coterie.cluster.transport.control.file_chunks import split_file
from coterie.runs.checkpoints import checkpoint, file_data
from coterie.runs.checkpoints.file_data import SpooledData, copy_parts

CONTENT = random.Random(0).randbytes(200_000)
PARTS = [memoryview(CONTENT[:7]), memoryview(b""), memoryview(CONTENT[7:])]


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch):
    monkeypatch.setattr(file_data, "MAX_MEMORY_BYTES", 1000)
    monkeypatch.setattr(file_data, "BLOCK_BYTES", 70_001)
    monkeypatch.setattr(file_data, "memory_available_bytes", lambda: 1000)


def test_large_data_is_saved_and_sent_as_its_bytes_are(tmp_path):
    data = copy_parts(PARTS)
    assert isinstance(data, SpooledData)
    assert checkpoint.load(checkpoint.save(tmp_path, 1, {"a": data}, {})).files == {"a": CONTENT}
    assert list(split_file(0, "a", data)) == list(split_file(0, "a", CONTENT))


def test_memory_stands_in_for_a_full_temporary_folder(monkeypatch):
    def full():
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(file_data.tempfile, "TemporaryFile", full)
    assert b"".join(copy_parts(PARTS).blocks()) == CONTENT


def test_a_copy_stays_in_memory_only_within_the_memory_limit(monkeypatch):
    monkeypatch.setattr(file_data, "memory_available_bytes", lambda: 10**12)
    assert isinstance(copy_parts(PARTS), file_data.MemoryData)
    monkeypatch.setenv("COTERIE_MEMORY_BYTES", "1MB")
    assert isinstance(copy_parts(PARTS), SpooledData)


def test_a_copy_moves_to_disk_if_others_take_the_memory_meanwhile(monkeypatch):
    monkeypatch.setattr(file_data, "memory_available_bytes", iter([10**12, 0]).__next__)
    assert isinstance(copy_parts(PARTS[::-1]), SpooledData)


def test_a_tensor_of_two_files_is_copied_once():
    values = bytearray(b"weights")
    copies = file_data.copy_to_memory({"a": [memoryview(values)], "b": [memoryview(values)]})
    values[0] = 0
    [first], [second] = (copy.blocks() for copy in copies.values())
    assert first is second
    assert first == b"weights"
