"""The summary names the files that a lost or returning script may have left wrong."""

import atexit
import os
import subprocess
import sys
from contextlib import chdir, nullcontext
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader

from coterie.runs.folder.written_files import WrittenFiles
from coterie.scripts.user_loop.output.program_changes import watch_programs
from coterie.scripts.write_watcher import WriteWatcher, unwatched
from tests.support.script_threads import failure, late_start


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


@pytest.mark.usefixtures("files")
@pytest.mark.parametrize("place", ["set-up", "repeated epoch", "new epoch"])
def test_the_files_that_a_returning_scripts_program_changes_are_named(monkeypatch, place):
    def program(command):
        Path("out/last").write_text(command)  # as the main process does meanwhile
        with unwatched():
            Path("out/best").write_text("other text")
            Path("out/copy").unlink()
            Path("out/terminal").write_text("one more line")

    def train(me):
        def call(here):
            if me.name == "b" and here == place:
                os.system("program")

        with me.running() if me.name == "b" else nullcontext():
            call("set-up")
            model = torch.nn.Linear(1, 1)
            optimizer = torch.optim.SGD(model.parameters(), 0.1)
            loader = DataLoader(torch.ones(32, 1), 8)
            model, optimizer, loader = me.prepare(model, optimizer, loader)
            for epoch in range(4):
                for inputs in loader:
                    optimizer.zero_grad()
                    model(inputs).mean().backward()
                    optimizer.step()
                call({0: "repeated epoch", 3: "new epoch"}.get(epoch))

    Path("out/last").touch()
    with unwatched():
        Path("out/copy").touch()
        Path("out/terminal").touch()
    monkeypatch.setattr(os, "system", program)
    _, returning = late_start(train, 8)
    notes = [each.text for each in returning.sent if getattr(each, "is_for_summary", False)]
    expected = ["out/best, out/copy"] * (place != "new epoch")
    assert [each.partition(" changed or")[0] for each in notes] == expected


@pytest.mark.processes
@pytest.mark.parametrize("is_returning", [True, False])
def test_the_changes_of_a_returning_scripts_background_program_are_named(files, is_returning):
    warnings = []
    with watch_programs(files, lambda: is_returning, warnings.append):
        subprocess.Popen([sys.executable, "-S", "-c", "open('out/best', 'w')"]).wait()
    assert [each.partition(" changed or")[0] for each in warnings] == ["out/best"] * is_returning
