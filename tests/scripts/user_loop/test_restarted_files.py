"""A restarted script finds its files as they were at the point from which it continues."""

import atexit
from contextlib import chdir, contextmanager
from pathlib import Path

import pytest

from coterie.runs.folder.written_files import WrittenFiles
from coterie.scripts.user_loop.output.restarted_files import RestartedFiles
from coterie.scripts.write_watcher import WriteWatcher


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.setattr(atexit, "register", lambda function: None)
    with chdir(tmp_path):
        yield


@contextmanager
def attempt(saved=None, set_up=lambda: None, is_restart=True):
    """Run a script's set-up, and then its training within the block."""
    watcher = WriteWatcher(WrittenFiles(Path.cwd(), Path(".coterie/run")))
    with watcher.install():
        files = RestartedFiles(watcher, lambda: True)
        watcher.tables.add("table.csv")
        set_up()
        files.end_set_up()
        files.has_to_restart = files.rewind(saved, lambda: is_restart)
        yield files


def write(**texts):
    for name, text in texts.items():
        Path(name).write_text(text)


def contents(pattern="*"):
    paths = (path for path in Path().glob(pattern) if path.is_file())
    return {path.name: path.read_text() for path in paths if not path.name.startswith(".")}


def kept():
    return contents(".coterie/run/earlier-files/*/*")


def test_a_restart_from_the_start_sets_aside_only_what_training_has_created():
    write(data="user", older="user")
    with attempt(set_up=lambda: write(config="first")):
        write(best="trained", older="trained")
    with attempt(set_up=lambda: write(stamped="second")):
        pass
    assert contents() == {
        "data": "user",
        "older": "trained",
        "config": "first",
        "stamped": "second",
    }
    assert kept() == {"best": "trained"}


@pytest.mark.parametrize("is_restart", [True, False])
def test_a_file_that_existed_at_the_checkpoint_stays(is_restart):
    with attempt() as files:
        write(best="1")
        saved = files.state_dict()
        write(best="2", later="2")
    with attempt(saved, is_restart=is_restart):
        pass
    assert contents()["best"] == "2"
    assert ("later" in kept(), "later" in contents()) == (is_restart, not is_restart)


def test_a_script_that_loads_its_own_checkpoint_keeps_its_files():
    with attempt():
        write(best="1", last="2")
        with open("log", "a") as log:
            log.write("epoch 1")
    with attempt(set_up=Path("last").read_text, is_restart=False) as files:
        assert not files.has_to_restart
    assert contents() == {"best": "1", "last": "2", "log": "epoch 1"}


def test_a_restarted_script_that_has_loaded_a_later_checkpoint_starts_once_more():
    with attempt() as files:
        saved = files.state_dict()
        write(last="2")
    with attempt(saved, set_up=Path("last").read_text) as files:
        assert files.has_to_restart
    assert (contents(), kept()) == ({}, {"last": "2"})
    with attempt(saved) as files:
        assert not files.has_to_restart


@pytest.mark.parametrize("has_checkpoint", [True, False])
def test_a_table_is_set_back_although_it_has_gained_a_column(has_checkpoint):
    table = Path("table.csv")
    with attempt() as files:
        table.write_text("a\n1\n")
        saved = files.state_dict() if has_checkpoint else None
        table.write_text("a,b\n1,\n2,3\n")
    with attempt(saved, set_up=table.read_text):
        pass
    assert table.read_text() == "a,b\n1,\n" * has_checkpoint
    assert kept() == {"table.csv": "a,b\n1,\n2,3\n"}
