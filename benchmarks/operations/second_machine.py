"""Measure how soon an empty host helps with `coterie finetune --invite`, and by how much.

Each host has one core. The second host has no code, data, cache or access to the Hub, and joins by
the code once the first host is ready. The runs alternate with runs of the first host alone. The
time that the bytes need is that of a plain TCP transfer of the model's weights on the same link.
"""

from __future__ import annotations

import argparse
import os
import time
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.common.data import data_file
from benchmarks.common.report import Results, Row, make_parser, print_table, select
from benchmarks.training.language_model import GSM8K, MODELS
from coterie.runs.log.event_log import read
from tests.support.private_network import Command, Host, private_network

RECEIVER = """
import socket, time
server = socket.create_server(("", 7001))
print("listening")
connection, began_s = server.accept()[0], time.time()
while connection.recv(1 << 20): pass
print("took", time.time() - began_s, "s")
"""
SENDER = "import socket; socket.create_connection(({!r}, 7001)).sendfile(open({!r}, 'rb'))"


def transfer_s(first: Host, second: Host, file: str) -> float:
    receiver = second.python("-c", RECEIVER)
    receiver.await_output("listening")
    first.python("-c", SENDER.format(second.address, file))
    return float(receiver.await_output(r"took (\S+) s")[1])


def start_on(core: int, host: Host, *words: object) -> Command:
    command = host.start(*words)
    os.sched_setaffinity(command.process.pid, {sorted(os.sched_getaffinity(0))[core]})
    return command


def finetune(first: Host, second: Host | None, args: argparse.Namespace) -> Row:
    name, invite = ("together", ["--invite"]) if second else ("alone", [])
    options = ["--name", name, "--steps", args.steps, "--validation", 0.01, *invite]
    began_s, row = time.time(), {}
    run = start_on(0, first, "finetune", MODELS["135M"], "chats.jsonl", *options)
    if second:
        code = run.await_output(r"coterie join ([0-9]+-[a-z-]+)")[1]
        run.await_output(r"ready +agent-0")
        joined_s = time.time()
        start_on(1, second, "join", code)
    if run.wait():
        raise SystemExit(run.output)
    events = list(read(first.folder / "runs" / name / "events.jsonl"))
    if second:
        blocks = [b for b in select(events, kind="block") if second.name in b["shares"]]
        row["first_step_s"] = blocks[0]["time_s"] - joined_s if blocks else None
        row["plan"] = select(events, kind="decision")[-1]["chosen"]["strategy"]
    start = (select(events, kind="block") or select(events, kind="run"))[0]
    scores = select(events, kind="scores")[-1]
    row[f"{name} training_s"] = scores["time_s"] - start["time_s"]
    row[f"{name} whole_s"] = time.time() - began_s
    return row | {f"{name} loss": scores["metrics"]["test_loss"]}


def download_model() -> tuple[str, str]:
    """Download the model for the offline hosts, and return the cache and the weights file."""
    from huggingface_hub import constants, hf_hub_download
    from transformers import AutoTokenizer

    AutoTokenizer.from_pretrained(MODELS["135M"])
    return constants.HF_HUB_CACHE, hf_hub_download(MODELS["135M"], "model.safetensors")


def measure(mbit: int, args: argparse.Namespace) -> Iterator[Row]:
    cache, weights = download_model()
    lines = data_file("gsm8k/train.jsonl", GSM8K).read_text().splitlines(keepends=True)
    for repeat in range(args.repeats):
        with (
            TemporaryDirectory() as folder,
            private_network(Path(folder), "first", "second", mbit_per_s=mbit) as (first, second),
        ):
            first.env["HF_HUB_CACHE"] = cache
            second.hide(Path(cache))
            (first.folder / "chats.jsonl").write_text("".join(lines[:800]))
            row = {"mbit": mbit, "bytes_s": transfer_s(first, second, weights)}
            for helper in (second, None)[:: (-1) ** repeat]:
                row |= finetune(first, helper, args)
        for part in ("training", "whole"):
            row[f"{part} speed-up"] = row[f"alone {part}_s"] / row[f"together {part}_s"]
        yield row


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--mbit", type=int, nargs="+", default=[100, 1000])
    parser.add_argument("--steps", type=int, default=16)
    parser.add_argument("--repeats", type=int, default=2)
    args = parser.parse_args()
    results = Results(args, [])
    for mbit in () if args.show else args.mbit:
        results.add(measure(mbit, args))
    print_table("A second host that joins with nothing but Coterie", results.measured, "mbit")


if __name__ == "__main__":
    main()
