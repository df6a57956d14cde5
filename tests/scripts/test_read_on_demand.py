"""A script's file goes only to a machine that reads it, and --no-share-data keeps data at home."""

import atexit
import glob
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from coterie.errors import TrainingError
from coterie.scripts import folder_fetch
from coterie.scripts.read_on_demand import explains
from coterie.scripts.saved_state import mark_saved_state
from coterie.scripts.write_watcher import unwatched
from coterie.transport.fetch import shared_folder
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
