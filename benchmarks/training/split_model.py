"""Compare the training speed of a split language model with the sum of its hosts' speeds.

Needs root, transformers, peft and GSM8K in COTERIE_DATA. SmolLM2-360M trains LoRA in float32, on
problems of GSM8K that are truncated to one length. Its three stages have speeds of 4 : 2 : 1, and
the fastest host also runs the coordinator. Neither side's first step is timed, and the timing
restarts if blocks move.

The baseline trains the whole model on each host at the same time, without recomputation and with
batches in proportion to speed. A host is busy for the fraction of its CPU quota that it uses. The
break-even bandwidth is the mean rate on the busiest link, in its busier direction.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any

import torch

from benchmarks.common.data import GSM8K, data_file
from benchmarks.common.report import Results, Row, make_parser, print_table, progress, select
from benchmarks.testbed import Bed, Host
from benchmarks.training.split_model_runs import (
    ENV,
    Commands,
    RunFailed,
    enforced_testbed,
)
from coterie.data.pretrained.loading import load_tokenizer
from coterie.data.pretrained.model_files import download

CORES = {"h0": 0.92, "h1": 0.46, "h2": 0.23}
AGENTS = (*CORES,)
NUM_TRAIN, NUM_VALIDATION = 512, 4
SPEED_BATCH = 12
ALONE_BATCHES = (12, 6, 3)
SPEED_RUN_STEPS = 1000  # The run is ended early, but must expect to last for a move to pay.


def write_small_model(folder: Path, texts: Sequence[str]) -> Path:
    import tokenizers
    import transformers

    core = tokenizers.ByteLevelBPETokenizer()
    core.train_from_iterator(texts, 300, special_tokens=["<end>"], show_progress=False)
    tokenizer = tokenizers.Tokenizer.from_str(core.to_str())
    fast = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="<end>")
    fast.save_pretrained(folder)
    sizes = {"hidden_size": 64, "intermediate_size": 128, "num_attention_heads": 4}
    config = transformers.LlamaConfig(vocab_size=300, num_hidden_layers=4, **sizes)
    torch.manual_seed(0)
    transformers.LlamaForCausalLM(config).save_pretrained(folder)
    return folder


def make_job(folder: Path, size: str | None, num_tokens: int) -> dict[str, Any]:
    """Write the data, and return a job for a size of SmolLM2 or for a small random model."""
    records = map(json.loads, data_file("gsm8k/train.jsonl", GSM8K).read_text().splitlines())
    texts = [f"Question: {each['question']}\nAnswer: {each['answer']}" for each in records]
    if size is None:
        model = str(write_small_model(folder / "model", texts[:NUM_TRAIN]))
    else:
        download(model := f"HuggingFaceTB/SmolLM2-{size}-Instruct")
    # Rates assume equal examples, and the task would cut a longer text into unequal pieces.
    tokenizer = load_tokenizer(model)
    texts = [tokenizer.decode(tokenizer.encode(t)[:num_tokens]) for t in texts[: 2 * NUM_TRAIN]]
    texts = [text for text in texts if len(tokenizer.encode(text)) == num_tokens]
    files = {"train": texts[NUM_VALIDATION:][:NUM_TRAIN], "validation": texts[:NUM_VALIDATION]}
    task: dict[str, Any] = {key: str(folder / f"{key}.jsonl") for key in files}
    for key, part in files.items():
        Path(task[key]).write_text("".join(f"{json.dumps({'text': text})}\n" for text in part))
    task |= {"kind": "language_model", "model": model, "lora": 8}
    return {
        "task": {**task, "max_length": num_tokens + 1, "precision": "float32"},
        "optimizer": {"call": "torch.optim:AdamW", "with": {"lr": 4e-4}},
        "batch": SPEED_BATCH,
        "checkpoint_every_s": 3600.0,
        "root": str(folder),
    }


def limit_cores(bed: Bed, host: str) -> None:
    bed.change(host, cores=CORES[host])
    bed.favour(host)


def run_baseline(
    job: Row, batches: Sequence[int], num_steps: int, args: argparse.Namespace
) -> list[list[float]]:
    """Return the seconds of each host's steps. Cores are limited once all hosts are ready."""
    argv = [sys.executable, "-m", f"{__package__}.split_model_peer", json.dumps(job["task"])]
    with enforced_testbed([Host(name, None, args.mbit) for name in AGENTS]) as bed:
        ranks: list[Any] = [
            bed.run(
                name,
                [*argv, str(batches[rank]), str(num_steps)],
                ENV,
                stdout=subprocess.PIPE,
                stdin=subprocess.PIPE,
            )
            for rank, name in enumerate(AGENTS)
        ]
        if any(rank.stdout.readline() != "ready\n" for rank in ranks):
            raise RunFailed("A host of the baseline failed. See its output above.")
        for name, rank in zip(AGENTS, ranks, strict=True):
            limit_cores(bed, name)
            print(file=rank.stdin, flush=True)
        return [json.loads(rank.stdout.readline()) for rank in ranks]


def time_split(
    folder: Path, job: Row, args: argparse.Namespace
) -> tuple[Row, list[tuple[Row, Any, list[float]]]]:
    """Train until one plan has taken enough steps. Return its decision and a mark for each step."""
    task = {**job["task"], "stages": len(AGENTS)}
    split = {**job, "name": "run", "task": task, "until": {"steps": SPEED_RUN_STEPS}}
    with (
        enforced_testbed([Host(name, None, args.mbit) for name in AGENTS]) as bed,
        closing(Commands(folder, bed).train(split, AGENTS)) as events,
    ):
        for event in events:
            if select([event], kind="agent", state="joined"):
                limit_cores(bed, event["member"])
            elif event["kind"] == "decision":
                progress(" ".join(event["reasons"]))
                decision, marks = event, []
            elif select([event], kind="work", member=AGENTS[0]):
                marks.append((event, bed.bytes()[AGENTS[0]], [*map(bed.cpu_seconds, AGENTS)]))
                if event["last_round"] - marks[0][0]["last_round"] >= args.steps:
                    break
    return decision, marks


def measure_speed(folder: Path, args: argparse.Namespace) -> Iterator[Row]:
    job = make_job(folder, None if args.quick else "360M", args.tokens)
    decision, marks = time_split(folder, job, args)
    (first, before, began_cpu_s), (final, after, cpu_s) = marks[0], marks[-1]
    seconds, num_steps = (final[key] - first[key] for key in ("time_s", "last_round"))
    per_s = num_steps * SPEED_BATCH * args.tokens / seconds
    num_bytes = max(
        after.sent_bytes - before.sent_bytes, after.received_bytes - before.received_bytes
    )
    used = zip(began_cpu_s, cpu_s, CORES.values(), strict=True)
    steps_s = run_baseline(job, ALONE_BATCHES, args.steps + 1, args)
    alone = list(zip(ALONE_BATCHES, steps_s, strict=True))
    alone_per_s = [batch * args.tokens / fmean(each_s[1:]) for batch, each_s in alone]
    cold_per_s = sum(batch * args.tokens / fmean(each_s[:2]) for batch, each_s in alone)
    plan = decision["chosen"]["split"]
    shards = ((stage["agent"], stage["shard"]) for stage in plan["pipelines"][0])
    yield {
        "case": "three stages",
        "tokens/s": per_s,
        "predicted": plan["tokens_per_s"],
        "each alone": " + ".join(f"{rate:.1f}" for rate in alone_per_s),
        "× their sum": per_s / sum(alone_per_s),
        "× their first two steps": per_s / cold_per_s,
        "step s": [
            (b["time_s"] - a["time_s"]) / b["num_steps"] for a, b in pairwise(m[0] for m in marks)
        ],
        "busy": ", ".join(f"{(b - a) / cores / seconds:.0%}" for a, b, cores in used),
        "plans": decision["number"],
        "break-even Mbit/s": 8e-6 * num_bytes / seconds,
        "predicted Mbit/s": 8e-6 * plan["break_even_bytes_per_s"],
        "blocks": ", ".join(f"{name}: {each['stop'] - each['start']}" for name, each in shards),
        "micro-batch tokens": plan["micro_tokens"],
    }


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--steps", type=int, default=1, help="after the first one")
    parser.add_argument("--tokens", type=int, default=64, help="per example")
    parser.add_argument("--mbit", type=float, default=100.0)
    parser.add_argument("--quick", action="store_true", help="use a small random model")
    args = parser.parse_args()
    results = Results(args, [])
    if not args.show:
        with TemporaryDirectory() as folder:
            results.add(measure_speed(Path(folder), args))
    print_table("Split training", results.measured, "case")


if __name__ == "__main__":
    main()
