"""Time whole `coterie predict` commands against other programs, and measure their peak memory."""

from __future__ import annotations

import argparse
import csv
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import chdir
from itertools import cycle, islice, product
from pathlib import Path

import numpy as np

from benchmarks.common.data import GSM8K, data_file
from benchmarks.common.report import Results, Row, make_parser, print_table, progress
from benchmarks.common.shakespeare import SOURCE

PREDICT = (sys.executable, "-m", "coterie.cli", "predict")
PEER = (sys.executable, "-P", Path(__file__).with_name("peers") / "batch.py")
ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
CHAT_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MAX_TOKENS = 96
# A child inherits the peak memory of its parent, so a small process starts the command.
PEAK = """import resource, subprocess, sys
subprocess.run(sys.argv[1:], check=True)
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)"""


def run(*command: object) -> tuple[float, float]:
    """Return a command's seconds and its peak memory in MB."""
    began_s = time.monotonic()
    words = [sys.executable, "-c", PEAK, *map(str, command)]
    if (done := subprocess.run(words, capture_output=True, text=True)).returncode:
        raise SystemExit(done.stderr)
    return time.monotonic() - began_s, int(done.stdout.split()[-1]) / 1000


def compare(ours: list[object], peers: dict[str, list[object]], turn: int) -> Iterator[Row]:
    commands = {"": [*PREDICT, *ours]} | {name: [*PEER, *words] for name, words in peers.items()}
    found = {name: run(*commands[name]) for name in [*commands][:: (-1) ** turn]}
    own_s, own_mb = found.pop("")
    for name, (seconds, mb) in found.items():
        figures = {"own_s": own_s, "peer_s": seconds, "own_mb": own_mb, "peer_mb": mb}
        yield {"model": ours[0], "peer": name, "speed": seconds / own_s, **figures}


def write_corpus(path: Path, num_rows: int, max_characters: int | None = None) -> None:
    """Write Shakespeare's speeches, whose lengths differ widely."""
    import pandas

    speeches = data_file("tinyshakespeare/input.txt", SOURCE).read_text().split("\n\n")
    speeches = [each[:max_characters] for each in speeches]
    np.random.default_rng(0).shuffle(speeches)
    table = pandas.DataFrame({"id": range(num_rows), "text": [*islice(cycle(speeches), num_rows)]})
    if path.suffix == ".jsonl":
        table.to_json(path, orient="records", lines=True)
    else:
        (table.to_csv if path.suffix == ".csv" else table.to_parquet)(path, index=False)


def texts(turn: int, args: argparse.Namespace) -> Iterator[Row]:
    write_corpus(data := Path("corpus.parquet"), 4000)
    peers = {name: [name, ENCODER, data, name] for name in ("sentence_transformers", "daft")}
    for row in compare([ENCODER, data, "--out", "own.npy"], peers, turn):
        difference = abs(np.load("own.npy") - np.load(f"{row['peer']}.npy")).max()
        yield {**row, "difference": float(difference)}


def images(turn: int, args: argparse.Namespace) -> Iterator[Row]:
    from PIL import Image
    from sklearn.datasets import load_sample_images

    Path("photos").mkdir()
    photos, random = load_sample_images().images, np.random.default_rng(0)
    for number in range(args.images):
        top, left = random.integers(0, (127, 240))
        crop = photos[number % 2][top : top + 300, left : left + 400]
        Image.fromarray(crop).save(f"photos/{number:04}.jpg")
    given = args.image_model, "photos"
    peers = {f"pipeline, batch {n}": ["pipeline", *given, "peer.json", n] for n in args.batches}
    for row in compare([*given, "--out", "own.csv"], peers, turn):
        own = csv.DictReader(Path("own.csv").read_text().splitlines())
        pairs = [*zip(own, json.loads(Path("peer.json").read_text()), strict=True)]
        difference = max(abs(float(a["probability"]) - b["score"]) for a, b in pairs)
        equal = np.mean([a["prediction"] == b["label"] for a, b in pairs])
        yield {**row, "difference": difference, "equal": equal}


def prompts(turn: int, args: argparse.Namespace) -> Iterator[Row]:
    lines = data_file("gsm8k/train.jsonl", GSM8K).read_text().splitlines()[: args.prompts]
    records = (json.dumps({"prompt": json.loads(line)["question"]}) for line in lines)
    (data := Path("prompts.jsonl")).write_text("\n".join(records))
    peers = {"llama.cpp": ["llama_cpp", args.gguf, data, "peer.json", args.server, MAX_TOKENS]}
    ours = [CHAT_MODEL, data, "--out", "own.json", "--max-tokens", MAX_TOKENS]
    for row in compare(ours, peers, turn):
        own, theirs = (json.loads(Path(name).read_text()) for name in ("own.json", "peer.json"))
        yield {
            **row,
            "equal": np.mean([a["output"] == b for a, b in zip(own, theirs, strict=True)]),
        }


def memory(turn: int, args: argparse.Namespace) -> Iterator[Row]:
    """Embed with the encoder's first eight token vectors and no layers, to save hours."""
    from sentence_transformers import SentenceTransformer

    model = SentenceTransformer(ENCODER, config_kwargs={"num_hidden_layers": 0})
    model.max_seq_length = 8
    model.save("encoder")
    data, peaks_mb = Path(["rows.parquet", "rows.jsonl", "rows.csv"][turn % 3]), {}
    for num_rows in (100_000, 1_000_000):
        write_corpus(data, num_rows, max_characters=40)
        peaks_mb[num_rows] = run(*PREDICT, "encoder", data, "--id", "id", "--out", "own.parquet")[1]
    few_mb, many_mb = peaks_mb.values()
    figures = {"own_mb": many_mb, "peer_mb": few_mb, "memory": many_mb / few_mb}
    yield {"model": f"a million {data}", "peer": "100,000", **figures}


def main() -> None:
    parts = {each.__name__: each for each in (texts, images, prompts, memory)}
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--parts", nargs="+", choices=parts, default=[*parts])
    parser.add_argument("--turns", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument("--image-model", default="microsoft/resnet-50")
    parser.add_argument("--images", type=int, default=400)
    parser.add_argument("--batches", type=int, nargs="+", default=[2], help="of the pipeline")
    parser.add_argument("--prompts", type=int, default=128)
    parser.add_argument("--gguf", help=f"the absolute path of {CHAT_MODEL} as F16")
    parser.add_argument("--server", default="llama-server")
    args = parser.parse_args()
    results = Results(args, [])
    for turn, name in () if args.show else product(args.turns, args.parts):
        progress(f"{name}, turn {turn}")
        with tempfile.TemporaryDirectory() as folder, chdir(folder):
            rows = [*parts[name](turn, args)]
        results.add(rows)
    print_table("Whole commands", results.measured, "model peer")


if __name__ == "__main__":
    main()
