"""Compare the time to save a large state with the time that its necessary bytes need.

    hosts     The final save of 22 million parameters, from three hosts at 200 Mbit/s each.
    one-link  The same, but the coordinator's own link also has 200 Mbit/s.
    adapter   Like one-link, with 10 MB of parameters at 20 Mbit/s.
    best      The best weights of distilgpt2 from a local agent, while training continues.

A save lasts from the evaluation until its files are on the disk. The necessary bytes of a final
save are the distinct blocks in its files. Right after each run, plain TCP connections send as many
bytes over the same links into files. Best weights are compared with a plain write of their file.
`pause_s` is the pause of training, and `copy_s` is a plain copy of one agent's files in memory.

The cases with hosts need root, and `best` needs transformers.
"""

from __future__ import annotations

import hashlib
import json
import math
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import numpy as np
import yaml
from safetensors.numpy import load_file

from benchmarks import ROOT
from benchmarks.common.report import Results, Row, make_parser, print_table, progress, select
from benchmarks.testbed import Bed, Host, testbed
from coterie.runs.log.event_log import follow

TASK = "benchmarks.training.large_state_task"
COTERIE = [sys.executable, "-m", "coterie.cli"]
AGENTS, COORDINATOR = ("h0", "h1", "h2"), "main"
TIMEOUT_S = 300.0
BLOCK_SIZE = 1 << 12  # values
SEND = """import socket, sys
with socket.create_connection((sys.argv[1], int(sys.argv[2]))) as link:
    link.recv(1)
    link.sendall(bytes(int(sys.argv[3])))
"""
RECEIVE = """import concurrent.futures, os, socket, sys, tempfile, time
def store(link):
    link.send(b"x")
    with tempfile.TemporaryFile() as file:
        file.writelines(iter(lambda: link.recv(1 << 20), b""))
        file.flush()
        os.fsync(file.fileno())
server = socket.create_server((sys.argv[1], 0))
print(server.getsockname()[1], flush=True)
links = [server.accept()[0] for _ in range(int(sys.argv[2]))]
began_s = time.monotonic()
list(concurrent.futures.ThreadPoolExecutor(len(links)).map(store, links))
print(time.monotonic() - began_s)
"""


class Case(NamedTuple):
    width: int
    mbit: float
    coordinator_mbit: float | None


CASES = {
    "hosts": Case(2096, 200.0, None),
    "one-link": Case(2096, 200.0, 200.0),
    "adapter": Case(700, 20.0, 20.0),
}


def train(folder: Path, fields: dict[str, Any], bed: Bed | None = None) -> Iterator[Row]:
    """Run a job to its end, and yield its events as they are logged."""
    job = {"name": "run", "root": str(ROOT), "checkpoint_every_s": 1e6, **fields}
    job["optimizer"] = {"call": "torch.optim:Adam", "with": {"lr": 1e-5, "fused": True}}
    (folder / "job.yaml").write_text(yaml.safe_dump(job))
    with ExitStack() as stack:
        log = stack.enter_context((folder / "output.log").open("w"))

        def start(host: str, *arguments: object) -> subprocess.Popen[str]:
            argv = [*COTERIE, *map(str, arguments)]
            if bed is None:
                program = subprocess.Popen(argv, stdout=log, stderr=log, text=True)
            else:
                program = bed.run(host, argv, stdout=log, stderr=log)
            stack.callback(program.wait)
            stack.callback(program.terminate)
            return program

        main = start(COORDINATOR, "train", folder / "job.yaml", "--runs", folder, "--plain")
        until_s = time.monotonic() + TIMEOUT_S
        for event in follow(
            folder / "run/events.jsonl",
            until=lambda: main.poll() is not None or time.monotonic() > until_s,
        ):
            for name in AGENTS if bed and event["kind"] == "run" else ():
                options = ["--key", folder / "run/join.key", "--root", ROOT, "--threads", 1]
                start(name, "join", event["endpoint"], "--name", name, *options)
            yield event
        if time.monotonic() > until_s or main.wait():
            raise RuntimeError(f"The run failed:\n{(folder / 'output.log').read_text()[-3000:]}")


def necessary_bytes(checkpoint: Path, best: Path) -> int:
    """Return the size of all distinct blocks. Flat vectors are split into their parameters."""
    shapes = json.loads((checkpoint / "meta.json").read_text())["meta"]["layout"]["shapes"]
    stops, sizes_bytes = np.cumsum([math.prod(shape) for shape in shapes]), {}
    for path in (best, *checkpoint.rglob("*.safetensors")):
        for tensor in load_file(path).values():
            for part in np.split(tensor, stops) if tensor.shape == (stops[-1],) else [tensor]:
                for block in np.split(part.ravel(), range(BLOCK_SIZE, part.size, BLOCK_SIZE)):
                    sizes_bytes[hashlib.sha256(block.data).digest()] = block.nbytes
    return sum(sizes_bytes.values())


def plain_upload_s(bed: Bed, senders: Sequence[str], num_bytes: int) -> float:
    address = bed.address_of(COORDINATOR)
    argv = [sys.executable, "-c", RECEIVE, address, str(len(senders))]
    output = bed.run(COORDINATOR, argv, stdout=subprocess.PIPE).stdout
    assert output is not None
    port = output.readline().strip()
    for name in senders:
        bed.run(name, [sys.executable, "-c", SEND, address, port, str(num_bytes // len(senders))])
    return float(output.readline())


def plain_copy_and_write_s(path: Path) -> tuple[float, float]:
    data = np.fromfile(path, np.uint8)
    began_s = time.monotonic()
    copy = data.copy()
    copied_s = time.monotonic()
    with path.with_suffix(".plain").open("wb") as file:
        file.write(copy.data)
        file.flush()
        os.fsync(file.fileno())
    times_s = copied_s - began_s, time.monotonic() - copied_s
    path.with_suffix(".plain").unlink()
    return times_s


def final_save(folder: Path, case: Case, strategy: str) -> Row:
    hosts = [Host(name, None, case.mbit) for name in AGENTS]
    with testbed([Host(COORDINATOR, None, case.coordinator_mbit), *hosts]) as bed:
        if bed.links.unshaped:
            raise SystemExit(f"Links cannot be limited: {bed.links.unshaped}. Use --cases best.")
        model = {"call": f"{TASK}:network", "with": {"width": case.width}}
        job = {
            "task": {"model": model, "train": f"{TASK}:vectors", "test": f"{TASK}:vectors"},
            "batch": 24,
            "strategy": strategy,
            "until": {"epochs": 1},
            "agents": {"local": 0, "remote": len(AGENTS), "use_all": True, "join_timeout_s": 120},
            "listen": f"{bed.address_of(COORDINATOR)}:0",
        }
        last = {event["kind"]: event for event in train(folder, job, bed)}
        received_bytes = bed.bytes()[COORDINATOR].received_bytes
        checkpoint = Path(last["checkpoint"]["path"])
        num_bytes = necessary_bytes(checkpoint, Path(last["best"]["path"]))
        states = sorted(checkpoint.glob("state/*"))
        plain_s = plain_upload_s(bed, [path.stem for path in states], num_bytes)
    ended_s = max(last["checkpoint"]["time_s"], last["best"]["time_s"])
    return {
        "save_s": ended_s - last["scores"]["time_s"],
        "plain_s": plain_s,
        "pause_s": last["checkpoint"]["pause_s"],
        "copy_s": plain_copy_and_write_s(states[0])[0],
        "necessary_mb": num_bytes / 1e6,
        "sent_mb": received_bytes / 1e6,
        "stored_mb": last["checkpoint"]["num_bytes"] / 1e6,
        "write_s": last["checkpoint"]["seconds"],
        "strategy": json.loads((checkpoint / "meta.json").read_text())["meta"]["strategy"],
    }


def best_weights(folder: Path, strategy: str) -> Row:
    model = {"call": f"{TASK}:NextToken", "with": {"log": str(folder / "pauses")}}
    job = {
        "task": {"model": model, "train": f"{TASK}:tokens", "test": f"{TASK}:tokens"},
        "batch": 2,
        "strategy": strategy,
        "until": {"epochs": 4},
        "agents": {"local": 2},
    }
    events = list(train(folder, job))
    scored_s = {event["steps"]: event["time_s"] for event in select(events, kind="scores")}
    written = select(events, kind="best")[:-1]  # The last ones share the disk with the checkpoint.
    path = Path(written[0]["path"])
    copy_s, plain_s = np.median([plain_copy_and_write_s(path) for _ in written], axis=0)
    return {
        "save_s": median(event["time_s"] - scored_s[event["step"]] for event in written),
        "plain_s": plain_s,
        "pause_s": median(map(float, (folder / "pauses").read_text().split()[-len(written) :])),
        "copy_s": copy_s,
        "stored_mb": path.stat().st_size / 1e6,
    }


def measure(cases: Sequence[str], strategy: str) -> Iterator[Row]:
    for case in cases:
        progress(case)
        with TemporaryDirectory() as name:
            if case in CASES:
                row = final_save(Path(name), CASES[case], strategy)
            else:
                row = best_weights(Path(name), strategy)
        yield {"case": case, "of_plain": row["save_s"] / row["plain_s"], **row}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--cases", nargs="+", choices=[*CASES, "best"], default=["hosts", "best"])
    parser.add_argument("--repeats", type=int, default=2)
    parser.add_argument("--strategy", default="auto")
    args = parser.parse_args()
    results = Results(args, [])
    if not args.show:
        results.add(measure(args.cases * args.repeats, args.strategy))
    print_table("Saving a large state", results.measured, "case")


if __name__ == "__main__":
    main()
