"""File transfers are verified, resume, and request only what is missing."""

from __future__ import annotations

import json
import math
import os
import shutil
from concurrent.futures import Future
from pathlib import Path
from types import SimpleNamespace

import pytest

from coterie.cluster.transport.fetch.download import Download
from coterie.cluster.transport.fetch.endpoint import FetchError
from coterie.cluster.transport.fetch.files import BLOCK_BYTES, BlockServer
from coterie.cluster.transport.fetch.messages import BackupListing
from coterie.errors import JobError

CONTENT = os.urandom(3 * BLOCK_BYTES + 5)


@pytest.fixture(autouse=True)
def source(tmp_path, monkeypatch) -> Path:
    monkeypatch.chdir(tmp_path)
    Path("source").write_bytes(CONTENT)
    Path("empty").touch()
    return tmp_path / "source"


def download(max_blocks=math.inf, similar=(), after_listing=lambda: None) -> int:
    """Return the number of requested blocks."""
    server, requests = BlockServer(), []
    listing = server.add({"a/b": Path("source").absolute(), "c": Path("empty").absolute()})
    after_listing()

    def request(block: bytes) -> Future[bytes]:
        requests.append(response := Future())
        if len(requests) > max_blocks:
            response.set_exception(FetchError("lost"))
        else:
            response.set_result(server.respond("ann", block))
        return response

    Download(request, Path("to").absolute(), "it", "Free it.", lambda name: similar).run(listing)
    assert Path("to/a/b").read_bytes() == Path("source").read_bytes()
    assert sorted(os.listdir("to")) == ["a", "c"]
    return len(requests)


def test_an_interrupted_transfer_keeps_its_undamaged_blocks(capsys):
    with pytest.raises(FetchError, match="lost"):
        download(max_blocks=3)
    assert not Path("to/a/b").exists()
    with max(Path("to/.partial").iterdir(), key=os.path.getsize).open("r+b") as partial:
        partial.write(b"damaged")
    assert [download(), download()] == [2, 0]
    assert "received it: 1.05 MB" in capsys.readouterr().err
    Path("to/a/b").write_bytes(bytes(len(CONTENT)))
    assert download() == 4


@pytest.mark.parametrize("has_links", [True, False])
def test_local_files_are_reused_but_never_modified(source, monkeypatch, has_links):
    if not has_links:
        monkeypatch.setattr(os, "link", lambda *paths: os.stat("no links"))
    old = shutil.copy(source, source.with_name("old"))
    assert download(similar=[old]) == 0
    source.write_bytes(CONTENT + b"more")
    assert download(similar=[old]) == 1
    assert old.read_bytes() == CONTENT


def test_a_file_that_changes_during_the_transfer_is_refused(source):
    with pytest.raises(FetchError, match="does not match its SHA-256"):
        download(after_listing=lambda: source.write_bytes(CONTENT[::-1]))
    assert not Path("to/a/b").exists()


def test_a_full_disk_is_reported_before_the_transfer(monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=1_000_000))
    with pytest.raises(JobError, match=r"only 1 MB are free. Free it"):
        download(max_blocks=0)


@pytest.mark.parametrize("name", ["../a", "a/../../b", "/a", "", ".partial/a", "a\0"])
def test_names_stay_inside_the_folder(name):
    with pytest.raises(FetchError, match="inside a folder"):
        BackupListing.decode(json.dumps({"files": {name: {}}}).encode())
