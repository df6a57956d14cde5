"""A rank on a joined machine never reads a file whose content differs from the owner's."""

import os
import subprocess
import sys
import time
from contextlib import chdir, contextmanager
from pathlib import Path

import pyarrow
import pytest
import torch
from pyarrow import csv

from coterie.cluster.transport.fetch.own_copies import ComparedPaths, DifferingCopies, OwnCopies
from coterie.config.job import parse_job
from coterie.machine.files.read_watch import ReadWatch
from coterie.runs.folder.written_files import WrittenFiles, new_record, stamp_of
from coterie.scripts.file_hub.own_copies import CopyChecker
from coterie.scripts.ranks import own_copies
from coterie.scripts.ranks.own_copies import OwnCopyGuard
from coterie.tasks.sharing.loading import trying_own_copy

NUM_FILES = 50


class Refused(BaseException):
    pass


def refuse(reason):
    raise Refused(reason)


class Machines:
    def __init__(self, top):
        self.desk, self.laptop = top / "desk/project", top / "laptop/project"
        self.requests = []
        self.args = ["--data=../photos"]
        script = {"path": "t.py", "args": self.args, "digest": "0" * 64}
        job = {"name": "x", "root": str(self.desk), "script": script}
        self.write("t.py", "", "")
        start_s = time.time() - 60
        self.checker = CopyChecker(parse_job(job), lambda: start_s)

    def write(self, name, on_desk, on_laptop):
        for folder, text in ((self.desk, on_desk), (self.laptop, on_laptop)):
            folder.mkdir(parents=True, exist_ok=True)
            if text is not None:
                (path := folder / name).parent.mkdir(parents=True, exist_ok=True)
                path.write_text(text)
                os.utime(path, (1e9, 1e9))

    def send(self, body):
        self.requests.append([*OwnCopies.model_validate_json(body).digests])
        return self.checker.respond("laptop", body)

    @contextmanager
    def rank(self, outputs=()):
        paths = ComparedPaths(str(self.laptop), self.args)
        files = WrittenFiles(self.laptop, self.laptop / ".coterie/run")
        for name in outputs:
            files.records.put(new_record(name, "finished", stamp_of(self.laptop / name)))
        with chdir(self.laptop), OwnCopyGuard(paths, self.send, refuse, files).installed():
            yield


@pytest.fixture
def machines(tmp_path):
    return Machines(tmp_path)


@pytest.mark.parametrize("name", ["labels.json", "données/é.csv", "../photos/cat.png"])
def test_an_outdated_file_is_not_opened(machines, name):
    machines.write(name, "new", "old")
    with pytest.raises(Refused, match=name), machines.rank():
        Path(name).read_text()


def train(tables=()):
    weight = torch.ones(1, requires_grad=True)
    weight.register_hook(lambda gradient: Path("trained").touch())
    weight.sum().backward()


needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="Only Linux shows native reads.")
READERS = {
    "native": csv.read_csv,
    "mapped": pyarrow.memory_map,
    "program": lambda name: subprocess.run([sys.executable, "-S", "-c", f"open({name!r})"]),
}


@pytest.mark.parametrize("has_watch", [pytest.param(True, marks=needs_linux), False])
@pytest.mark.parametrize("reader", READERS)
def test_no_reader_lets_a_rank_train_on_an_outdated_file(machines, monkeypatch, reader, has_watch):
    if not has_watch:
        monkeypatch.setattr(ReadWatch, "add", lambda self, path: False)
        monkeypatch.setattr(own_copies, "has_unseen_readers", lambda: reader != "program")
    for number in range(NUM_FILES):
        machines.write(f"data/{number}.csv", "y\n1", "y\n0" if number == 17 else "y\n1")
    with pytest.raises(Refused, match=r"of data/17\.csv differs"), machines.rank():
        train([READERS[reader](f"data/{number}.csv") for number in (16, 17)])
    assert not (machines.laptop / "trained").exists()


def test_a_read_after_the_last_step_counts_too(machines):
    machines.write("test.csv", "y\n1", "y\n0")
    with pytest.raises(Refused), machines.rank():
        csv.read_csv("test.csv")


@needs_linux
def test_files_that_are_not_read_may_differ(machines):
    for name in ("notes.txt", "result.csv", "log.txt", "shared.csv"):
        machines.write(name, "y\n1", "y\n0")
    with machines.rank():
        with trying_own_copy():
            Path("shared.csv").read_text()
        csv.write_csv(pyarrow.table({"y": [2]}), "result.csv")
        csv.read_csv("result.csv")
        with open("log.txt", "a") as log:
            log.write("begun")
        train()
    assert (machines.laptop / "trained").exists()


def test_only_common_folders_are_entered_and_each_level_takes_one_request(machines):
    machines.write("private/diary.txt", None, "own")
    for number in range(NUM_FILES):
        machines.write(f"data/{number}/a.txt", "same", "same")
    with machines.rank():
        assert len(machines.requests) == 4
        assert len(machines.requests[-1]) == NUM_FILES
    assert "diary" not in str(machines.requests)


def test_outputs_and_files_of_one_machine_may_differ(machines):
    machines.write("shard.bin", None, "own")
    for name in ("earlier.pt", "by-desk.pt", "by-laptop.pt", "log.txt"):
        machines.write(name, "one", "other")
    (machines.desk / "by-desk.pt").write_text("saved")
    with machines.rank(outputs=["earlier.pt"]):
        Path("by-laptop.pt").write_text("other")
        Path("log.txt").write_text("begun")
        texts = [
            Path(n).read_text() for n in ("shard.bin", "earlier.pt", "by-desk.pt", "by-laptop.pt")
        ]
    assert texts == ["own", "other", "other", "other"]


@pytest.mark.parametrize("name", [".env", "../notes.txt", "../photos/.key", "../photos/../a"])
def test_neither_machine_reveals_hidden_or_outside_files(machines, name):
    machines.write(name, "one", "other")
    with machines.rank():
        Path(name).read_text()
    assert not any(name in each for each in machines.requests)
    guess = OwnCopies(digests={name: "0", str(machines.desk / name): "0"})
    response = machines.checker.respond("laptop", guess.model_dump_json().encode())
    assert not DifferingCopies.model_validate_json(response).paths
