"""A lost or returning script leaves no file missing or outdated."""

import atexit
import os
import subprocess
import sys
from contextlib import ExitStack, chdir, nullcontext
from pathlib import Path

import pytest
import torch
from torch.utils.data import DataLoader

from coterie.cluster.transport.control.messages import RestartNeeded, SendState
from coterie.errors import TrainingError
from coterie.runs.folder.written_files import WrittenFiles
from coterie.scripts.files.write_watcher import WriteWatcher, current_watcher, unwatched
from coterie.scripts.user_loop.output.program_changes import protect_from_programs
from coterie.scripts.user_loop.output.replayed_files import ReplayedFiles
from coterie.scripts.user_loop.output.script_files import ScriptFiles, ScriptStatus, guard_files
from coterie.scripts.user_loop.output.training_files import TrainingFiles
from tests.support.plain_loops import prepared
from tests.support.script_threads import STOP, failure, group, late_start, offer, run_agents, steps


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.setattr(atexit, "register", lambda function: None)
    files = WrittenFiles(tmp_path, tmp_path / ".coterie/run")
    with chdir(tmp_path), WriteWatcher(files).install():
        Path("out").mkdir()
        Path("out/best").write_text("first")
        yield files


@pytest.mark.usefixtures("files")
@pytest.mark.parametrize(("lost_at", "is_repeated"), [(8, True), (9, False)])
def test_a_main_process_that_is_lost_where_only_it_saves_is_repeated(lost_at, is_repeated):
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
    missed = [each for each in survivor.sent + newcomer.sent if isinstance(each, RestartNeeded)]
    assert ["on a was lost after step 8" in each.reason for each in missed] == [True] * is_repeated


@pytest.mark.usefixtures("files")
@pytest.mark.parametrize("place", ["set-up", "repeated epoch", "new epoch"])
def test_the_files_that_a_returning_scripts_program_changes_are_put_back(monkeypatch, place):
    def program(command):
        with guard_files(ScriptFiles(lambda: ScriptStatus.CURRENT)):  # as the main process does
            Path("out/last").write_text(command)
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
        Path("out/copy").write_text("copy")
        Path("out/terminal").touch()
    monkeypatch.setattr(os, "system", program)
    _, returning = late_start(train, 8)
    assert not returning.warnings
    expected = {"best": "first", "copy": "copy"} if place != "new epoch" else {"best": "other text"}
    expected |= {"last": "program", "terminal": "one more line"}
    assert {each.name: each.read_text() for each in Path("out").iterdir()} == expected


@pytest.mark.processes
@pytest.mark.parametrize("is_returning", [True, False])
def test_the_changes_of_a_returning_scripts_background_program_are_undone(files, is_returning):
    with protect_from_programs(files, lambda: is_returning):
        subprocess.Popen([sys.executable, "-S", "-c", "open('out/best', 'w')"]).wait()
    assert Path("out/best").read_text() == "first" * is_returning
    assert not [*files.folder.glob(".programs-*")]


@pytest.mark.processes
def test_a_set_up_that_empties_its_folder_keeps_the_newest_files(files):
    with protect_from_programs(files, lambda: True), open("out/log", "w") as log:
        Path("out/best").write_text("newer")  # as the main process does during the set-up
        subprocess.run([sys.executable, "-S", "-c", "import shutil; shutil.rmtree('out')"])
        os.mkdir("out")
        log.write("line")
    assert [Path("out", name).read_text() for name in ("best", "log")] == ["newer", "line"]


def test_a_file_that_cannot_be_put_back_stops_the_script(files, monkeypatch):
    def program(command):
        Path("out/best").write_text("newer")  # as the main process does meanwhile
        with unwatched():
            Path("out/best").write_text("damaged")

    monkeypatch.setattr(os, "system", program)
    with protect_from_programs(files, lambda: True), pytest.raises(TrainingError, match="out/best"):
        os.system("program")


@pytest.mark.parametrize("is_mentioned", [True, False])
def test_the_new_name_of_a_folder_stays_if_a_file_needs_it(files, is_mentioned):
    replayed = ReplayedFiles(current_watcher(), lambda: True, is_resumed=False)
    replayed.first_folders = {" ": ["out"]}
    os.mkdir("12-30")
    replayed.end_set_up()
    Path("12-30/config").write_text("12-30/best" * is_mentioned)
    replayed._remove_links()
    assert Path("out/config").exists()
    assert Path("12-30/best").exists() == is_mentioned


def test_a_resumed_script_leaves_no_file_of_the_epochs_that_it_has_passed_over(files, monkeypatch):
    begin, recording = TrainingFiles.begin_training, ExitStack()
    monkeypatch.setattr(
        TrainingFiles, "begin_training", lambda self: recording.enter_context(begin(self))
    )

    def train(me):
        with me.running(), recording:
            model, optimizer, loader = prepared(me)
            for epoch in range(3):
                for x, y in loader:
                    optimizer.zero_grad()
                    torch.nn.functional.mse_loss(model(x), y).backward()
                    optimizer.step()
                torch.save(model.state_dict(), f"out/{epoch} {model.bias.item():.6f}.pt")

    save = SendState(group_version=1, ticket=10, includes_model=True)
    (first,) = run_agents(train, {"a": [group(1, "a"), *steps(1, 0, 10, {"a": 8}), save]})
    rest = [group(1, "a"), offer(1, 2), *steps(1, 10, 12, {"a": 8}), offer(1, 3), STOP]
    run_agents(train, {"a": rest}, first.checkpoint)
    assert sorted(path.name[0] for path in Path("out").glob("*.pt")) == ["0", "1", "2"]
    assert len([*files.folder.glob("earlier-files/*/out/*.pt")]) == 2
