"""A restarted script finds its files as they were at the point from which it continues."""

import atexit
import glob
import os
import shutil
import tempfile
from contextlib import chdir, contextmanager, nullcontext
from functools import partial
from pathlib import Path

import pytest
import torch

from coterie.errors import JobError
from coterie.runs.folder.written_files import WrittenFiles
from coterie.scripts.files.write_watcher import WriteWatcher, unwatched
from coterie.scripts.user_loop.output.restarted_files import RestartedFiles
from coterie.scripts.user_loop.output.training_files import TrainingFiles


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.setattr(atexit, "register", lambda function: None)
    with chdir(tmp_path):
        yield


@contextmanager
def attempt(saved=None, set_up=lambda: None, is_restart=True, weights=0):
    """Run a script's set-up, and then its training within the block."""
    watcher = WriteWatcher(WrittenFiles(Path.cwd(), Path(".coterie/run")))
    with watcher.install():
        files = RestartedFiles(watcher, lambda: True)
        training = TrainingFiles(watcher)
        watcher.tables.add("table.csv")
        training.begin_set_up()
        try:
            files.seen = set_up()
        finally:
            training.end_set_up()
        with training.begin_training():
            if saved is None:
                files.rewind_to_start(training, lambda: weights, lambda: is_restart)
            else:
                files.rewind(saved, lambda: is_restart)
            files.rotated = training.rotated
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


def look_at(folder):
    """Return what a script can find out about a folder in the usual ways."""
    try:
        last = (folder / "last.pt").read_text()
    except FileNotFoundError:
        last = None
    found = sorted(glob.glob(f"{folder}/step-*/*"))
    return {
        "last": last,
        "exists": [os.path.exists(folder / "last.pt"), (folder / "step-2").is_dir()],
        "names": sorted(os.listdir(folder)),
        "paths": sorted(folder.iterdir()),
        "matches": sorted(folder.glob("step-*")),
        "info": (folder / "step-2").info.exists(),
        "steps": {Path(each).parent.name: Path(each).read_text() for each in found},
        "weights": [torch.load(each) for each in folder.glob("*.bin")],
    }


def save_step(folder, step):
    """Save checkpoints in several ways, and keep only the newest folder."""
    earlier = list(folder.glob("step-*"))
    (folder / "partial").mkdir()
    (folder / "partial/weights").write_text(str(step))
    (folder / "partial").rename(folder / f"step-{step}")
    (folder / "last.pt").write_text(str(step))
    torch.save(step, folder / "model.bin")
    for each in earlier:
        shutil.rmtree(each)


@pytest.fixture(params=["inside", "outside"])
def folder(request, tmp_path_factory):
    if request.param == "outside":
        return tmp_path_factory.mktemp("outside")
    Path("out").mkdir()
    return Path("out")


@pytest.mark.parametrize("has_earlier_checkpoint", [False, True])
def test_a_returning_set_up_sees_what_the_first_one_saw(folder, has_earlier_checkpoint):
    if has_earlier_checkpoint:
        save_step(folder, 1)
    set_up = partial(look_at, folder)
    with attempt(set_up=set_up) as first:
        save_step(folder, 2)
        saved = first.state_dict()
    for step in (2, 3):
        with attempt(saved, set_up, is_restart=False) as later:
            assert later.seen == first.seen
            assert look_at(folder)["steps"] == {f"step-{step}": str(step)}
            save_step(folder, step + 1)


def test_a_rotated_checkpoint_is_kept_while_the_run_may_return_to_it():
    def kept_steps():
        return sorted(path.read_text() for path in Path(".coterie/run/rotated").rglob("weights"))

    (folder := Path("out")).mkdir()
    with attempt() as files:
        save_step(folder, 1)
        saved = files.state_dict()
        files.rotated.note_checkpoint(10, 0, saved["names"])
        save_step(folder, 2)
        save_step(folder, 3)
    assert kept_steps() == ["1"]
    with attempt(saved) as files:
        files.rotated.put_back(10, saved["names"])
        assert look_at(folder)["steps"] == {"step-1": "1"}
        save_step(folder, 2)
        files.rotated.note_checkpoint(20, 10, files.state_dict()["names"])
        save_step(folder, 3)
        assert kept_steps() == ["1", "2"]
        files.rotated.note_checkpoint(30, 30, files.state_dict()["names"])
        assert kept_steps() == []


def test_a_set_up_sees_the_hidden_files_that_it_writes(folder):
    def set_up():
        (folder / "new").mkdir()
        with open(folder / "new/log", "a") as log:
            log.write("2")
        return (folder / "new/log").read_text()

    with attempt() as files:
        (folder / "new").mkdir()
        (folder / "new/log").write_text("1")
        saved = files.state_dict()
    with attempt(saved, set_up) as files:
        assert files.seen == "12"


def test_results_from_another_machine_are_hidden_too():
    files = WrittenFiles(Path.cwd(), Path(".coterie/run"))
    for name, is_result in [("out/step-1/weights", True), ("out/config", False)]:
        files.receive_result(name, is_result)
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        Path(name).touch()
    with attempt(set_up=lambda: os.listdir("out")) as later:
        assert later.seen == ["config"]


@pytest.mark.parametrize("has_checkpoint", [False, True])
def test_a_restart_with_other_weights_from_an_unobserved_file_stops(has_checkpoint):
    def set_up():
        return [each.read_text() for each in Path().glob("*.h5")]

    with attempt(set_up=set_up), unwatched():
        Path("last.h5" if has_checkpoint else "notes").write_text("2")
    stops = pytest.raises(JobError, match="begins with other weights")
    with stops if has_checkpoint else nullcontext(), attempt(set_up=set_up, weights=2):
        pass


@pytest.mark.parametrize("has_checkpoint", [True, False])
def test_a_table_is_set_back_although_it_has_gained_a_column(has_checkpoint):
    table = Path("table.csv")
    with attempt() as files:
        table.write_text("a\n1\n")
        saved = files.state_dict() if has_checkpoint else None
        table.write_text("a,b\n1,\n2,3\n")
    with attempt(saved):
        pass
    assert table.read_text() == "a,b\n1,\n" * has_checkpoint
    assert kept() == {"table.csv": "a,b\n1,\n2,3\n"}


def test_a_temporary_file_does_not_make_training_search_its_folder(tmp_path, monkeypatch):
    searched = []
    with attempt():
        monkeypatch.setattr(os, "walk", lambda top: searched.append(top) or ())
        (tmp_path / "scratch").mkdir()
        tempfile.TemporaryFile(dir=tmp_path / "scratch").close()
    assert not searched


def test_a_set_up_does_not_see_what_the_main_process_saves_meanwhile():
    def set_up():
        with unwatched():
            main = TrainingFiles(WriteWatcher(WrittenFiles(Path.cwd(), Path(".coterie/run"))))
            main._before_write(Path("later.pt").resolve())
            write(**{"later.pt": "trained"})
        return glob.glob("*.pt")

    with attempt():
        pass
    with attempt(set_up=set_up) as files:
        assert files.seen == []
