"""Measures the CPU time of barriers, reads and imports in a large project, under the filter.

The times include the listener's. A barrier's time is that of its scan, without the reduction.
"""

from __future__ import annotations

import importlib
import multiprocessing
import os
import statistics
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from itertools import islice
from pathlib import Path

import psutil

from benchmarks.common.report import make_parser, print_table
from coterie.cluster.workspaces.observer import Observer
from coterie.machine.files.written_paths import listen_for_writes, report_writes
from coterie.runs.folder.written_files import WrittenFiles
from coterie.scripts.files.folder_scan import FolderScan

NUM_FOLDERS = 500
NUM_OUTPUTS = 100


def cpu_ms(action: Callable[[], object], num_calls: int) -> float:
    def used_s() -> float:
        return (
            time.process_time()
            + sum(os.times()[2:4])
            + sum(psutil.Process(os.getppid()).cpu_times()[:2])
        )

    began_s = used_s()
    for _ in range(num_calls):
        action()
    return 1000 * (used_s() - began_s) / num_calls


def read(batch: list[Path]) -> int:
    return sum(len(path.read_bytes()) for path in batch)


def measure(project: Path, address: str) -> dict[str, float]:
    paths = iter([*project.glob("data/*/*")])
    if address and not report_writes(address, has_reads=True):
        raise SystemExit("This system does not allow the filter.")
    scan = FolderScan(WrittenFiles(project, project / ".records"))
    scan.add_output("out")
    times_ms = {"barrier": cpu_ms(lambda: scan.find("children", 0), 200)}
    scan.note_child()
    times_ms["barrier after Popen"] = cpu_ms(lambda: scan.find("children", 0), 10)
    times_ms["1,000 reads"] = 1000 * cpu_ms(lambda: next(paths).read_bytes(), 10_000)
    times_ms["1,000 stats"] = 1000 * cpu_ms(lambda: next(paths).stat(), 10_000)
    times_ms["import torch"] = cpu_ms(lambda: importlib.import_module("torch"), 1)
    from torch.utils.data import DataLoader

    files = [*islice(paths, 20_000)]
    loader = DataLoader(files, 100, num_workers=2, collate_fn=read, multiprocessing_context="fork")
    times_ms["epoch of 20,000 files"] = cpu_ms(lambda: sum(loader), 1)
    return times_ms


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--files", type=int, default=50_000)
    names = [f"data/{n % NUM_FOLDERS}/{n}" for n in range(parser.parse_args().files)]
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        project = Path(folder, "project")
        for name in (*names, *(f"out/{n}" for n in range(NUM_OUTPUTS))):
            (project / name).parent.mkdir(parents=True, exist_ok=True)
            (project / name).touch()
        observer = Observer(Path(folder), project, is_at_home=False)
        context = multiprocessing.get_context("spawn")
        with (
            listen_for_writes(observer.on_write, observer.on_read) as address,
            ProcessPoolExecutor(1, context, max_tasks_per_child=1) as processes,
        ):
            for label, each in (("off", ""), ("on", address)):
                runs = [processes.submit(measure, project, each).result() for _ in range(3)]
                medians = {key: statistics.median(run[key] for run in runs) for key in runs[0]}
                rows.append({"filter": label, **medians})
    print_table("CPU milliseconds, median of three runs", rows, "filter")


if __name__ == "__main__":
    main()
