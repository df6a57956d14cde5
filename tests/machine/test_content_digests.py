"""An unchanged file is read once, and a changed one never keeps its digest."""

import os
import sys

import pytest

from coterie.machine.files import content_digests as module
from coterie.machine.files.content_digests import DATABASE, content_digests


@pytest.fixture
def reads(tmp_path, monkeypatch):
    paths, digest = [], module._digest
    monkeypatch.setenv("COTERIE_MEASUREMENTS", str(tmp_path / "cache"))
    monkeypatch.setattr(module, "_digest", lambda path: paths.append(path) or digest(path))
    return paths


def write(path, content):
    path.write_bytes(content)
    os.utime(path, (1e9, 1e9))
    return str(path)


def test_only_a_changed_file_is_read_again(tmp_path, reads):
    paths = [write(tmp_path / name, b"cat") for name in ("a", "é")]
    first = content_digests([*paths, str(tmp_path), str(tmp_path / "missing"), "\0"])
    assert content_digests(paths) == first
    write(tmp_path / "a", b"horse")
    assert [content_digests(paths)[path] == first[path] for path in paths] == [False, True]
    assert reads == [*paths, paths[0]]


@pytest.mark.skipif(sys.platform == "win32", reason="It does not record a change of the dates.")
def test_a_change_that_keeps_the_size_and_the_date_is_noticed(tmp_path, reads):
    first = content_digests([path := write(tmp_path / "a", b"cat")])
    before_ns = os.stat(path).st_ctime_ns
    while os.stat(path).st_ctime_ns == before_ns:
        write(tmp_path / "a", b"dog")
    assert content_digests([path]) != first


def test_a_file_that_was_just_written_is_not_remembered(tmp_path, reads, monkeypatch):
    monkeypatch.setattr(module, "SETTLED_S", 3600)
    (path := tmp_path / "a").write_text("cat")
    assert content_digests([str(path)]) == content_digests([str(path)])
    assert len(reads) == 2


def test_a_damaged_cache_is_replaced(tmp_path, reads):
    (tmp_path / "cache").mkdir()
    (tmp_path / "cache" / DATABASE).write_bytes(b"damaged" * 100)
    paths = [write(tmp_path / "a", b"cat")]
    assert content_digests(paths) == content_digests(paths)
    assert reads == paths


@pytest.mark.parametrize(("start", "is_equal"), [(b"abc", True), (b"\0bc", False)])
def test_line_endings_count_only_in_binary_files(tmp_path, monkeypatch, start, is_equal):
    monkeypatch.setattr(module, "BLOCK_BYTES", 4)
    paths = [write(tmp_path / str(len(end)), start + end) for end in (b"\n", b"\r\n")]
    assert (len({*content_digests(paths).values()}) == 1) == is_equal
