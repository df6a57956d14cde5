"""Nobody reads or receives a checkpoint that is still being written."""

import atexit
import os
from contextlib import chdir
from pathlib import Path
from types import SimpleNamespace

import pytest

from coterie.runs.folder.written_files import SAVING_FILE, WrittenFiles
from coterie.scripts.files import saving
from coterie.scripts.files.agent_folder import _guard_set_up
from coterie.scripts.files.saving import SavedPaths, paths_being_saved
from coterie.scripts.files.write_watcher import WriteWatcher, saving_checkpoint, unwatched
from tests.support.two_folders import TwoFolders, contents


@pytest.fixture
def files(tmp_path, monkeypatch):
    monkeypatch.setattr(atexit, "register", lambda function: None)
    return WrittenFiles(tmp_path, tmp_path / ".coterie")


def test_a_set_up_waits_only_for_the_checkpoint_that_is_being_written(files, monkeypatch):
    (folder := files.project / "out/checkpoint-2").mkdir(parents=True)
    (files.project / "data.csv").write_text("1")
    (saved := SavedPaths(files)).add(str(folder))
    waits = []

    def finish_saving(_):
        waits.append((folder / "state.json").write_text("{}"))
        saved.close()

    monkeypatch.setattr(saving, "time", SimpleNamespace(sleep=finish_saving, monotonic=float))
    with chdir(files.project), (watcher := WriteWatcher(files)).install():
        end_set_up = _guard_set_up(watcher, files.folder / "kept", None, is_resumed=False)
        assert (Path("data.csv").read_text(), waits) == ("1", [])
        (newest,) = os.listdir("out")
        assert os.path.isfile(f"out/{newest}/state.json")
        end_set_up()
    assert len(waits) == 1


def test_the_list_of_a_killed_writer_does_not_count(files):
    (saved := SavedPaths(files)).add(str(files.project / "out"))
    assert paths_being_saved(files) == [files.project / "out"]
    listed = (files.folder / SAVING_FILE).read_bytes()
    saved.close()
    (files.folder / SAVING_FILE).write_bytes(listed)
    assert paths_being_saved(files) == []


@pytest.mark.usefixtures("files")
def test_a_joined_machine_sends_a_checkpoint_as_a_whole(tmp_path):
    run = TwoFolders(tmp_path)
    run.is_idle = True
    with run.rank("laptop"), saving_checkpoint():
        os.mkdir("checkpoint")
        Path("checkpoint/model").write_text("1")
        with unwatched():
            run.sync.work()
            Path("checkpoint/tokenizer.json").write_text("2")  # as native code does
    assert contents(run.desk) == {}
    run.sync.work()
    assert contents(run.desk) == {"checkpoint/model": "1", "checkpoint/tokenizer.json": "2"}
