"""Time the summary by which machines compare their data, and check that it finds one change.

Each dataset is summarised without a cache, again with the cache on disk, and after one label or
file has changed. A changed file keeps its size and its date. The files have 4 kB each.
Real ranks compare two copies of the project instead. Their time is the sum of both machines' work.
"""

from __future__ import annotations

import os
import shutil
import tempfile
import time
from collections.abc import Callable
from contextlib import chdir, suppress
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import numpy as np
import torch
from torch.utils.data import TensorDataset

from benchmarks.common.report import Results, make_parser, print_table
from coterie.cluster.transport.fetch.own_copies import ComparedPaths
from coterie.config.job import parse_job
from coterie.machine.files.records import FOLDER_VARIABLE
from coterie.runs.contents import differing_parts
from coterie.runs.folder.written_files import WrittenFiles
from coterie.scripts.file_hub.own_copies import CopyChecker
from coterie.scripts.ranks.own_copies import OwnCopyGuard
from coterie.tasks.datasets.contents.summary import summarize_datasets

NUM_ROWS, NUM_COLUMNS, NUM_FILES, NUM_CLASSES, FILE_BYTES = 1_000_000, 10, 50_000, 10, 4096
CHANGED = 31_337


class NumberedFiles:
    def __len__(self) -> int:
        return NUM_FILES

    def __getitem__(self, index: int) -> bytes:
        return path_of(index).read_bytes()


def path_of(index: int) -> Path:
    return Path("data", str(index % NUM_CLASSES), f"{index}.bin")


def write_file(index: int, label: int) -> None:
    path_of(index).parent.mkdir(parents=True, exist_ok=True)
    path_of(index).write_bytes(bytes([label]) + index.to_bytes(FILE_BYTES - 1))
    os.utime(path_of(index), (1e9, 1e9))


def labels(label: int) -> np.ndarray[Any, Any]:
    return np.where(np.arange(NUM_ROWS) == CHANGED, label, np.arange(NUM_ROWS) % 2)


def inputs() -> np.ndarray[Any, Any]:
    return np.random.RandomState(0).randn(NUM_ROWS, NUM_COLUMNS).astype(np.float32)


DATASETS: dict[str, Callable[[int], Any]] = {
    "a million rows in tensors": lambda label: TensorDataset(
        torch.from_numpy(inputs()), torch.from_numpy(labels(label))
    ),
    "a million rows in one array": lambda label: np.c_[inputs(), labels(label)],
    "a million texts with labels": lambda label: [
        (f"This is the text of sample {n}.", each) for n, each in enumerate(labels(label).tolist())
    ],
    "a million dictionaries": lambda label: [
        {"text": f"This is the text of sample {n}.", "label": each}
        for n, each in enumerate(labels(label).tolist())
    ],
    "a million small tensors in a list": lambda label: [
        *zip(torch.from_numpy(inputs()), labels(label).tolist(), strict=True)
    ],
    "50,000 listed files": lambda _: [(str(path_of(n)), n % NUM_CLASSES) for n in range(NUM_FILES)],
    "50,000 files with computed names": lambda _: NumberedFiles(),
}


def measure(name: str) -> dict[str, Any]:
    row: dict[str, Any] = {"dataset": name}
    summaries = []
    with tempfile.TemporaryDirectory() as cache:
        os.environ[FOLDER_VARIABLE] = cache
        for column, label in (("first, s", 0), ("again, s", 0), ("after a change, s", 1)):
            if column != "again, s":
                write_file(CHANGED, label)
                dataset = DATASETS[name](label)
            began_s = time.perf_counter()
            summaries.append(summarize_datasets({"dataset": dataset}))
            row[column] = time.perf_counter() - began_s
    first, again, changed = summaries
    is_right = not differing_parts(first, again) and differing_parts(first, changed)
    return row | {"finds the change": int(bool(is_right))}


class Refused(Exception):
    pass


def refuse(reason: str) -> NoReturn:
    raise Refused(reason)


def measure_ranks(owner: Path) -> dict[str, Any]:
    row: dict[str, Any] = {"dataset": "50,000 files of real ranks"}
    script = {"path": "train.py", "args": [], "digest": "0" * 64}
    job = parse_job({"name": "train", "root": str(owner), "script": script})
    send = partial(CopyChecker(job, time.time).respond, "laptop")
    files = WrittenFiles(Path.cwd(), Path(".coterie/run"))
    read_labels = []
    with tempfile.TemporaryDirectory() as cache:
        os.environ[FOLDER_VARIABLE] = cache
        for column, label in (("first, s", 0), ("again, s", 0), ("after a change, s", 1)):
            if column != "again, s":
                write_file(CHANGED, label)
            began_s = time.perf_counter()
            guard = OwnCopyGuard(ComparedPaths(os.getcwd(), []), send, refuse, files)
            with suppress(Refused), guard.installed():
                row[column] = time.perf_counter() - began_s
                read_labels.append(path_of(CHANGED).read_bytes()[0])
    return row | {"finds the change": int(read_labels == [0, 0])}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--turns", type=int, default=3)
    args = parser.parse_args()
    results = Results(args, [])
    if not args.show:
        with (
            tempfile.TemporaryDirectory() as folder,
            tempfile.TemporaryDirectory() as owner,
            chdir(folder),
        ):
            for index in range(NUM_FILES):
                write_file(index, 0)
            shutil.copytree("data", Path(owner, "data"))
            Path(owner, "train.py").touch()
            rows = [measure(name) for _ in range(args.turns) for name in DATASETS]
            rows += [measure_ranks(Path(owner)) for _ in range(args.turns)]
        results.add(rows)
    print_table("Comparing data", results.measured, "dataset")


if __name__ == "__main__":
    main()
