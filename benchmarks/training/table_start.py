"""Compare the start of training on a large table with importing PyTorch and pandas.read_csv.

Needs pandas.

The table is synthetic, with twelve numeric columns, three categorical ones and a label. A million
rows take 90 MB. The two sides alternate, each as a new process. Coterie runs `coterie train` with
one agent, and its clock stops when the optimizer has taken its first step. The memory is the peak
resident size of the process, which is Coterie's only one.
"""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from benchmarks.common.report import ROOT, Results, Row, make_parser, print_table, progress

FINISHED = 42  # an exit code that no failure has
PROGRAMS = {
    "pandas": f"import os, sys, torch, pandas; pandas.read_csv(sys.argv[1]); os._exit({FINISHED})",
    "coterie": f"""
import os, sys
from torch.optim.optimizer import register_optimizer_step_post_hook
from coterie.cli import main
register_optimizer_step_post_hook(lambda *_: os._exit({FINISHED}))
sys.argv = ["coterie", "train", sys.argv[1], "--label", "y", "--agents", "1"]
main()
""",
}
CHUNK_ROWS = 10_000


def write_table(path: Path, num_rows: int) -> None:
    rng = np.random.default_rng(0)
    line = "%.2f," * 6 + "%.4f," * 3 + "%d," * 3 + "city%d,job%d,k%d,%d\n"
    with path.open("w") as file:
        print(*(f"x{n}" for n in range(15)), "y", sep=",", file=file)
        for start in range(0, num_rows, CHUNK_ROWS):
            size = min(CHUNK_ROWS, num_rows - start)
            reals = rng.normal(50, 15, (size, 9))
            whole = rng.integers([100, 1000, 10_000, 200, 20, 5], size=(size, 6))
            labels = reals[:, :3].sum(axis=1) + rng.normal(0, 15, size) > 150
            rows = np.column_stack([reals, whole, labels]).tolist()
            file.writelines(line % tuple(row) for row in rows)


def run_side(side: str, table: Path) -> Row:
    with TemporaryDirectory() as folder:
        env = os.environ | {"PYTHONPATH": str(ROOT / "src"), "TMPDIR": folder}
        command, began_s = [sys.executable, "-c", PROGRAMS[side], table], time.perf_counter()
        with subprocess.Popen(command, cwd=folder, env=env, stdout=sys.stderr) as process:
            _, status, usage = os.wait4(process.pid, 0)
        time_s, cpu_s = time.perf_counter() - began_s, usage.ru_utime + usage.ru_stime
    if os.waitstatus_to_exitcode(status) != FINISHED:
        raise SystemExit(f"{side} has failed.")
    return {"time_s": time_s, "cpu_s": cpu_s, "peak_gb": usage.ru_maxrss * 1024 / 1e9}


def measure(table: Path, num_rows: int, num_rounds: int) -> Iterator[Row]:
    size = {"rows": num_rows, "file_mb": round(table.stat().st_size / 1e6)}
    run_side("pandas", table)  # This fills the page cache for both sides.
    for number in range(num_rounds):
        progress(f"round {number + 1}")
        found = {side: run_side(side, table) for side in PROGRAMS}
        for side, row in found.items():
            yield {**size, "side": side, **row, "ratio": row["time_s"] / found["pandas"]["time_s"]}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--table", type=Path, help="a CSV file with the label y, to use instead")
    args = parser.parse_args()
    results = Results(args, [])
    if not args.show:
        with TemporaryDirectory() as folder:
            if (table := args.table) is None:
                write_table(table := Path(folder, "rows.csv"), args.rows)
            with table.open("rb") as file:
                num_rows = sum(1 for _ in file) - 1
            results.add(measure(table.resolve(), num_rows, args.rounds))
    print_table("Until the first step", results.measured, "rows file_mb side")


if __name__ == "__main__":
    main()
