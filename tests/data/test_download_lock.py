"""A download waits for a holder of its lock that is alive, and for no other."""

import os

import pytest

from coterie.data.pretrained import download_lock as module
from coterie.data.pretrained.download_lock import download_lock
from coterie.data.pretrained.model_cache import transfer_lock
from coterie.errors import JobError


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(module, "POLL_S", 0.001)
    monkeypatch.setattr(module, "MAX_SILENT_POLLS", 2)


def test_a_suspended_holder_is_named(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(module, "_touch_until", lambda holder, released: None)
    with (
        download_lock(tmp_path / "model"),
        pytest.raises(JobError, match=f"the process {os.getpid()} on .* has locked it"),
        download_lock(tmp_path / "model"),
    ):
        pytest.fail("The lock was taken twice.")
    assert capsys.readouterr().err.count("Waiting for the process") == 1
    assert [path.name for path in tmp_path.glob("*.holder")] == []


def test_a_holder_that_is_alive_may_take_long(tmp_path, monkeypatch):
    lock, polls = transfer_lock(tmp_path / "model"), []

    def sign_of_life(holder):
        polls.append(holder)
        if len(polls) == 5:
            lock.release()
        return "another process", len(polls)

    monkeypatch.setattr(module, "_sign_of_life", sign_of_life)
    lock.acquire()
    with download_lock(tmp_path / "model"):
        assert len(polls) == 5
