"""One changed value or file of a dataset is noticed, and what differs by machine is not."""

import json
import logging
import os
import random
import sqlite3
import sys
from contextlib import chdir, closing
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import ConcatDataset, Subset, TensorDataset

from coterie.runs.contents import differing_parts
from coterie.scripts.user_loop.batches.drawn_batches import DrawnSamples
from coterie.tasks.datasets.contents.summary import summarize_datasets
from coterie.tasks.datasets.passes import Streamed, Transformed
from tests.support.changed_labels import CHANGED, NUM, Holder, differences, labels

NUM_FILES = 60
INPUTS = np.random.RandomState(0).randn(NUM, 4).astype(np.float32)
LABELS = None


@dataclass(slots=True)
class Record:
    text: str
    label: int


def with_global(labels):
    global LABELS
    LABELS = labels
    return Holder(lambda self, index: LABELS[index])


def with_graph(labels):
    nodes = [SimpleNamespace(label=label) for label in labels]
    for at, node in enumerate(nodes):
        node.neighbours = [nodes[at - 1], nodes[at - 2]]
    return Holder(nodes=nodes)


IN_MEMORY = {
    "tensors": lambda y: TensorDataset(torch.from_numpy(INPUTS), torch.tensor(y)),
    "floats beside timestamps": lambda y: np.c_[INPUTS, np.full(NUM, 1.7e9), y],
    "a small change of a float": lambda y: torch.from_numpy(INPUTS[:, 0] + 1e-3 * np.array(y)),
    "bfloat16": lambda y: torch.tensor(y).bfloat16(),
    "pairs": lambda y: [(row, label) for row, label in zip(torch.tensor(INPUTS), y, strict=True)],
    "dictionaries": lambda y: [
        {"text": "é", "ids": [1] * (n % 20), "y": e} for n, e in enumerate(y)
    ],
    "unlike dictionaries": lambda y: [{"y": e, n % 3: None} for n, e in enumerate(y)],
    "records": lambda y: [Record("text", label) for label in y],
    "shared rows": lambda y: [*map([[1, 0], [0, 1]].__getitem__, y)],
    "missing values": lambda y: [[None, 0.5][label] for label in y],
    "not a number": lambda y: np.where(y, np.nan, 0.0),
    "texts": lambda y: np.array(["cat", "dog"])[y],
    "by name": lambda y: Holder(labels={f"{n}.png": label for n, label in enumerate(y)}),
    "corrections": lambda y: Holder(corrections={CHANGED: y[CHANGED]}),
    "encodings": lambda y: Holder(encodings={"ids": [[label] * 20 for label in y]}),
    "sparse": lambda y: Holder(labels=torch.tensor(y).to_sparse()),
    "wrappers": lambda y: Transformed(Subset(ConcatDataset([[0], y]), range(NUM)), abs),
    "a stream": Streamed,
    "a global": with_global,
    "a closure": lambda y: Holder(lambda self, index: y[index]),
    "a class": lambda y: type("Own", (Holder,), {"labels": y, "__module__": __name__})(),
    "a graph": with_graph,
    "drawn batches": lambda y: DrawnSamples(partial(torch.tensor, y), NUM),
}


@pytest.mark.slow
@pytest.mark.parametrize("make", IN_MEMORY.values(), ids=IN_MEMORY)
def test_one_changed_label_is_noticed(make):
    assert not differences(lambda: make(labels()), lambda: make(labels()))
    assert differences(lambda: make(labels()), lambda: make(labels(is_changed=True)))


def test_the_data_of_a_framework_is_compared_without_reading_it():
    def summary(y):
        return summarize_datasets({}, {"x": Holder(lambda *_: pytest.fail("It was read."), y=y)})

    assert differing_parts(summary(labels()), summary(labels(is_changed=True))) == ["`x.y`"]


def test_swapped_labels_are_noticed():
    one = np.zeros(NUM)
    one[5] = 1.0
    assert differences(lambda: one, lambda: np.roll(one, 251)) == ["`dataset`"]


@pytest.mark.parametrize("columns", [slice(None), slice(1)])
def test_rounding_is_accepted(columns):
    rounded = INPUTS.copy()
    rounded[:, columns] *= 1 + 1e-6 * np.random.RandomState(1).randn(NUM, 1)
    assert not differences(lambda: INPUTS, lambda: rounded)
    rounded[CHANGED, 3] += 0.01
    assert differences(lambda: INPUTS, lambda: rounded)


def test_what_belongs_to_a_machine_is_accepted(tmp_path):
    def make(number):
        (folder := tmp_path / f"out-{number}").mkdir()
        (folder / "log.txt").write_text(str(number))
        return Holder(
            lambda self, index: self.generator.random(),
            generator=random.Random(number),
            settings={"rank": number, "output": str(folder)},
            log=logging.getLogger(f"log-{number}"),
            model=torch.nn.Linear(2, 2),
            names={"a", "b"},
            sources=[f"/mnt/{number}/{name}" for name in "ab"],
            ids=np.arange(9, dtype=[np.int32, np.int64][number]),
        )

    assert not differences(partial(make, 0), partial(make, 1))


def test_a_summary_leaves_variables_and_generators_as_they_were():
    state = torch.get_rng_state()
    summarize_datasets({"dataset": Holder(lambda self, index: torch.rand(NUM))})
    assert torch.equal(torch.get_rng_state(), state)
    assert {type(name) for name in vars(sys.modules[__name__])} == {str}


def read_table(self, index):
    with closing(sqlite3.connect("labels.db")) as database:
        return database.execute("SELECT * FROM labels WHERE rowid = ?", [index]).fetchall()


def listed():
    return sorted(Path("data").absolute().glob("*/*.txt"))


IN_FILES = {
    "paths": lambda: Holder(samples=[(str(path), 0) for path in listed()]),
    "relative paths": lambda: Holder(paths=[path.relative_to(Path.cwd()) for path in listed()]),
    "names": lambda: Holder(root="data", names=[f"{n % 4}/{n}.txt" for n in range(NUM_FILES)]),
    "IDs": lambda: Holder(root=Path("data/1"), ids=np.arange(1, NUM_FILES, 4)),
    "computed": lambda: Holder(
        lambda self, n: Path(f"data/{n % 4}/{n}.txt").read_text(), NUM_FILES
    ),
    "one file": lambda: Holder(lambda self, n: json.loads(Path("labels.json").read_text())[n]),
    "a map": lambda: Holder(labels=np.memmap("labels.json", mode="r")),
    "a database": lambda: Holder(read_table),
}


def write_project(folder, label):
    for number in range(NUM_FILES):
        (path := folder / f"data/{number % 4}/{number}.txt").parent.mkdir(
            parents=True, exist_ok=True
        )
        path.write_text(f"{label if number == CHANGED else 0}\n")
    (folder / "labels.json").write_text(json.dumps([0] * CHANGED + [label] + [0] * NUM))
    with closing(sqlite3.connect(folder / "labels.db")) as database, database:
        database.execute("PRAGMA synchronous = OFF")
        database.execute(f"CREATE TABLE labels AS SELECT {label}")
    (folder / "notes.txt").write_text(str(folder))


@pytest.fixture(scope="module")
def projects(tmp_path_factory):
    folders = [tmp_path_factory.mktemp("project") for _ in range(3)]
    for folder, label in zip(folders, (0, 0, 1), strict=True):
        write_project(folder, label)
    (folders[1] / "data/0/0.txt").write_bytes(b"0\r\n")
    return folders


@pytest.mark.parametrize("make", IN_FILES.values(), ids=IN_FILES)
def test_one_changed_file_is_noticed(projects, make):
    def summary(folder):
        with chdir(folder):
            return summarize_datasets({"dataset": make()})

    own, same, changed = map(summary, projects)
    assert own == same
    assert differing_parts(own, changed)


def test_a_file_that_moved_to_another_class_is_noticed(tmp_path):
    def make(names):
        for name in names:
            (path := tmp_path / name).parent.mkdir(exist_ok=True)
            path.touch()
        return [os.fspath(tmp_path / name) for name in names]

    assert differences(partial(make, ["a/1", "a/2", "b/3"]), partial(make, ["a/1", "b/2", "b/3"]))
