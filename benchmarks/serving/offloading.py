"""Measure what a weak device gains by offloading requests, or the later layers of its model.

Three servers run on a device with 0.15 cores, and a machine with one core joins two of them. One
client
queries them in turn while the link is slow, then fast, and then cut. Needs root.
"""

from __future__ import annotations

import shlex
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from statistics import mean

from benchmarks.common.report import make_parser, print_table
from benchmarks.serving.load import send_load
from benchmarks.serving.throughput import our_server, train
from benchmarks.testbed import Bed, Host, testbed
from coterie.serving.http.access import Access

DEVICE_CORES, SLOW_MBIT, FAST_MBIT = 0.15, 4, 100
ARMS = {"the device alone": "", "--listen": "1", "--listen --stages auto": "auto"}


def start(bed: Bed, folder: Path, stages: str) -> tuple[Iterator[str], int, bytes]:
    """Start a server on the device, and return its output, its port and a request."""
    token, host = Access.choose("", folder / "token").token, bed.address_of("device")
    command, port, request = our_server("camera", folder, {"Authorization": f"Bearer {token}"})
    command += ["--host", host, "--token-file", str(folder / "token")]
    command += ["--listen", f"{host}:0", "--stages", stages] if stages else []
    lines = bed.run("device", command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT).stdout
    assert lines is not None
    next(line for line in lines if line.startswith("Serving "))
    return lines, port, request


def join(bed: Bed, folder: Path, lines: Iterator[str]) -> None:
    """Run the join command that the server prints, and wait until the machine is ready."""
    _, *words = shlex.split(next(line for line in lines if "coterie join" in line))
    words += ["--name", "cloud", "--root", str(folder), "--threads", "1"]
    bed.run("cloud", [sys.executable, "-m", "coterie.cli", *words], stdout=subprocess.DEVNULL)
    print(next(line for line in lines if "cloud" in line and " ready" in line), end="", flush=True)


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--turns", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=1.5)
    options = parser.parse_args()
    hosts = [Host("device"), Host("cloud", cores=1.0, mbit=SLOW_MBIT)]
    with tempfile.TemporaryDirectory() as name, testbed(hosts) as bed:
        train("camera", folder := Path(name))
        servers = {}
        for arm, stages in ARMS.items():
            # It profiles the device at start-up, so the quota must apply by then.
            if stages == "auto":
                bed.change("device", cores=DEVICE_CORES)
            lines, *servers[arm] = start(bed, folder, stages)
            if stages:
                join(bed, folder, lines)

        def ask_all(link: str) -> None:
            rows = []
            for arm in [*ARMS] * options.turns:
                load = send_load(*servers[arm], 1, options.seconds, bed.address_of("device"))
                failed = load.num_failed + load.num_refused
                rows.append({"arm": arm, "ms": 1e3 * mean(load.latencies_s), "failed": failed})
            print_table(f"Mean latency with the link at: {link}", rows, "arm")

        ask_all(f"{SLOW_MBIT} Mbit/s")
        bed.change("cloud", mbit=FAST_MBIT)
        ask_all(f"{FAST_MBIT} Mbit/s")
        bed.cut("cloud")
        ask_all("cut")


if __name__ == "__main__":
    main()
