"""A script's file goes only to a machine that reads it, and --no-share-data keeps data at home."""

import atexit
import glob
import os
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import numpy as np
import pyarrow
import pytest
import torch
from pyarrow import csv, dataset, fs
from safetensors.torch import load_file, save_file

from coterie.cluster.transport.fetch import shared_folder
from coterie.errors import TrainingError
from coterie.scripts.files import folder_fetch
from coterie.scripts.files.read_on_demand import explains
from coterie.scripts.files.saved_state import mark_saved_state
from coterie.scripts.files.write_watcher import unwatched
from tests.support.two_folders import TwoFolders, contents


@pytest.fixture
def run(tmp_path, monkeypatch):
    monkeypatch.setattr(shared_folder, "NEW_FOLDER_NS", 0)
    monkeypatch.setattr(atexit, "register", lambda function: None)
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)
    return TwoFolders(tmp_path)


def share(run, **texts):
    with run.rank("desk"):
        os.makedirs("out", exist_ok=True)
        for name, text in texts.items():
            Path("out", name).write_text(text)
    run.barrier()


def test_a_file_that_no_rank_reads_stays_on_its_machine(run):
    share(run, errors="Record-4711", model="weights")
    run.restart()
    assert contents(run.laptop) == {}
    with run.rank("laptop"):
        assert Path("out/model").read_text() == "weights"
    assert (run.finish(), contents(run.laptop)) == ("", {"out/model": "weights"})


@pytest.mark.parametrize(
    "use",
    [
        lambda: os.path.isfile("out/model"),
        lambda: Path("out/model").stat().st_size == 7,
        lambda: os.listdir("out") == ["model"],
        lambda: glob.glob("*/m*") == [os.path.join("out", "model")],
        lambda: os.close(os.open("out/model", os.O_RDONLY)) is None,
        lambda: shutil.copytree("out", "copy") and Path("copy/model").read_text() == "weights",
        lambda: os.rename("out", "new") or Path("new/model").read_text() == "weights",
    ],
)
def test_each_kind_of_use_finds_the_file(run, use):
    share(run, model="weights")
    with run.rank("laptop"):
        assert use()
    assert "weights" in contents(run.laptop).values()


def test_a_file_that_was_never_read_can_be_replaced_appended_to_and_deleted(run):
    share(run, a="1", b="1", c="1")
    with run.rank("laptop"), open("out/b", "a") as log:
        Path("out/a").write_text("2")
        log.write("2")
        os.remove("out/c")
    run.barrier()
    assert (run.finish(), contents(run.desk)) == ("", {"out/a": "2", "out/b": "12"})


@pytest.mark.skipif(os.name == "nt", reason="Links need Developer Mode on Windows.")
def test_a_link_brings_its_target(run):
    share(run, model="weights")
    with run.rank("desk"):
        os.symlink("out", "latest")
    run.barrier()
    assert contents(run.laptop) == {}
    with run.rank("laptop"):
        assert Path("latest/model").read_text() == "weights"
        shutil.copy2("latest", "best", follow_symlinks=False)


def test_a_log_that_has_grown_since_the_barrier_can_be_read(run):
    with run.rank("desk"):
        log = open("log", "w")  # noqa: SIM115
    with log:
        print(1, file=log, flush=True)
        run.barrier()
        print(2, file=log, flush=True)
        with run.rank("laptop"):
            assert Path("log").read_text() == "1\n2\n"


def test_many_reads_in_one_folder_take_few_listings(run, monkeypatch):
    monkeypatch.setattr(folder_fetch, "MAX_READS_IN_FOLDER", 3)
    share(run, **dict.fromkeys("abcdefgh", "x"))
    with run.rank("laptop"):
        for name in "abc":
            Path("out", name).read_text()
    assert len(contents(run.laptop)) == 8


@pytest.mark.processes
def test_a_program_finds_the_files(run):
    share(run, model="weights")
    with run.rank("laptop"):
        subprocess.run([sys.executable, "-S", "-c", "open('out/model')"], check=True)


def test_files_for_native_code_arrive_in_advance(run):
    share(run, **{"a.parquet": "1", "errors": "Record-4711"})
    with run.rank("desk"), unwatched():
        Path("out/b.h5").write_text("2")
    run.barrier()
    assert contents(run.laptop) == {"out/b.h5": "2"}
    assert not explains(run.sync.files, ValueError("The loss is not finite."))
    assert explains(run.sync.files, FileNotFoundError("out/a.parquet"))
    run.restart()
    assert contents(run.laptop) == {"out/b.h5": "2", "out/a.parquet": "1"}


def test_a_rank_does_not_read_its_machines_own_outdated_copy(tmp_path):
    (tmp_path / "laptop/out").mkdir(parents=True)
    for name in ("old", "same"):
        (tmp_path / "laptop/out" / name).write_text("1")
    run = TwoFolders(tmp_path)
    share(run, old="2", same="1")
    with run.rank("laptop"):
        assert Path("out/same").read_text() == "1"
        with pytest.raises(TrainingError, match="another file with that name"):
            Path("out/old").read_text()


def test_without_sharing_data_only_the_state_of_training_can_be_read(run):
    run.hub.shares_data = False
    with run.rank("desk"), mark_saved_state(run.watchers["desk"]):
        model = torch.nn.Linear(3, 5)
        os.mkdir("out")
        torch.save({"model": model.state_dict(), "epoch": 1}, "out/partial")
        os.rename("out/partial", "out/last.pt")
        with open("out/best.pt", "wb") as file:
            torch.save(model.state_dict(), file)
        sys.modules["safetensors.torch"].save_file(model.state_dict(), "out/model.safetensors")
        torch.save([model.state_dict(), torch.ones(997, 3)], "out/with-data.pt")
        save_file({"x": torch.ones(997, 3)}, "out/data.safetensors")
        Path("out/errors.csv").write_text("Record-4711")
        with unwatched():
            Path("out/native.h5").write_text("Record-4711")
    run.barrier()
    withheld = {"with-data.pt", "data.safetensors", "errors.csv", "native.h5"}
    with run.rank("laptop"):
        assert torch.load("out/last.pt")["epoch"] == 1
        assert torch.load("out/best.pt").keys() == load_file("out/model.safetensors").keys()
        assert (
            {*os.listdir("out")}
            > withheld
            == {each.name for each in Path("out").glob("*")} & withheld
        )
        for name in withheld:
            assert Path("out", name).is_file()
            with pytest.raises(TrainingError, match="--no-share-data keeps it there"):
                Path("out", name).read_bytes()
    assert withheld.isdisjoint(os.listdir(run.laptop / "out"))
    wanted = shared_folder.KnownVersions(versions={}, wanted={"out/errors.csv": None})
    response = run.link.request(shared_folder.LISTING, wanted.encode()).result()
    assert not shared_folder.Entries.decode(response).entries[0].info.blocks


@pytest.mark.parametrize("text", ["same", "else"])
def test_without_sharing_data_each_machine_can_write_its_own_copy(run, text):
    run.hub.shares_data = False
    with run.rank("laptop"):
        os.mkdir("out")
        Path("out/data").write_text(text)
    share(run, data="same")
    run.barrier()
    with run.rank("laptop"):
        assert Path("out/data").read_text() == text


def import_native_code():
    sys.audit("import", "pyarrow.lib", pyarrow.lib.__file__, None, None, None)


@pytest.mark.parametrize("is_imported_first", [True, False])
def test_native_code_finds_a_file_that_nothing_has_checked(run, is_imported_first):
    with run.rank("laptop"):
        if is_imported_first:
            import_native_code()
    share(run, a="y\n1", b="y\n2")
    with run.rank("laptop"):
        if not is_imported_first:
            import_native_code()
        assert (
            dataset.FileSystemDatasetFactory(
                fs.LocalFileSystem(), fs.FileSelector("out"), dataset.CsvFileFormat()
            )
            .finish()
            .count_rows()
            == 2
        )
    assert run.finish() == ""


@pytest.mark.skipif(sys.platform != "linux", reason="Only Linux shows native reads.")
@pytest.mark.parametrize("is_read", [True, False])
@pytest.mark.parametrize("cause", ["own copy", "earlier version", "withheld"])
def test_a_run_fails_if_native_code_reads_a_file_that_cannot_arrive(tmp_path, run, cause, is_read):
    if cause == "own copy":
        (tmp_path / "other/laptop/out").mkdir(parents=True)
        (tmp_path / "other/laptop/out/a").write_text("y\n1")
        run = TwoFolders(tmp_path / "other")
    run.hub.shares_data = cause == "own copy"
    with run.rank("laptop"):
        import_native_code()
        if cause == "earlier version":
            os.mkdir("out")
            Path("out/a").write_text("y\n1")
    run.barrier()
    for text in ("y\n2", "y\n3"):
        share(run, a=text)
    with run.rank("laptop"), suppress(pyarrow.ArrowInvalid):
        assert os.listdir("out") == ["a"]
        if is_read:
            csv.read_csv("out/a")
    run.barrier()
    run.finish()
    assert ("on laptop may have read out/a" in run.hub.failure) == is_read
    assert contents(run.desk) == {"out/a": "y\n3"}
    assert contents(run.laptop) == ({} if cause == "withheld" else {"out/a": "y\n1"})


@pytest.mark.parametrize(("library", "is_reader"), [("./reader.so", True), ("libc.so.6", False)])
def test_a_library_of_ctypes_counts_as_native_code(run, library, is_reader):
    share(run, model="weights")
    with run.rank("laptop"):
        sys.audit("ctypes.dlopen", library)
    assert bool(contents(run.laptop)) == is_reader


def test_a_checkpoint_replaces_its_placeholder(run):
    run.hub.shares_data = False
    with run.rank("laptop"):
        import_native_code()
    share(run, model="Record-4711")
    with run.rank("desk"), run.watchers["desk"].saving_state():
        Path("out/model").write_text("weights")
    run.barrier()
    assert (run.finish(), contents(run.laptop)) == ("", {"out/model": "weights"})


def test_without_sharing_data_a_checkpoint_may_hold_a_history_and_random_states(run):
    run.hub.shares_data = False
    with run.rank("desk"), mark_saved_state(run.watchers["desk"]):
        model = torch.nn.Linear(3, 5)
        optimizer = torch.optim.SGD(model.parameters())
        for _ in range(7):
            optimizer.step()
        words = np.random.RandomState(0).get_state()
        state = {"model": model.state_dict(), "numpy": [words, torch.tensor(words[1].tolist())]}
        torch.save(state | {"losses": np.ones(7), "by epoch": torch.ones(2)}, "last.pt")
        torch.save(state | {"targets": torch.ones(8)}, "targets.pt")
        with open("partial", "wb") as file:
            torch.save(state | {"labels": torch.arange(4)}, file)
        os.rename("partial", "labels.pt")
    with run.rank("desk"), mark_saved_state(run.watchers["desk"]):  # The script resumes.
        optimizer = torch.optim.SGD(torch.nn.Linear(3, 5).parameters())
        state = torch.load("last.pt", weights_only=False)
        optimizer.step()
        torch.save(state | {"losses": np.ones(8)}, "next.pt")
    run.barrier()
    with run.rank("laptop"):
        assert all(Path(name).read_bytes() for name in ("last.pt", "next.pt"))
        for name in ("targets", "labels"):
            with pytest.raises(TrainingError, match=f"Its entry '{name}' may hold data"):
                torch.load(f"{name}.pt")
