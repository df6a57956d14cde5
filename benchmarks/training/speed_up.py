"""Time whole commands on several hosts, and on the fastest of them alone. Needs root.

The first host has the model and the data. The others are empty, and join as soon as `--invite`
shows their code. In the arm `side-by-side`, equal hosts each run the whole command by themselves.
That shows how much the hosts of this one machine slow each other down, which limits any speed-up.
A turn's number is its seed.
"""

from __future__ import annotations

import argparse
import csv
import os
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from statistics import median

from benchmarks.common.data import GSM8K, data_file
from benchmarks.common.report import Results, Row, make_parser, print_table, progress, ratio, select
from benchmarks.common.shakespeare import SOURCE
from benchmarks.testbed import Host, IsolatedBed, Program, isolated_bed
from coterie.runs.log.event_log import read


def write_chats(folder: Path, num: int) -> None:
    lines = data_file("gsm8k/train.jsonl", GSM8K).read_text().splitlines(keepends=True)
    (folder / "chats.jsonl").write_text("".join(lines[:num]))


def write_speeches(folder: Path, num: int) -> None:
    """Write the speeches of the characters who speak most. Their lengths differ widely."""
    text = data_file("tinyshakespeare/input.txt", SOURCE).read_text()
    rows = [each.strip().split(":\n", 1) for each in text.split("\n\n") if ":\n" in each]
    speakers = dict(Counter(speaker for speaker, _ in rows).most_common(num))
    with (folder / "speeches.csv").open("w", newline="") as file:
        csv.writer(file).writerows([("speaker", "text"), *(r for r in rows if r[0] in speakers)])


def write_clothes(folder: Path, num: int) -> None:
    from PIL import Image

    from benchmarks.common.images import clothes

    images = clothes().train
    for number in range(num):
        place = folder / "clothes" / str(int(images.labels_N[number]))
        place.mkdir(parents=True, exist_ok=True)
        Image.fromarray(images.images_NHW[number, 0].numpy()).save(place / f"{number}.png")


@dataclass(frozen=True)
class Workload:
    model: str
    command: str
    write_data: Callable[[Path, int], None]
    size: int


CHATS = "finetune {} chats.jsonl --steps "
SPEECHES = "train speeches.csv --label speaker --model {} --epochs 3"
CLOTHES = "train clothes --model {} --epochs 3"
WORKLOADS = {
    "SmolLM2": Workload("HuggingFaceTB/SmolLM2-135M-Instruct", CHATS + "24", write_chats, 800),
    "MiniLM": Workload("sentence-transformers/all-MiniLM-L6-v2", SPEECHES, write_speeches, 12),
    "ResNet-50": Workload("microsoft/resnet-50", CLOTHES, write_clothes, 300),
    # Coterie was not tuned on this model.
    "DistilGPT2": Workload("distilbert/distilgpt2", CHATS + "90", write_chats, 800),
}


def hosts(*cores: float, mbit: float = 1000, round_trip_s: float = 0.0) -> list[Host]:
    return [Host(f"host{n}", each, mbit, delay_s=round_trip_s / 4) for n, each in enumerate(cores)]


CLUSTERS = {
    "two": hosts(1, 1),
    "four": hosts(0.5, 0.5, 0.5, 0.5),
    "unequal": hosts(1, 0.5, 0.25),
    "unequal-slow": hosts(1, 0.5, 0.25, mbit=100, round_trip_s=0.01),
    "useless": [*hosts(1), Host("host1", 0.1, 20)],
}


def install(bed: IsolatedBed, host: str, workload: Workload) -> None:
    from huggingface_hub import snapshot_download

    files = ["*.json", "*.txt", "model.safetensors"]
    cached = Path(snapshot_download(workload.model, allow_patterns=files)).parents[1]
    shutil.copytree(cached, bed.home(host) / ".cache/huggingface/hub" / cached.name, symlinks=True)
    workload.write_data(bed.folder(host), workload.size)


def start(bed: IsolatedBed, name: str, line: str) -> Program:
    """Pin a command to its host's core, because a quota alone lets it move and lose its caches."""
    earlier = [*bed.hosts.values()][: [*bed.hosts].index(name)]
    core = sorted(os.sched_getaffinity(0))[int(sum(host.cores for host in earlier))]
    return bed.start(name, f"taskset -c {core} {line}")


def time_command(
    bed: IsolatedBed, names: Sequence[str], workload: Workload, turn: int, keep: Path | None
) -> Row:
    first, *others = names
    line = f"coterie {workload.command.format(workload.model)} --name run --seed {turn}"
    began_s = time.monotonic()
    programs = [run := start(bed, first, line + " --invite" * bool(others))]
    programs += [start(bed, name, f"coterie join {run.unused_code()}") for name in others]
    if run.process.wait():
        raise SystemExit(run.text())
    whole_s = time.monotonic() - began_s
    folder = bed.folder(first) / "runs" / "run"
    if keep:
        shutil.copytree(folder, keep, ignore=shutil.ignore_patterns("*.safetensors", "checkpoints"))
        lines = sorted((s, n, t) for n, p in zip(names, programs, strict=True) for s, t in p.lines)
        (keep / "output.txt").write_text(
            "".join(f"{s - began_s:.1f} {n} {t}\n" for s, n, t in lines)
        )
    events = list(read(folder / "events.jsonl"))
    stated = run.expect(r"(\d+\.\d+) times as fast")
    return {
        "cores": bed.hosts[first].cores,
        "whole_s": whole_s,
        "cpu_s": [bed.cpu_seconds(name) for name in names],
        "stated": stated and float(stated[1]),
        "loss": min(each["metrics"]["test_loss"] for each in select(events, kind="scores")),
        "accuracy": select(events, kind="scores")[-1]["metrics"].get("accuracy"),
    }


def measure(
    name: str, cluster: str, arm: str, turn: int, args: argparse.Namespace
) -> Iterator[Row]:
    workload = WORKLOADS[name]
    names = [host.name for host in CLUSTERS[cluster]]
    groups = {"alone": [names[:1]], "together": [names]}.get(arm, [[each] for each in names])
    with isolated_bed(CLUSTERS[cluster]) as bed, ThreadPoolExecutor(len(groups)) as threads:
        for group in groups:
            install(bed, group[0], workload)

        def run(number: int, group: list[str]) -> Row:
            keep = args.keep and args.keep / f"{name}-{cluster}-{arm}-{number}"
            row = {"workload": name, "cluster": cluster, "arm": arm, "turn": number}
            return row | time_command(bed, group, workload, number, keep)

        yield from threads.map(run, range(turn, turn + len(groups)), groups)


def compared(rows: Sequence[Row]) -> Iterator[Row]:
    """Divide the median time of one such host by that of each run on several hosts."""
    for row in select(rows, arm="together"):
        same = select(rows, workload=row["workload"], cores=row["cores"])
        gains = {}
        for arm in ("alone", "side-by-side"):
            times_s = [each["whole_s"] for each in select(same, arm=arm)]
            gains[f"against {arm}"] = ratio(median(times_s) if times_s else None, row["whole_s"])
        yield {key: row[key] for key in ("workload", "cluster", "stated")} | gains


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    arms = ["alone", "together", "side-by-side"]
    parser.add_argument("--workloads", nargs="+", choices=WORKLOADS, default=[*WORKLOADS])
    parser.add_argument("--clusters", nargs="+", choices=CLUSTERS, default=["two"])
    parser.add_argument("--arms", nargs="+", choices=arms, default=arms[:2])
    parser.add_argument("--turns", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--keep", type=Path, help="copy each run's log and output to this folder")
    args = parser.parse_args()
    results = Results(args, [])
    cases = product(args.turns, args.workloads, args.clusters)
    for turn, name, cluster in () if args.show else cases:
        for arm in args.arms[:: (-1) ** turn]:
            progress(f"{name}, {cluster}, {arm}, turn {turn}")
            results.add(measure(name, cluster, arm, turn, args))
    columns = ["whole_s", "cpu_s", "loss", "accuracy"]
    print_table("Whole commands", results.measured, "workload cluster arm", columns)
    print_table("Speed-up", compared(results.measured), "workload cluster")


if __name__ == "__main__":
    main()
