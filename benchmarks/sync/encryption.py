"""Measure the cost of encrypting peer-to-peer traffic between two hosts.

Both hosts sum vectors, and train a small transformer with an all-reduce in every step. They take
turns with encryption, without it, and with PyTorch's Gloo backend, which does not encrypt.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial

import torch
import torch.distributed as dist

from benchmarks.common import shakespeare
from benchmarks.common.report import Results, Row, make_parser, print_table
from benchmarks.testbed import Host, testbed
from coterie.transport.control.channel import Inbox
from coterie.transport.data.process_group import PeerToPeerTransport

NAMES = ("h0", "h1")
AllReduce = Callable[[torch.Tensor], object]


def connect(rank: int, addresses: list[str]) -> dict[str, AllReduce]:
    store = dist.TCPStore(addresses[0], 7000, 2, rank == 0)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
    arms: dict[str, AllReduce] = {"gloo": dist.all_reduce}
    for arm in ("encrypted", "plain"):
        transport = PeerToPeerTransport(addresses[rank], Inbox(), arm == "encrypted")
        store.set(f"{arm}{rank}", transport.contact)
        contacts = tuple(store.get(f"{arm}{each}").decode() for each in range(2))
        transport.form(1, NAMES, NAMES[rank], contacts)
        arms[arm] = transport.all_reduce
    return arms


def make_step() -> Callable[[AllReduce], None]:
    model, (inputs, targets) = shakespeare.begin(0), shakespeare.train_set()[:16]
    optimizer = torch.optim.Adam(model.parameters())

    def step(all_reduce: AllReduce) -> None:
        optimizer.zero_grad()
        shakespeare.loss(model(inputs), targets).backward()
        gradients = [parameter.grad for parameter in model.parameters()]
        all_reduce(total := torch.nn.utils.parameters_to_vector(gradients))
        torch.nn.utils.vector_to_parameters(total / 2, gradients)
        optimizer.step()

    return step


def sum_vector(vector: torch.Tensor, all_reduce: AllReduce) -> None:
    all_reduce(vector)


def run_rank(rank: int, num_turns: int, addresses: list[str]) -> None:
    arms = connect(rank, addresses)
    cases = {
        "sum of 1 kB": (200, partial(sum_vector, torch.zeros(250))),
        "sum of 100 kB": (40, partial(sum_vector, torch.zeros(25_000))),
        "sum of 10 MB": (1, partial(sum_vector, torch.zeros(2_500_000))),
        "training step": (3, make_step()),
    }
    for case, (num_calls, call) in cases.items():
        for turn in range(num_turns + 1):
            times_ms = {}
            for arm in sorted(arms, reverse=turn % 2 == 0):
                dist.barrier()
                began_s = time.perf_counter()
                for _ in range(num_calls):
                    call(arms[arm])
                dist.barrier()
                times_ms[f"{arm}_ms"] = 1000 * (time.perf_counter() - began_s) / num_calls
            if turn and not rank:
                print(json.dumps({"case": case, **times_ms}), flush=True)
    os._exit(0)


def measure(mbit: float, num_turns: int) -> Iterator[Row]:
    with testbed([Host(name, mbit=mbit or None) for name in NAMES]) as bed:
        command = [sys.executable, "-m", "benchmarks.sync.encryption", "rank", str(num_turns)]
        addresses = [bed.address_of(name) for name in NAMES]
        ranks = [
            bed.run(name, [*command, str(rank), *addresses], stdout=subprocess.PIPE)
            for rank, name in enumerate(NAMES)
        ]
        lines = ranks[0].communicate()[0].splitlines()
        if any(rank.wait() for rank in ranks):
            raise SystemExit("A rank failed. Its error is shown above.")
    for row in map(json.loads, lines):
        ratios = {f"to_{arm}": row["encrypted_ms"] / row[f"{arm}_ms"] for arm in ("plain", "gloo")}
        yield {"mbit": mbit or None, **row, **ratios}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--mbit", type=int, nargs="+", default=[100, 1000, 0], help="0: no limit")
    parser.add_argument("--turns", type=int, default=7)
    args = parser.parse_args()
    results = Results(args, [])
    for mbit in () if args.show else args.mbit:
        results.add(measure(mbit, args.turns))
    print_table("The time with encryption, and its ratios", results.measured, "mbit case")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["rank", num_turns, rank, *addresses]:
            run_rank(int(rank), int(num_turns), addresses)
        case _:
            main()
