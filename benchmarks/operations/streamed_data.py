"""Compare the throughput of two hosts when the second receives its samples and when it has them.

Each host has one core, which the first also uses for serving samples. Runs alternate, and end
within the first epoch, so every sample is transferred. Both hosts have the pretrained model.
Throughput is measured from the first lease to the last report of training.
"""

from __future__ import annotations

import argparse
import json
import math
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from PIL import Image

from benchmarks.common.data import data_file
from benchmarks.common.images import clothes
from benchmarks.common.report import Results, Row, make_parser, print_table, select
from benchmarks.operations.second_machine import download_model, start_on
from benchmarks.training.language_model import GSM8K, MODELS
from coterie.runs.log.event_log import read
from tests.support.private_network import Host, private_network

NUM_IMAGES, NUM_STEPS = 8_000, 6


def images(folder: Path, scale: float) -> dict[str, Any]:
    train = clothes().train
    for number in range(round(scale * NUM_IMAGES)):
        path = folder / "clothes" / str(int(train.labels_N[number])) / f"{number}.png"
        path.parent.mkdir(parents=True, exist_ok=True)
        Image.fromarray(train.images_NHW[number, 0].numpy()).save(path)
    task = {"kind": "images", "train": "clothes", "classes": list("0123456789"), "holdout": 0.01}
    task |= {"size": [28, 28], "channels": 1}
    return {"task": task, "batch": 256, "until": {"epochs": 1}}


def fine_tuning(folder: Path, scale: float) -> dict[str, Any]:
    lines = data_file("gsm8k/train.jsonl", GSM8K).read_text().splitlines(keepends=True)
    (folder / "chats.jsonl").write_text("".join(lines[:400]))
    task = {"kind": "language_model", "model": MODELS["135M"], "train": "chats.jsonl"}
    return {
        "task": {**task, "validation": 0.005},
        "batch": 8,
        "until": {"steps": math.ceil(scale * NUM_STEPS)},
    }


WORKLOADS = {"images": images, "fine-tuning": fine_tuning}


def samples_per_s(first: Host, second: Host, name: str, is_streamed: bool) -> float:
    flag, root = ("--share-data", ".") if is_streamed else ("--no-share-data", second.home)
    run = start_on(0, first, "up", flag, "--name", name, "--strategy", "all-reduce", "job.yaml")
    address, key = run.await_output(r"coterie join (\S+) --key '?([^'\s]+)").groups()
    agent = start_on(1, second, "join", address, "--key", key, "--root", root)
    if agent.wait() or run.wait() or ("from the first machine" in agent.output) != is_streamed:
        raise SystemExit(run.output + agent.output)
    events = list(read(first.folder / "runs" / name / "events.jsonl"))
    work = select(events, kind="work")
    seconds = work[-1]["time_s"] - select(events, kind="block")[0]["time_s"]
    return sum(each["num_samples"] for each in work) / seconds


def measure(workload: str, args: argparse.Namespace) -> Iterator[Row]:
    with (
        TemporaryDirectory() as folder,
        private_network(Path(folder), "first", "second", mbit_per_s=args.mbit) as (first, second),
    ):
        if workload == "fine-tuning":
            first.env = second.env = {"HF_HUB_CACHE": download_model()[0]}
        WORKLOADS[workload](second.home, args.scale)
        job = {"name": "job", "optimizer": "torch.optim:AdamW", "agents": {"use_all": True}}
        (first.folder / "job.yaml").write_text(
            json.dumps(job | WORKLOADS[workload](first.folder, args.scale))
        )
        for repeat in range(args.repeats):
            speeds = {
                arm: samples_per_s(first, second, f"{arm}-{repeat}", arm == "streamed")
                for arm in ("streamed", "local")[:: (-1) ** repeat]
            }
            ratio = speeds["streamed"] / speeds["local"]
            yield {"workload": workload, "mbit": args.mbit, **speeds, "ratio": ratio}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=list(WORKLOADS))
    parser.add_argument("--mbit", type=int, default=1000)
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the length of a run")
    args = parser.parse_args()
    results = Results(args, [])
    for workload in () if args.show else args.workloads:
        results.add(measure(workload, args))
    print_table("Samples per second with streamed and local data", results.measured, "workload")


if __name__ == "__main__":
    main()
