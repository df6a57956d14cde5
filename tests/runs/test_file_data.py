import errno
import random

import pytest

from coterie.runs import checkpoint, file_data
from coterie.runs.file_data import SpooledData, copy_parts
from coterie.transport.control.file_chunks import split_file

CONTENT = random.Random(0).randbytes(200_000)
PARTS = [memoryview(CONTENT[:7]), memoryview(b""), memoryview(CONTENT[7:])]


@pytest.fixture(autouse=True)
def _small_limits(monkeypatch):
    monkeypatch.setattr(file_data, "MAX_MEMORY_BYTES", 1000)
    monkeypatch.setattr(file_data, "BLOCK_BYTES", 70_001)


def test_large_data_is_saved_and_sent_as_its_bytes_are(tmp_path):
    data = copy_parts(PARTS)
    assert isinstance(data, SpooledData)
    assert checkpoint.load(checkpoint.save(tmp_path, 1, {"a": data}, {})).files == {"a": CONTENT}
    assert list(split_file(0, "a", data)) == list(split_file(0, "a", CONTENT))


def test_memory_stands_in_for_a_full_temporary_folder(monkeypatch):
    def full():
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(file_data.tempfile, "TemporaryFile", full)
    assert copy_parts(PARTS) == CONTENT
