"""Uploaded pieces wait on disk, and staged files are linked into checkpoints."""

import errno
import io
import os
import random
import tempfile
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

from coterie.runs.checkpoints import checkpoint
from coterie.runs.checkpoints.draft_file import DraftFile, UploadedFile
from coterie.runs.checkpoints.pieces import JoinedPieces, Piece, PieceSpool, piece_spans
from coterie.runs.checkpoints.staged_files import (
    STAGING_FOLDER,
    adopt,
    cleared_staging_folder,
    is_staging,
    stage,
)

CONTENT = random.Random(0).randbytes(3_000_000)
TOKEN = "a" * 32


class FillingFile(io.BytesIO):
    def write(self, data) -> int:
        if self.tell() > 400_000:
            raise OSError(errno.ENOSPC, "No space left on device")
        return super().write(data[: 400_001 - self.tell()])


def spooled(spool, content=CONTENT):
    spans = piece_spans([10, len(content) - 10])
    return JoinedPieces([spool.add(content[span.start : span.stop]) for span in spans])


def test_a_large_file_is_not_held_in_memory():
    tracemalloc.start()
    data = spooled(PieceSpool())
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert peak_bytes < len(CONTENT) / 4
    assert (len(data), b"".join(data.blocks())) == (len(CONTENT), CONTENT)


def test_the_disk_may_fill_up(monkeypatch):
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda buffering: FillingFile())
    assert b"".join(spooled(PieceSpool()).blocks()) == CONTENT


def test_only_the_space_of_freed_pieces_is_reused(monkeypatch):
    file, spool = io.BytesIO(), PieceSpool()
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda buffering: file)
    kept = spooled(spool)
    for _ in range(4):
        spooled(spool, CONTENT[::-1])
    assert len(file.getvalue()) < 2.1 * len(CONTENT)
    assert b"".join(kept.blocks()) == CONTENT


@pytest.mark.parametrize("has_links", [True, False])
def test_a_staged_file_is_linked_into_one_checkpoint(tmp_path, monkeypatch, has_links):
    if not has_links:
        monkeypatch.setattr(os, "link", Mock(side_effect=PermissionError))
    path = stage(tmp_path, TOKEN, [CONTENT]).path
    files = {"a": adopt(tmp_path, TOKEN)}
    first, second = (checkpoint.save(tmp_path, step, files, {}) for step in (1, 2))
    assert (path.samefile(first / "a"), path.samefile(second / "a")) == (has_links, False)
    files.clear()
    assert not path.exists()
    assert checkpoint.load(first).files == checkpoint.load(second).files == {"a": CONTENT}


@pytest.mark.parametrize("fails", [False, True])
def test_a_draft_is_used_only_if_all_its_pieces_were_written(tmp_path, fails):
    first, second = Piece(2, lambda: b"ab"), Piece(1, lambda: b"c")
    with ThreadPoolExecutor(1) as thread:
        draft = DraftFile(tmp_path, [("x", 2), ("y", 1), ("x", 2)], thread)
        draft.add(("y", 1), Piece(1, Mock(side_effect=OSError)) if fails else second)
        draft.add(("x", 2), first)
        saved = checkpoint.save(tmp_path, 1, {"a": UploadedFile([first, second, first], draft)}, {})
    assert checkpoint.load(saved).files == {"a": b"abcab"}
    assert (saved / "a").stat().st_nlink == (1 if fails else 2)


@pytest.mark.parametrize("is_in_use", [False, True])
def test_only_the_files_of_surviving_agents_are_kept(tmp_path, is_in_use):
    stage(tmp_path / STAGING_FOLDER, TOKEN, [b"state"])
    with cleared_staging_folder(tmp_path, is_in_use):
        assert is_staging(tmp_path, within_s=3600) == is_in_use
    assert not list(tmp_path.iterdir())


def test_only_a_token_names_a_staged_file(tmp_path):
    (tmp_path / "own.key").write_text("secret")
    assert adopt(tmp_path, "own.key") is None
