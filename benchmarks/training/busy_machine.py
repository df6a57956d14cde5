"""Measure how soon a `Trainer` script leaves a machine that becomes busy.

A step sleeps for 0.03 s on the first host until that becomes busy, and for 0.5 s afterwards. On the
second host it sleeps for 0.1 s. Batches cannot be divided. Each run ends when the first host has
a checkpoint that the second one has written.
"""

from __future__ import annotations

import time
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.common.report import Row, make_parser, print_table, progress
from tests.support.slow_machine import LEAVES, TRAINER, slowed_run

STATES = "out/checkpoint-*/trainer_state.json"


def measure() -> Row:
    with (
        TemporaryDirectory() as folder,
        slowed_run(Path(folder), TRAINER, has_reference=False) as (run, desk, _),
    ):
        began_s = time.monotonic()
        run.await_output(LEAVES)
        row = {"moved_s": time.monotonic() - began_s}
        earlier = set(desk.folder.glob("out/checkpoint-*"))
        while not {path.parent for path in desk.folder.glob(STATES)} - earlier:
            assert run.process.poll() is None, run.output
            time.sleep(0.1)
        row["checkpoint_back_s"] = time.monotonic() - began_s
    progress(str(row))
    return row


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--repeats", type=int, default=3)
    rows = [measure() for _ in range(parser.parse_args().repeats)]
    print_table("Seconds since the slowdown", rows)


if __name__ == "__main__":
    main()
