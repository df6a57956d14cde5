"""Measure the CPU time that one text of 60 MB adds, and that of a request of mixed lengths.

Each command runs in a copy of this process, so that imports add no noise. `parsing_s` is the limit:
the time in which Python's `json` and `csv`, or Arrow for Parquet, read the file once.
"""

from __future__ import annotations

import asyncio
import csv
import importlib
import json
import multiprocessing
import os
import resource
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pyarrow
from pyarrow import parquet

from benchmarks.common.report import Results, Row, make_parser, print_table, progress
from coterie import cli
from coterie.serving.http.app import ServingApp
from coterie.serving.loading.open import open_model
from tests.support.asgi import ask

ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
RERANKER = "cross-encoder/ms-marco-MiniLM-L6-v2"
CLASSIFIER = "distilbert/distilbert-base-uncased-finetuned-sst-2-english"
LANGUAGE_MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
SENTENCE = "The river runs past the old mill, and into the town. "
PARAGRAPH = 8 * SENTENCE + 'They call it the "Café".\n'
SHORT_CHARS, LONG_CHARS = 200, 60_000_000
MEMORY_CAP_BYTES = 3_000_000_000
# The arguments of each command, the column of its texts, and its number of rows.
COMMANDS = {
    "predict": (f"predict {ENCODER} {{}} --outputs sentence_embedding --out out.jsonl", "text", 3),
    "generate": (
        f"predict {LANGUAGE_MODEL} {{}} --max-new-tokens 1 --max-errors 1 --out out.jsonl",
        "prompt",
        3,
    ),
    "evaluate": (f"evaluate {CLASSIFIER} {{}} --label label", "text", 3),
    "train": ("train {} --label label --set until.steps=1", "text", 60),
    "finetune": (f"finetune {ENCODER} {{}} --label label --steps 1 --batch 2", "text", 60),
}
ROUTES: dict[str, tuple[str, Callable[[list[str]], Any]]] = {
    "/v1/embeddings": (ENCODER, lambda texts: {"input": texts, "truncate_prompt_tokens": -1}),
    "/v1/rerank": (RERANKER, lambda texts: {"query": "Where is the mill?", "documents": texts}),
    "/v1/models/{}:predict": (CLASSIFIER, lambda texts: {"instances": texts}),
}


def text_of(num_chars: int, unit: str = SENTENCE) -> str:
    return (unit * (1 + num_chars // len(unit)))[:num_chars]


def write_rows(path: Path, column: str, num_rows: int, num_chars: int, unit: str) -> None:
    rows = [
        {column: f"The price of item {n} has risen.", "label": ("NEGATIVE", "POSITIVE")[n % 2]}
        for n in range(num_rows)
    ]
    rows[1][column] = text_of(num_chars, unit)
    if path.suffix == ".parquet":
        parquet.write_table(pyarrow.Table.from_pylist(rows), path)
    elif path.suffix == ".jsonl":
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    else:
        lines = ('"{}",{}\n'.format(row[column].replace('"', '""'), row["label"]) for row in rows)
        path.write_text("".join([f"{column},label\n", *lines]), "utf-8")


def parse_plainly(path: Path) -> list[Any]:
    if path.suffix == ".parquet":
        return parquet.read_table(path).to_pylist()
    csv.field_size_limit(LONG_CHARS)
    with path.open(encoding="utf-8", newline="") as file:
        return [*(map(json.loads, file) if path.suffix == ".jsonl" else csv.reader(file))]


def run_command(arguments: str, folder: str) -> None:
    os.chdir(folder)
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_CAP_BYTES, MEMORY_CAP_BYTES))
    os.dup2(sys.stderr.fileno(), sys.stdout.fileno())
    sys.argv = ["coterie", *arguments.split()]
    cli.main()


def child_cpu_s(function: Callable[..., object], *arguments: Any) -> float:
    """Call a function in a copy of this process, and return the CPU time of all its processes."""
    before_s = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    child = multiprocessing.get_context("fork").Process(target=function, args=arguments)
    child.start()
    child.join()
    if child.exitcode:
        raise SystemExit(f"{arguments} ended with exit code {child.exitcode}.")
    return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before_s


def measure_command(name: str, suffix: str, unit: str) -> Row:
    arguments, column, num_rows = COMMANDS[name]
    times_s = []
    for num_chars in (SHORT_CHARS, LONG_CHARS):
        with tempfile.TemporaryDirectory() as folder:
            path = Path(folder, f"rows.{suffix}")
            child_cpu_s(write_rows, path, column, num_rows, num_chars, unit)
            plain_s = child_cpu_s(parse_plainly, path)
            times_s.append((child_cpu_s(run_command, arguments.format(path.name), folder), plain_s))
    extra_s, parsing_s = (long - short for short, long in zip(*times_s, strict=True))
    progress(f"{name}, {suffix}: {extra_s:.2f} s more, and {parsing_s:.2f} s for parsing")
    return {"case": f"{name}, {suffix}", "extra_s": extra_s, "parsing_s": parsing_s}


def measure_route(route: str, num_runs: int, runner: asyncio.Runner) -> Iterator[Row]:
    name, body_of = ROUTES[route]
    model = open_model(name, device="cpu")
    post = partial(ask, ServingApp(model), "POST", route.format(model.name))

    def request_s(texts: list[str]) -> float:
        body = json.dumps(body_of(texts)).encode()
        start_s = time.process_time()
        response = runner.run(post(body))
        if response.status != 200:
            raise SystemExit(f"{route} responded with {response.status}: {response.body[:200]}")
        return time.process_time() - start_s

    short = [f"The price of item {n} has risen." for n in range(63)]
    long = [20 * SENTENCE]
    request_s(short + long)
    for _ in range(num_runs):
        yield {
            "case": route,
            "extra_s": request_s([text_of(LONG_CHARS)]) - request_s([text_of(SHORT_CHARS)]),
            "mixed_ratio": request_s(short + long) / (request_s(short) + request_s(long)),
        }


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--commands", nargs="*", choices=COMMANDS, default=[*COMMANDS])
    parser.add_argument("--formats", nargs="+", default=["jsonl", "csv", "parquet"])
    parser.add_argument("--routes", nargs="*", choices=ROUTES, default=[*ROUTES])
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--paragraphs", action="store_true", help="add quotes and line breaks")
    args = parser.parse_args()
    unit = PARAGRAPH if args.paragraphs else SENTENCE
    results = Results(args, [])
    if not args.show:
        for module in ("pipelines", "models.bert.modeling_bert", "models.llama.modeling_llama"):
            importlib.import_module(f"transformers.{module}")
        for name in args.commands * args.runs:
            results.add(measure_command(name, suffix, unit) for suffix in args.formats)
        for route in args.routes:
            with asyncio.Runner() as runner:
                results.add(measure_route(route, args.runs, runner))
    columns = ["extra_s", "parsing_s", "mixed_ratio"]
    print_table("CPU time of long texts", results.measured, "case", columns)


if __name__ == "__main__":
    main()
