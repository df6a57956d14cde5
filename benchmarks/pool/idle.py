"""Measures the CPU time of all processes of an idle pool with two machines. It needs root."""

from __future__ import annotations

import time

import psutil

from benchmarks.common.report import make_parser, print_table
from benchmarks.pool.jobs import cluster
from benchmarks.pool.sides import PoolSide

SETTLE_S = 5.0


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--seconds", type=float, default=30.0)
    duration_s = parser.parse_args().seconds
    with cluster() as hosts:
        programs = PoolSide(hosts, joining=["medium"]).programs
        time.sleep(SETTLE_S)

        def cpu_s(name: str) -> float:
            root = psutil.Process(programs[name].process.pid)
            return sum(sum(each.cpu_times()[:4]) for each in (root, *root.children(recursive=True)))

        before_s = {name: cpu_s(name) for name in programs}
        time.sleep(duration_s)
        used_s = {name: cpu_s(name) - before_s[name] for name in programs}
    used_s["both"] = sum(used_s.values())
    rows = [{"command": name, "percent": 100 * s / duration_s} for name, s in used_s.items()]
    print_table("CPU use of an idle pool, in percent of a core", rows, "command")


if __name__ == "__main__":
    main()
