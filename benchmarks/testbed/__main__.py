"""Check that this machine can emulate hosts, or remove what earlier testbeds left behind."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence

from benchmarks.testbed.figures import SECONDS, TOLERANCE, measure, table
from benchmarks.testbed.hosts import Host, sweep, testbed
from coterie.errors import CoterieError


def hosts_of(num: int, mbit: Sequence[float] | None, cores: Sequence[float] | None) -> list[Host]:
    """Create the hosts h1, h2 and so on, cycling through the given rates and cores.

    >>> [(host.name, host.mbit, host.cores) for host in hosts_of(3, [10, 5], None)]
    [('h1', 10, None), ('h2', 5, None), ('h3', 10, None)]
    """
    return [
        Host(
            f"h{i + 1}",
            cores[i % len(cores)] if cores else None,
            mbit[i % len(mbit)] if mbit else None,
        )
        for i in range(num)
    ]


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.testbed", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("sweep", help="remove testbeds whose owners have died")
    check = commands.add_parser("check", help="build a testbed and measure its limits")
    check.add_argument("--hosts", type=int, default=4)
    check.add_argument(
        "--mbit", type=float, nargs="+", help="cycled over the hosts; no limit by default"
    )
    check.add_argument(
        "--cores", type=float, nargs="+", help="cycled over the hosts; no limit by default"
    )
    check.add_argument(
        "--seconds", type=float, default=SECONDS, help="duration of each measurement"
    )
    check.add_argument("--tolerance", type=float, default=TOLERANCE)
    return parser


def main() -> int:
    """Run the command. Exit with 1 if a limit is not met, and with 2 if the testbed cannot be
    built.
    """
    args = make_parser().parse_args()
    try:
        if args.command == "sweep":
            removed = sweep()
            print(f"removed {', '.join(removed)}" if removed else "nothing was left behind")
            return 0
        with testbed(hosts_of(args.hosts, args.mbit, args.cores)) as environment:
            figures = measure(environment, args.seconds)
    except (CoterieError, TimeoutError) as error:
        print(error, file=sys.stderr)
        return 2
    print(table(figures, args.tolerance))
    print(
        f"load {os.getloadavg()[0]:.2f}, {os.cpu_count()} cores",
        *environment.reservations,
        sep="; ",
    )
    has_faults = any(figure.faults(args.tolerance) for figure in figures)
    return int(has_faults or bool(environment.reservations))


if __name__ == "__main__":
    sys.exit(main())
