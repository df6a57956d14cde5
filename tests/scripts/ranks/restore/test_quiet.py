"""Skipped epochs leave a script's files as they were."""

import os
import shutil
from contextlib import closing
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from coterie.scripts.ranks.restore.quiet import QuietScript


@pytest.fixture(autouse=True)
def _results(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    os.mkdir("out")
    Path("out/best").write_text("good")
    os.utime("out/best", (100, 100))


ACTIONS = {
    "write": lambda: Path("out/best").write_text("bad"),
    "torch": lambda: torch.save(1, f="out/best"),
    "safetensors": lambda: save_file({"w": torch.ones(1)}, "out/best"),
    "copy": lambda: (torch.save(1, "new"), shutil.copyfile("new", "out/best")),
    "replace": lambda: (torch.save(1, "new"), Path("new").replace("out/best")),
    "rotate": lambda: (os.rename("out/best", "old"), os.remove("older")),
    "link": lambda: (torch.save(1, "new"), os.unlink("out/best"), os.link("new", "out/best")),
    "folder": lambda: (shutil.rmtree("out"), os.mkdir("out")),
}


@pytest.mark.parametrize("name", ACTIONS)
def test_skipped_epochs_change_no_file(name):
    with closing(QuietScript()) as quiet:
        quiet.begin(trained_since_s=0, is_skipping=True)
        ACTIONS[name]()
    assert sorted(map(str, Path().rglob("*"))) == ["out", "out/best"]
    assert Path("out/best").read_text() == "good"


def test_repeated_epochs_write_the_files_that_are_missing():
    with closing(QuietScript()) as quiet:
        quiet.begin(trained_since_s=0, is_skipping=False)
        Path("new").write_text("right")
    assert Path("new").read_text() == "right"


@pytest.mark.parametrize(("trained_since_s", "text"), [(50, "initial"), (150, "repeated")])
def test_repeated_epochs_write_only_files_without_results(trained_since_s, text):
    with closing(QuietScript()) as quiet:
        Path("out/best").write_text("initial")
        quiet.begin(trained_since_s, is_skipping=False)
        Path("out/best").write_text("repeated")
    assert Path("out/best").read_text() == text
