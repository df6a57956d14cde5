"""Compare federated fine-tuning with each guest alone, and with pooling their files.

Three guests have different instructions: maths problems (GSM8K), general tasks (Self-Instruct), and
census rows to convert to JSON (Adult). Every command has its defaults. The test records are not
used for training or for choosing the best weights.
"""

from __future__ import annotations

import gzip
import json
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks.common.data import data_file
from benchmarks.common.report import make_parser, print_table, progress

COTERIE = (sys.executable, "-m", "coterie.cli")
NUM_TRAIN, NUM_TEST = 100, 35
MAX_CHARS = 700


def instructions() -> dict[str, list[tuple[str, str]]]:
    def records(name: str, source: str) -> list[dict]:
        return [*map(json.loads, data_file(name, source).read_bytes().splitlines())]

    def as_json(row: list[str]) -> tuple[str, str]:
        text = f"A person of {row[0]} ({row[3]}, {row[5]}) works {row[12]} hours in {row[6]}."
        fields = {"age": int(row[0]), "job": row[6].lower(), "full_time": int(row[12]) >= 40}
        return f"Make a record. {text}", json.dumps({**fields, "income": row[14]})

    maths = records("gsm8k/train.jsonl", "GSM8K's train.jsonl")
    tasks = records("self-instruct/seed_tasks.jsonl", "Self-Instruct's seed_tasks.jsonl")
    census = gzip.decompress(data_file("adult/adult.data.gz", "UCI's Adult table").read_bytes())
    return {
        "maths": [(each["question"], each["answer"]) for each in maths],
        "general": [
            (f"{task['instruction']}\n{each['input']}".strip(), each["output"])
            for task in tasks
            for each in task["instances"]
        ],
        "census": [as_json(line.split(", ")) for line in census.decode().splitlines()[:2000]],
    }


def write_files(folder: Path, seed: int) -> list[str]:
    for name, pairs in (by_guest := instructions()).items():
        short = [pair for pair in dict.fromkeys(pairs) if sum(map(len, pair)) <= MAX_CHARS]
        drawn = random.Random(seed).sample(short, NUM_TRAIN + NUM_TEST)
        lines = [json.dumps({"prompt": prompt, "response": text}) + "\n" for prompt, text in drawn]
        (folder / f"{name}.jsonl").write_text("".join(lines[:NUM_TRAIN]))
        with (folder / "test.jsonl").open("a") as file:
            file.writelines(lines[NUM_TRAIN:])
    return [*by_guest]


def federate(folder: Path, finetune: list[str], names: list[str]) -> None:
    def start(*words: str) -> subprocess.Popen:
        return subprocess.Popen([*COTERIE, *words], cwd=folder, stdout=sys.stderr)

    processes = [start(*finetune, "--guests", ",".join(names), "--plain")]
    try:
        log = folder / "runs/federated/events.jsonl"
        while processes[0].poll() is None and not (log.exists() and "\n" in log.read_text()):
            time.sleep(1)
        endpoint = json.loads(log.read_text().splitlines()[0])["endpoint"]
        for name in names:
            options = f"--key runs/federated/{name}.guest.key --data {name}.jsonl --threads 1 --yes"
            processes.append(start("join", endpoint, *options.split()))
        if any(each.wait() for each in reversed(processes)):
            raise RuntimeError("The federation has failed.")
    finally:
        for each in processes:
            each.kill()


def measure(folder: Path, model: str, seed: int) -> list[dict]:
    def run(*words: str) -> dict:
        output = subprocess.check_output([*COTERIE, *words, "--json"], cwd=folder)
        return json.loads(output)

    def evaluate(name: str) -> float:
        loss = run("evaluate", name, "test.jsonl")["test_loss"]
        progress(f"{name} has the test loss {loss:.4f}")
        return loss

    names = write_files(folder, seed)
    finetune = ["finetune", model, "--seed", str(seed)]
    federate(folder, finetune, names)
    losses = {"base": evaluate(model), "federated": evaluate("federated")}
    for name, files in {"pooled": names, **{name: [name] for name in names}}.items():
        run(*finetune, *(f"{each}.jsonl" for each in files), "--name", name, "--no-compare")
        losses[name] = evaluate(name)
    starts = {"base": losses["base"], "best guest": min(losses[name] for name in names)}
    return [
        {"model": name, "test loss": loss}
        | {
            f"share of pooling's gain over the {key}": (start - loss) / (start - losses["pooled"])
            for key, start in starts.items()
        }
        for name, loss in losses.items()
    ]


def main() -> None:
    parser = make_parser(__doc__)
    parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct")
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    options = parser.parse_args()
    rows = []
    for seed in options.seeds:
        with tempfile.TemporaryDirectory() as folder:
            rows += measure(Path(folder), options.model, seed)
    print_table("Loss on the test records of all guests", rows, "model")


if __name__ == "__main__":
    main()
