"""Measure what failures cost in Coterie, torchft and torchrun.

Faults are injected at seeded random times into real runs with three agents. The parts `kills` and
`peers` are interleaved. The parts `cut`, `stop`, `goodput` and `heartbeats` need root.

`pauses_s` is how long the other agents stood still, and `back_s` is the time until the affected
agent trained again. Goodput is relative to a run without faults, and `net` corrects it for absent
agents.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from benchmarks.common.report import Results, Row, make_parser, print_table, progress, select
from benchmarks.faults import network_faults, peer_faults, process_faults

PARTS = ("kills", "peers", "coordinator", "spare", "cut", "stop", "goodput", "heartbeats")
KILLS_A_RUN = 9  # each of the three agents is restarted at most three times
COORDINATOR_KILLS_A_RUN = 3  # the coordinator's limit of restarts
PEERS = ("torchft_manager", "torchft_ddp", "torchrun_ddp")

Found = Iterator[dict[str, Any]]


def split(num: int, parts: int) -> list[int]:
    """Split an integer into parts that are as equal as possible.

    >>> split(10, 4), split(2, 3)
    ([3, 3, 2, 2], [1, 1, 0])
    """
    return [num // parts + (part < num % parts) for part in range(parts)]


def kills_and_peers(args: argparse.Namespace, folder: Path) -> Found:
    ours = split(args.kills, -(-args.kills // KILLS_A_RUN)) if "kills" in args.parts else []
    with_peers = "peers" in args.parts
    num_rounds = max(len(ours), args.seeds if ours else 0, 3 if with_peers else 0)
    theirs = {peer: split(getattr(args, peer), num_rounds) for peer in PEERS if with_peers}
    for number in range(num_rounds):
        arms: list[tuple[str, int]] = [("kills", ours[number])] if number < len(ours) else []
        arms += [("free", 0)] if ours and number < args.seeds else []
        arms += [(peer, nums[number]) for peer, nums in theirs.items() if nums[number]]
        first = number % max(1, len(arms))
        for arm, num in [*arms[first:], *arms[:first]]:
            progress(f"round {number + 1} of {num_rounds}: {arm}")
            if arm in PEERS:
                for each in peer_faults.kills(
                    arm, args.peers_python, folder, number, num, progress
                ):
                    yield {"part": "peers", **each}
            else:
                yield from process_faults.kills(folder, number, num, args.steps)


def measured(args: argparse.Namespace, folder: Path) -> Found:
    parts = args.parts
    if "kills" in parts or "peers" in parts:
        yield from kills_and_peers(args, folder)
    if "coordinator" in parts:
        num_runs = -(-args.coordinator_kills // COORDINATOR_KILLS_A_RUN)
        for seed, num in enumerate(split(args.coordinator_kills, num_runs)):
            yield from process_faults.coordinator(folder, seed, num)
    if "spare" in parts:
        num_runs = -(-args.warm // KILLS_A_RUN)
        for seed, num in enumerate(split(args.warm, num_runs)):
            yield from process_faults.spare(folder, seed, num, spares=1)
        yield from process_faults.spare(folder, num_runs, args.cold, spares=0)
    if "cut" in parts or "stop" in parts:
        kinds = [kind for kind in ("cut", "stop") if kind in parts]
        yield from network_faults.silences(folder, kinds, args.cuts, args.cut_s, args.stop_s)
    if "goodput" in parts:
        yield from network_faults.goodput(
            folder, args.goodput_minutes, args.fault_every_s, args.seed
        )
    if "heartbeats" in parts:
        yield from network_faults.heartbeats(folder, args.heartbeat_s)


def parse_args() -> argparse.Namespace:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=PARTS)
    parser.add_argument("--kills", type=int, default=50, help="agents to kill, over several runs")
    parser.add_argument("--seeds", type=int, default=3, help="baseline runs without faults")
    parser.add_argument("--steps", type=int, default=2000, help="steps per run")
    parser.add_argument("--torchft-manager", type=int, default=10, help="kills")
    parser.add_argument("--torchft-ddp", type=int, default=5, help="kills")
    parser.add_argument("--torchrun-ddp", type=int, default=3, help="kills")
    parser.add_argument("--coordinator-kills", type=int, default=10)
    parser.add_argument("--warm", type=int, default=10, help="kills with a warm spare")
    parser.add_argument("--cold", type=int, default=3, help="kills without a spare")
    parser.add_argument("--cuts", type=int, default=3, help="number of cuts, and of stops")
    parser.add_argument("--cut-s", type=float, default=20.0)
    parser.add_argument("--stop-s", type=float, default=8.0)
    parser.add_argument("--goodput-minutes", type=float, default=10.0)
    parser.add_argument("--fault-every-s", type=float, default=30.0)
    parser.add_argument("--heartbeat-s", type=float, default=60.0)
    parser.add_argument(
        "--seed", type=int, default=0, help="seed of the faults in the goodput part"
    )
    parser.add_argument("--peers-python", default=sys.executable, help="a Python with torchft")
    return parser.parse_args()


def report(rows: Sequence[Row]) -> None:
    kills = [{**row, "arm": "coterie"} for row in select(rows, part="kills")]
    recovery = ("survived", "pauses_s", "back_s")
    print_table("An agent is killed", [*kills, *select(rows, part="peers")], "arm", recovery)
    print_table("Replacing an agent", select(rows, part="spare"), "spares", recovery)
    print_table("The coordinator is killed", select(rows, part="coordinator"), "", recovery)
    silences = [row for row in select(rows, part="silence") if "kind" in row]
    print_table("Cut links and stopped agents", silences, "kind", ("suspected_s", *recovery))
    print_table("Goodput under faults", select(rows, part="goodput"), "", ("gross", "net"))
    states = [row["states"] for row in select(rows, part="heartbeats") if "states" in row]
    print_table("False alarms on saturated links", states, "", ("suspected", "lost"))
    print_table("Final loss", select(rows, part="run"), "arm", ("code", "test_loss", "step_s"))
    audited = [
        {**row, "recounted": row["recount"]["lost"] + row["recount"]["repeated"]}
        for row in rows
        if "recount" in row
    ]
    print_table("Samples lost or repeated", audited, "part", ("lost", "repeated", "recounted"))
    print_table("Failed runs", [row for row in rows if "failed" in row], "part", ["failed"])


def main() -> None:
    args = parse_args()
    results = Results(args, [])
    if not args.show:
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that children are stopped
        with tempfile.TemporaryDirectory(prefix="coterie-faults-") as name:
            results.add(measured(args, Path(name)))
    report(results.measured)


if __name__ == "__main__":
    main()
