"""Compare Coterie with plain TCP on links of 100 Mbit/s with latency. Needs root.

Hosts are 150 ms apart unless a figure says otherwise. Each baseline is measured on the same links,
directly before or after Coterie. The baseline of a time is the round trip, so its ratio counts
round trips. Times include computation, so those counts are upper bounds.

bandwidth: The first estimate that a training run logs for links of 4, 40 and 150 ms, against the
rate of plain TCP after its slow start.

weights: A machine that joins a server downloads 40 MB, as a whole model and as the layers of a
stage. Its time is the one that it prints. Plain TCP sends as many bytes on a new connection.

regroup-8, regroup-64: Connected peers on eight hosts form a new group, and gather one value from
each member. Of 64 peers, 57 share one host. The coordinator's messages are left out.

all-reduce: Four connected peers sum 100 kB, until the last of them has the result.

tokens: The time between the tokens of a response, from three stages that the server does not hold.

peers: A peer with a limit of 1,024 open files exchanges messages with 255 others on other hosts.
These do not connect to each other, because one machine cannot run all 32,640 links of the group.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from benchmarks.common.report import Results, Row, make_parser, print_table, progress, ratio
from benchmarks.network import commands, groups

# The parts that fork come first, because the others leave threads behind for a moment.
PARTS = {
    "regroup-8": partial(groups.regrouping, 8),
    "regroup-64": partial(groups.regrouping, 64),
    "all-reduce": groups.all_reduce,
    "peers": groups.many_peers,
    "bandwidth": commands.bandwidth,
    "weights": commands.weights,
    "tokens": commands.tokens,
}


def report(measured: Sequence[Row]) -> None:
    rows = [
        {
            "figure": row["figure"],
            "Coterie": row["ours"],
            "plain TCP": row["tcp"],
            "ratio": ratio(row["ours"], row["tcp"]),
        }
        for row in measured
    ]
    print_table("Coterie and plain TCP at 100 Mbit/s", rows, "figure")


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--parts", nargs="+", choices=list(PARTS), default=list(PARTS))
    parser.add_argument("--repeats", type=int, default=1)
    args = parser.parse_args()
    results = Results(args, [])
    for name, measure in PARTS.items():
        for _ in range(args.repeats if name in args.parts and not args.show else 0):
            progress(name)
            results.add(measure())
    report(results.measured)


if __name__ == "__main__":
    main()
