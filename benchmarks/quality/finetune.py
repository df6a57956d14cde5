"""Simulates 500 steps of `coterie finetune` on one host and on four, with the real DistilGPT2.

The command writes the job with its default settings. The model learns to complete short lines of
Shakespeare, so that a CPU can compute every step. The costs are those of `benchmarks.quality`.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import torch
import yaml

from benchmarks.common.data import data_file
from benchmarks.common.report import Results, make_parser, print_table, select
from benchmarks.common.shakespeare import SOURCE
from benchmarks.pace.same_loss import train
from benchmarks.quality.clusters import cluster_for

MODEL = "distilbert/distilgpt2"
NUM_STEPS = 500
NUM_TRAINED = 589_824  # parameters of the default adapter
NUM_LINES = 2_200  # which give about two epochs
MIN_LINE_CHARACTERS = 36
NUM_PROMPT_WORDS = 3


def write_job(folder: Path, seed: int) -> dict[str, Any]:
    """Write the records into a folder, and return the job that `finetune` makes for them."""
    text = data_file("tinyshakespeare/input.txt", SOURCE).read_text()
    lines = [line.split() for line in text.splitlines() if len(line) >= MIN_LINE_CHARACTERS]
    with (folder / "lines.jsonl").open("w") as file:
        for words in lines[:NUM_LINES]:
            prompt, completion = words[:NUM_PROMPT_WORDS], words[NUM_PROMPT_WORDS:]
            record = {"prompt": " ".join(prompt), "completion": " ".join(completion)}
            print(json.dumps(record), file=file)
    options = [f"--steps={NUM_STEPS}", f"--seed={seed}", "--name=lines", "--dry-run"]
    command = [sys.executable, "-m", "coterie.cli", "finetune", MODEL, "lines.jsonl", *options]
    subprocess.run(command, cwd=folder, stdout=sys.stderr, check=True)
    job: dict[str, Any] = yaml.safe_load((folder / "lines.yaml").read_text())
    return job | {"root": str(folder)}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--seeds", nargs="+", type=int, default=[0, 1, 2])
    args = parser.parse_args()
    torch.set_num_threads(1)
    results = Results(args, [])
    for seed in () if args.show else args.seeds:
        if select(results.measured, seed=seed):
            continue
        with tempfile.TemporaryDirectory() as folder:
            job = write_job(Path(folder), seed)
            alone, group = (
                train(job, cluster_for(NUM_STEPS, job["batch"], NUM_TRAINED, "fast", num_hosts))
                for num_hosts in (1, 4)
            )
        row = {"model": MODEL, "seed": seed, "alone": alone, "group": group}
        row["gap_percent"] = 100 * (group["loss"] / alone["loss"] - 1)
        row["speedup"] = alone["run_s"] / group["run_s"]
        results.add([row])
    print_table("Four hosts against one", results.measured, "model", ["gap_percent", "speedup"])


if __name__ == "__main__":
    main()
