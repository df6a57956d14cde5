"""The summary names the files that a lost or returning script may have left wrong."""

import atexit
from contextlib import chdir
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader

from coterie.runs.folder.written_files import WrittenFiles
from coterie.scripts.write_watcher import WriteWatcher
from tests.support.script_threads import failure


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.setattr(atexit, "register", lambda function: None)
    files = WrittenFiles(tmp_path, tmp_path / ".coterie/run")
    with chdir(tmp_path), WriteWatcher(files).install():
        Path("out").mkdir()
        Path("out/best").write_text("first")
        yield files


@pytest.mark.usefixtures("files")
@pytest.mark.parametrize(("lost_at", "is_named"), [(8, True), (9, False)])
def test_a_main_process_that_is_lost_where_only_it_saves_is_named(lost_at, is_named):
    def train(me):
        model = torch.nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        model, optimizer, loader = me.prepare(model, optimizer, DataLoader(torch.ones(32, 1), 8))
        for epoch in me.epochs(4):
            for inputs in loader:
                optimizer.zero_grad()
                model(inputs).mean().backward()
                optimizer.step()
            if me.is_first:
                Path(f"out/{epoch}").touch()

    survivor, newcomer = failure(train, lost_at)
    notes = [each.text for each in survivor.sent if getattr(each, "is_for_summary", False)]
    assert len(notes) == is_named
    assert all("on a was lost after step 8" in each and "Check out/." in each for each in notes)
    assert not any("was lost after" in each for each in newcomer.warnings)
