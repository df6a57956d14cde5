"""Starts runs in a project of marked files, and checks which files a joined machine obtains."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from coterie.config.job import Job, parse_job
from tests.support.canaries import BACKUP, Project, Visit

TRAINING = {"optimizer": "torch.optim:SGD", "batch": 8, "until": {"epochs": 1}}


@pytest.fixture
def project(tmp_path, monkeypatch):
    yield Project(tmp_path, monkeypatch)
    sys.modules.pop("net", None)


def open_job(keys: dict[str, object], options: str) -> Job:
    agents = {"local": 0, "remote": 2, "ship": "ship" in options}
    more = {"share_data": "share" in options or None, "agents": agents, "root": str(Path.cwd())}
    backup = {"backup_on": BACKUP} if "backup" in options else {}
    return parse_job({"name": "shop", "listen": "127.0.0.1:0", **keys, **more, **backup})


def check(visit: Visit, expected: dict[str, bool]) -> None:
    """Check which marks have arrived, and that the summary has announced them."""
    assert visit.canaries == {mark for mark, is_expected in expected.items() if is_expected}
    phrases = {"code": "net.py", "model": "model base", "data file": "the whole of"}
    for mark, phrase in phrases.items():
        assert (phrase in visit.summary) == (mark in visit.canaries)
    assert "the samples" in visit.summary or "samples" not in visit.canaries
