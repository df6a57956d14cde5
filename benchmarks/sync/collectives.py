"""Compare the collectives of Coterie's encrypted `torch.distributed` backend with those of Gloo.

The same processes use both backends in turns. Gloo sends plaintext. Needs root.
"""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from benchmarks import ROOT
from benchmarks.common.report import Row, make_parser, print_table
from benchmarks.testbed import Host, testbed
from coterie.scripts.ranks.backend.install import install_backend
from coterie.scripts.ranks.contract import RankNetwork
from coterie.transport.data.address_store import AddressStoreServer

REPEATS_BY_BYTES = {4: 100, 100_000: 20, 10_000_000: 2}


def operations(num_bytes: int) -> dict[str, Callable[[Any], Any]]:
    vector_N, size = torch.zeros(num_bytes // 4), dist.get_world_size()
    parts = [torch.zeros(max(1, len(vector_N) // size)) for _ in range(size + 1)]
    return {
        "all-reduce": lambda group: group.allreduce([vector_N]),
        "broadcast": lambda group: group.broadcast([vector_N]),
        "all-gather": lambda group: group.allgather([parts[1:]], parts[:1]),
    }


def costs_ms(start: Callable[[], Any], repeats: int) -> list[float]:
    """Return the wall time and the CPU time of one operation, averaged over the ranks."""
    start().wait()
    dist.barrier()
    wall_s, cpu_s = time.perf_counter(), time.process_time()
    for _ in range(repeats):
        start().wait()
    dist.barrier()
    costs_s = torch.tensor([time.perf_counter() - wall_s, time.process_time() - cpu_s])
    dist.all_reduce(costs_s, dist.ReduceOp.AVG)
    return (1000 * costs_s / repeats).tolist()


def run_rank() -> None:
    fields, num_turns = json.load(sys.stdin)
    install_backend(network := RankNetwork(**fields, is_one_machine=False))
    dist.init_process_group()
    ours = dist.group.WORLD
    gloo = dist.ProcessGroupGloo(ours.get_group_store(), network.rank, network.world_size)
    for turn in range(num_turns):
        for num_bytes, repeats in REPEATS_BY_BYTES.items():
            for name, start in operations(num_bytes).items():
                order = (ours, gloo)[:: (-1) ** turn]
                costs = {group: costs_ms(partial(start, group), repeats) for group in order}
                (wall_ms, cpu_ms), (gloo_ms, gloo_cpu_ms) = costs[ours], costs[gloo]
                row = {"operation": name, "bytes": num_bytes, "ms": wall_ms}
                row |= {"time ÷ Gloo": wall_ms / gloo_ms, "CPU ÷ Gloo": cpu_ms / gloo_cpu_ms}
                if network.rank == 0:
                    print(json.dumps(row))


def measure(layout: str, mbit: float, num_turns: int) -> Iterator[Row]:
    hosts = [f"h{i}" for i, count in enumerate(layout.split("+")) for _ in range(int(count))]
    argv = [sys.executable, "-c", "from benchmarks.sync.collectives import run_rank; run_rank()"]
    with testbed([Host(name, mbit=mbit or None) for name in dict.fromkeys(hosts)]) as bed:
        store, programs = AddressStoreServer(bed.address).endpoint, []
        for rank, host in enumerate(hosts):
            fields = {"rank": rank, "world_size": len(hosts), "store_endpoint": store}
            program = bed.run(
                host, argv, {"PYTHONPATH": str(ROOT)}, subprocess.PIPE, subprocess.PIPE
            )
            with program.stdin:
                json.dump([fields | {"address": bed.address_of(host)}, num_turns], program.stdin)
            programs.append(program)
        yield from ({"ranks": layout, **json.loads(line)} for line in programs[0].stdout)
        if any(program.wait() for program in programs):
            raise SystemExit("A rank failed. See its output above.")


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--ranks", nargs="+", default=["1+1", "4+2+1"], help="ranks on each host")
    parser.add_argument("--mbit", type=float, default=1000, help="link rate, or 0 for no limit")
    parser.add_argument("--turns", type=int, default=5)
    args = parser.parse_args()
    rows = [row for layout in args.ranks for row in measure(layout, args.mbit, args.turns)]
    print_table("Time of one collective", rows, "ranks operation bytes")


if __name__ == "__main__":
    main()
