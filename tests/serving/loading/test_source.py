"""What is named is found: runs, tasks of them, files, folders."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

import coterie
from coterie.serving.loading.source import Source
from coterie.serving.serving_log import ServingLog

STORED = Path(__file__).parents[2] / "compat" / "version_1" / "scripts" / "runs" / "scripts"


@pytest.fixture
def scripts(tmp_path):
    """A stored run of three separate tasks."""
    folder = tmp_path / "runs" / "scripts"
    shutil.copytree(STORED, folder)
    (folder / "events.jsonl").touch()
    return folder


def test_one_of_several_tasks(scripts):
    source = Source.find("scripts/ann", scripts.parent)
    assert (source.name, source.task, source.learner) == ("scripts-ann", "ann", "ann")
    assert "newest are used" in source.weights().note
    with pytest.raises(coterie.JobError, match=r"scripts has (no task|several tasks)"):
        Source.find("scripts", scripts.parent)
    with pytest.raises(coterie.JobError, match="has no task eve"):
        Source.find("scripts/eve", scripts.parent)


def test_files_and_folders(weights_file, monkeypatch):
    def download(name):
        raise coterie.JobError("It is not on the Hub.")

    monkeypatch.setattr("coterie.serving.loading.source.download", download)
    assert Source.find(weights_file).name == "plain"
    Path("bert").mkdir()
    Path("bert", "config.json").write_text("{}")
    assert Source.find("bert").is_huggingface
    with pytest.raises(coterie.JobError, match="'none/here' is neither a run folder"):
        Source.find("none/here")


def test_the_log_of_a_server_is_neither_suggested_nor_taken(scripts):
    with ServingLog.open(scripts.parent, "scripts"):
        pass
    with pytest.raises(coterie.JobError, match=r"The newest runs there are scripts\.$"):
        Source.find("script", scripts.parent)
    with pytest.raises(coterie.JobError, match="is the log of a server"):
        Source.find("serve-scripts", scripts.parent)
