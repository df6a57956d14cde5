"""Compare an unchanged transformers.Trainer script under Coterie with torchrun and plain Python.

On three processes with CPU quotas of 4 : 2 : 1, the script runs under torchrun and under
`coterie run --exact`, with a global batch of 84 and over loopback. The ratio cannot exceed 2.33
unless torchrun has more overhead. On one device, it runs with plain Python and as the only agent.

Both arms of a comparison start once and run at the same time, so that they see the same machine.
The repetitions are consecutive intervals, in which throughput is measured from the dataset's
fetches. Needs root and two idle cores.
"""

from __future__ import annotations

import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path

from benchmarks.common.report import Results, Row, make_parser, print_table, progress
from benchmarks.training.own_loop import (
    SPEEDS,
    await_first,
    fetches,
    per_s,
    quotas,
    running,
    within,
)

UNEQUAL, ALONE = "4 : 2 : 1, against torchrun", "one agent, against plain Python"


def commands(part: str, runs: Path) -> Mapping[str, Sequence[str]]:
    """Return the arguments of Python that precede the script, for each arm."""
    ours = ["-m", "coterie.cli", "run", "--exact", "--json", "--runs", str(runs)]
    if part == ALONE:  # an agent with a speed uses one thread, as the baseline does
        return {"baseline": [], "ours": [*ours, "--set", "agents.speeds=[1]"]}
    ours += ["--set", f"agents.speeds={list(SPEEDS)}", "--set", "agents.join_timeout_s=300"]
    torchrun = ["-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"]
    return {"baseline": [*torchrun, f"--nproc-per-node={len(SPEEDS)}"], "ours": ours}


def throughput(folder: Path, start_s: float, stop_s: float) -> list[float]:
    """Return the samples per second of each process that has trained in an interval."""
    windows = (within(each, start_s, stop_s) for each in fetches(folder).values())
    return [per_s(window) for window in windows if len(window) > 1]


def measure(part: str, repeats: int, interval_s: float) -> Iterator[Row]:
    with ExitStack() as stack:
        root = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        throttles = stack.enter_context(quotas()) if part == UNEQUAL else []
        programs = {}
        for arm, words in commands(part, root / "runs").items():
            (root / arm).mkdir()
            argv = [sys.executable, *words, "hf_trainer.py", str(root / arm / "out")]
            programs[arm] = stack.enter_context(running(argv, root / arm))
        pids = await_first(root / "baseline", len(throttles) or 1, [programs["baseline"]])
        for throttle, pid in zip(throttles, pids, strict=False):
            throttle.apply(pid)
        await_first(root / "ours", 1, [programs["ours"]])
        time.sleep(interval_s)  # in which the shares settle
        for _ in range(repeats):
            start_s = time.monotonic()
            time.sleep(interval_s)
            found = {arm: throughput(root / arm, start_s, start_s + interval_s) for arm in programs}
            progress(f"{part}: {found}")
            if not all(found.values()):
                raise SystemExit("An arm took no whole step in an interval. Raise --interval-s.")
            yield {"part": part, **found}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--repeats", type=int, default=3, help="intervals of each comparison")
    parser.add_argument("--interval-s", type=float, default=15.0, help="the length of an interval")
    args = parser.parse_args()
    results = Results(args, [])
    for part in () if args.show else (UNEQUAL, ALONE):
        results.add(measure(part, args.repeats, args.interval_s))
    rows = [
        {
            "part": row["part"],
            "baseline, samples/s": sum(row["baseline"]),
            "Coterie, samples/s": sum(row["ours"]),
            "ratio": sum(row["ours"]) / sum(row["baseline"]),
            "agents": len(row["ours"]),
        }
        for row in results.measured
    ]
    print_table("Throughput of a Trainer script", rows, "part")


if __name__ == "__main__":
    main()
