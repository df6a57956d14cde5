"""Run `coterie predict` on three hosts, of which two are empty. Needs root.

Hosts of speed 4 : 2 : 1 at 100 Mbit/s embed texts `together`. For the sum of their speeds, each one
runs its own command on its share `side-by-side`. The fastest one also runs `alone`.
`faults` applies a seeded schedule to a model that sleeps for each row, and counts repeated rows.
"""

from __future__ import annotations

import random
import signal
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path

import numpy as np

from benchmarks.common.report import Results, Row, make_parser, print_table, progress
from benchmarks.serving.batch import ENCODER, write_corpus
from benchmarks.testbed import Host, IsolatedBed, Program, isolated_bed
from benchmarks.training.speed_up import CLUSTERS, Workload, install, start

ROW_S, NUM_ROWS = 0.02, 7500
FAULTS = ("kill a replica", "kill the writer", "pause a machine", "fill the disk")
MODULE = """
import time, torch

class Net(torch.nn.Linear):
    def __init__(self):
        super().__init__(2, 64, bias=False)

    def forward(self, x):
        for _ in x[x[:, 0] == 77]:
            with open({counter!r}, "a") as file:
                file.write(".")
            time.sleep({row_s})
        return super().forward(x)
"""


def embed(bed: IsolatedBed, names: list[str]) -> float:
    """Return the rows per second of a command on the first host, which the others join."""
    first, *others = names
    began_s = time.monotonic()
    line = f"coterie predict {ENCODER} a.parquet --out a.npy" + " --invite" * bool(others)
    run = start(bed, first, line)
    for name in others:
        start(bed, name, f"coterie join {run.unused_code()}")
    if run.process.wait():
        raise SystemExit(run.text())
    progress("\n".join(f"{at_s - began_s:.0f} {text}" for at_s, text in run.lines))
    return len(np.load(bed.folder(first) / "a.npy", "r")) / (time.monotonic() - began_s)


def speed(arm: str, num_texts: int) -> Row:
    cluster = CLUSTERS["unequal-slow"]
    names, all_cores = [host.name for host in cluster], sum(host.cores for host in cluster)
    groups = {"alone": [names[:1]], "together": [names]}.get(arm, [[each] for each in names])
    texts = Workload(ENCODER, "", lambda at, num: write_corpus(at / "a.parquet", num), 0)
    with isolated_bed(cluster) as bed, ThreadPoolExecutor(len(groups)) as threads:
        for group in groups:
            share = sum(bed.hosts[name].cores for name in group) / all_cores
            install(bed, group[0], replace(texts, size=round(num_texts * share)))
        rates = [*threads.map(partial(embed, bed), groups)]
    return {"texts": num_texts, "rows_per_s": sum(rates), "by_command": rates}


def start_job(bed: IsolatedBed) -> Program:
    for name in bed.hosts:
        bed.signal_programs(name, signal.SIGKILL)
    model = "net.safetensors rows.npy --model nets:Net --use shape=[2]"
    run = bed.start("a", f"coterie predict {model} --out out.npy --resume --invite")
    for name in "bc":
        bed.start(name, f"coterie join {run.unused_code()} --accept-code")
    return run


def apply(fault: str, bed: IsolatedBed, run: Program, draw: random.Random) -> Program:
    """Cause a fault, do what a user would do about it, and return the running command."""
    host = draw.choice("bc")
    if fault == "kill a replica":
        bed.signal_programs(host, signal.SIGKILL)
        bed.start(host, f"coterie join {run.unused_code()} --accept-code")
    elif fault == "pause a machine":
        bed.sleep(host)
        time.sleep(draw.uniform(3, 20))
        bed.wake(host)
    elif fault == "fill the disk":
        bed.fill_disk("a")
        assert run.process.wait(120), run.text()
        assert run.expect("--resume"), run.text()
        bed.free_disk("a")
    return start_job(bed) if fault in ("kill the writer", "fill the disk") else run


def faults(seed: int) -> Row:
    from safetensors.numpy import save_file

    draw = random.Random(seed)
    with isolated_bed([*map(Host, "abc")]) as bed, tempfile.NamedTemporaryFile(dir="/var/tmp") as f:
        folder, counter = bed.folder("a"), Path(f.name)
        (folder / "nets.py").write_text(MODULE.format(counter=f.name, row_s=ROW_S))
        save_file({"weight": np.float32([[0, 1]] * 64)}, folder / "net.safetensors")
        np.save(folder / "rows.npy", np.float32([[77, n] for n in range(NUM_ROWS)]))
        run = start_job(bed)
        for fault in (order := draw.sample(FAULTS, len(FAULTS))):
            due = counter.stat().st_size + draw.uniform(0.05, 0.15) * NUM_ROWS
            while counter.stat().st_size < due:
                assert run.process.poll() is None, run.text()
                time.sleep(0.1)
            run = apply(fault, bed, run, draw)
        assert run.process.wait(600) == 0, run.text()
        is_exact = np.array_equal(np.load(folder / "out.npy")[:, 0], range(NUM_ROWS))
        repeated_s = (counter.stat().st_size - NUM_ROWS) * ROW_S
    return {"faults": ", ".join(order), "is_exact": is_exact, "repeated_s": repeated_s}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parts = ["together", "side-by-side", "alone", "faults"]
    parser.add_argument("--parts", nargs="+", choices=parts, default=parts)
    parser.add_argument("--turns", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--texts", type=int, default=20_000)
    args = parser.parse_args()
    results = Results(args, [])
    for turn, part in () if args.show else product(args.turns, args.parts):
        row = faults(turn) if part == "faults" else speed(part, args.texts)
        results.add([{"part": part, "turn": turn, **row}])
    print_table("Three hosts", results.measured, "part turn")


if __name__ == "__main__":
    main()
