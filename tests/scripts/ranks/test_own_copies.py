"""A rank on a joined machine never reads a file whose content differs from the owner's."""

import os
import time
from contextlib import chdir, contextmanager
from pathlib import Path

import pytest
from torch.utils.data import DataLoader

from coterie.config.job import parse_job
from coterie.coordinator.files.own_copies import CopyChecker
from coterie.scripts.ranks.own_copies import MAX_SINGLE_FILES, OwnCopyGuard
from coterie.transport.fetch.own_copies import ComparedPaths, DifferingCopies, OwnCopies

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
        with chdir(self.laptop), OwnCopyGuard(paths, self.send, refuse, outputs).installed():
            yield


@pytest.fixture
def machines(tmp_path):
    return Machines(tmp_path)


@pytest.mark.parametrize("name", ["labels.json", "données/é.csv", "../photos/cat.png"])
def test_an_outdated_file_is_not_opened(machines, name):
    machines.write(name, "new", "old")
    with machines.rank(), pytest.raises(Refused, match=name):
        Path(name).read_text()


def test_a_folder_is_compared_in_one_request(machines):
    for number in range(NUM_FILES):
        machines.write(f"data/{number}.txt", "new", "old" if number == NUM_FILES - 1 else "new")
    with machines.rank():
        for number in [*range(NUM_FILES - 1)] * 2:
            Path(f"data/{number}.txt").read_text()
        with pytest.raises(Refused):
            Path(f"data/{NUM_FILES - 1}.txt").read_text()
    assert len(machines.requests) == MAX_SINGLE_FILES + 1  # A difference is confirmed.


def test_the_files_that_a_dataset_names_are_compared_before_its_first_batch(machines):
    for number in range(NUM_FILES):
        machines.write(f"data/{number}.txt", "new", "old" if number == 17 else "new")
    loader = DataLoader([f"data/{number}.txt" for number in range(NUM_FILES)])
    with machines.rank(), pytest.raises(Refused, match=r"data/17\.txt"):
        iter(loader)


def test_outputs_and_files_of_one_machine_may_differ(machines):
    machines.write("shard.bin", None, "own")
    for name in ("earlier.pt", "by-desk.pt", "by-laptop.pt", "log.txt"):
        machines.write(name, "one", "other")
    (machines.desk / "by-desk.pt").write_text("saved")
    with machines.rank(outputs=["earlier.pt"]):
        os.utime("by-laptop.pt", (time.time() + 0.5,) * 2)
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
    assert not machines.requests
    guess = OwnCopies(digests={name: "0", str(machines.desk / name): "0"})
    response = machines.checker.respond("laptop", guess.model_dump_json().encode())
    assert not DifferingCopies.model_validate_json(response).paths
