"""Measure the training of a language model that is split among agents.

Needs transformers, peft and GSM8K in COTERIE_DATA. Examples are problems of GSM8K as plain text,
truncated to one length. All computation is in float32. The parts `lora`, `full`, `speed` and
`fsdp2` need root, because they run on hosts with enforced limits. The others run on loopback.

equality  The whole 135M model takes one step. That checkpoint is resumed twice: on the whole model,
          and on three stages followed by one stage. The relative difference of the weights is the
          norm of their difference, divided by the norm of their change since that checkpoint.
lora      LoRA on 1.7B with three agents of 2 GB. The coordinator and the export of the merged model
          have the same limit. Peaks are the kernel's high-water marks of resident memory.
full      The same for all weights of 360M, with 3 GB.
speed     LoRA on 360M in three stages with speeds of 4 : 2 : 1, where the fastest host also runs
          the coordinator. Neither side's first step is timed, and the timing restarts if blocks
          move. The baseline trains the whole model on each host at the same time, without
          recomputation and with batches in proportion to speed. A host is busy for the fraction of
          its CPU quota that it uses. The break-even bandwidth is the mean rate on the busiest link,
          in its busier direction.
fsdp2     FSDP2 on Gloo on the same hosts, with the batch divided by speed. It gathers weights in
          float32, because its mixed precision also computes in bfloat16, which is slow on CPUs.
kills     Each trial trains all weights of a small random model in four stages, kills a random agent
          at a random moment, and compares the result with that of an undisturbed run.
"""

from __future__ import annotations

import argparse
import functools
import json
import math
import os
import random
import shutil
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import replace
from itertools import count, pairwise
from pathlib import Path
from statistics import fmean, median
from tempfile import TemporaryDirectory
from typing import Any

import torch

from benchmarks.common.data import data_file
from benchmarks.common.ranks import free_port
from benchmarks.common.report import Results, Row, make_parser, print_table, progress, select
from benchmarks.testbed import Bed, Host
from benchmarks.training.fine_tuning_runs import CORES
from benchmarks.training.language_model import GSM8K
from benchmarks.training.split_model_runs import (
    COORDINATOR,
    ENV,
    Commands,
    RunFailed,
    enforced_testbed,
)
from coterie.config.language_model import LanguageModelSpec
from coterie.data.pretrained.loading import load_tokenizer
from coterie.data.pretrained.model_files import download
from coterie.data.pretrained.weights import ModelSource, open_weights
from coterie.data.pretrained.weights_files import TensorFiles
from coterie.tasks.fine_tuning import LanguageModel
from coterie.training.sharded_state import trained_tensors

AGENTS = (*CORES,)
NUM_TRAIN, NUM_VALIDATION = 512, 4
BATCH, SPEED_BATCH = 4, 12
ALONE_BATCHES, FSDP_BATCHES = (12, 6, 3), (7, 4, 1)
KILL_STEPS = 8
SPEED_RUN_STEPS = 1000  # The run is ended early, but must expect to last for a move to pay.
ROUNDING = 1e-3  # of the weights' change; a lost or repeated step gives about 1 / KILL_STEPS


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


def make_job(folder: Path, size: str | None, has_lora: bool, num_tokens: int) -> dict[str, Any]:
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
    task |= {"kind": "language_model", "model": model, "lora": 8 if has_lora else None}
    return {
        "task": {**task, "max_length": num_tokens + 1, "precision": "float32"},
        "optimizer": {"call": "torch.optim:AdamW", "with": {"lr": 4e-4 if has_lora else 5e-5}},
        "batch": BATCH,
        "checkpoint_every_s": 3600.0,
        "root": str(folder),
    }


def variant(job: Row, name: str, num_steps: int, num_stages: int | None) -> dict[str, Any]:
    task = {**job["task"], "stages": num_stages}
    return {**job, "name": name, "task": task, "until": {"steps": num_steps}}


def last(events: Sequence[Row], kind: str) -> Row:
    return select(events, kind=kind)[-1]


def held_out_loss(events: Sequence[Row]) -> float:
    return float(last(events, "scores")["metrics"]["test_loss"])


def compare_weights(run: Path, reference: Path, start: TensorFiles) -> Row:
    found, expected = (trained_tensors(folder, "latest") for folder in (run, reference))
    largest = squared_error = squared_change = 0.0
    for name in found.index:
        difference = found.read(name) - expected.read(name)
        largest = max(largest, float(difference.abs().max()))
        squared_error += float(difference.square().sum())
        squared_change += float((expected.read(name) - start.read(name)).square().sum())
    relative = math.sqrt(squared_error / squared_change)
    return {"largest difference": largest, "relative difference": relative}


def measure_equality(folder: Path, args: argparse.Namespace) -> Iterator[Row]:
    def train(job: Row, name: str, steps: int, stages: int, resumed: str) -> list[Row]:
        runs, job = Path(job["root"]), variant(job, name, steps, stages or None)
        options = []
        if resumed:  # A checkpoint outside a run folder starts a new run.
            (saved,) = (runs / resumed / "checkpoints").glob("step-*")
            copy = shutil.copytree(saved, runs / f"{name}-start", copy_function=os.link)
            options = ["--resume-from", copy]
        return [*Commands(runs).train(job, AGENTS[:stages], *options)]

    for case in ("LoRA", "all weights"):
        (runs := folder / case).mkdir()
        job = make_job(runs, None if args.quick else "135M", case == "LoRA", args.tokens // 2)
        train(job, "first", 1, 0, "")
        whole = train(job, "whole", 4, 0, "first")
        train(job, "three", 3, 3, "first")
        split = train(job, "one", 4, 1, "three")
        start = trained_tensors(runs / "first", "latest")
        yield {
            "case": case,
            "held-out loss": held_out_loss(whole),
            "loss difference": abs(held_out_loss(split) - held_out_loss(whole)),
            **compare_weights(runs / "one", runs / "whole", start),
        }


def whole_model_loss(job: Row, model: str) -> float:
    """Open a model with `from_pretrained`, and return its held-out loss."""
    spec = LanguageModelSpec.model_validate({**job["task"], "model": model, "lora": None})
    task = LanguageModel("reference", spec, job["root"])
    return task.score(task.build())["test_loss"]


def measure_memory(
    size: str, has_lora: bool, limit_bytes: int, folder: Path, args: argparse.Namespace
) -> Iterator[Row]:
    job = make_job(folder, None if args.quick else size, has_lora, args.tokens // 2)
    limited = {**job, "agents": {"memory": limit_bytes}}
    hosts = [Host(name, None, args.mbit, limit_bytes) for name in (COORDINATOR, *AGENTS)]
    # Full training sends gigabytes of optimizer state to the coordinator for each checkpoint.
    hosts = hosts if has_lora else [replace(host, mbit=args.full_mbit) for host in hosts]
    with enforced_testbed(hosts) as bed:
        commands = Commands(folder, bed)
        events = [*commands.train(variant(limited, "run", args.steps + 1, 3), AGENTS)]
        if select(events, kind="agent", state="lost"):
            raise commands.failure("An agent was lost, perhaps because it ran out of memory.")
        export = ["export", folder / "run", "--to", "huggingface", "--out", folder / "export"]
        commands.run("export", *export, *(["--merge"] if has_lora else []))
    predicted = {e["process"]: e["predicted_bytes"] for e in select(events, kind="peak_memory")}
    for name, peak_bytes in commands.peak_bytes.items():
        row = {"case": name, "peak MB": peak_bytes / 1e6, "within limit": peak_bytes <= limit_bytes}
        if name != "export":
            row["predicted MB"] = predicted[name] / 1e6
            row["error %"] = 100 * (peak_bytes / predicted[name] - 1)
        yield row
    yield {
        "case": "held-out loss",
        "before": whole_model_loss(job, job["task"]["model"]),
        "after": held_out_loss(events),
        "exported": whole_model_loss(job, str(folder / "export")),
    }


def limit_cores(bed: Bed, host: str) -> None:
    bed.change(host, cores=CORES[host])
    bed.favour(host)


def run_baseline(
    arm: str, job: Row, batches: Sequence[int], num_steps: int, args: argparse.Namespace
) -> list[list[float]]:
    """Return the seconds of each host's steps. Cores are limited once all hosts are ready."""
    argv = [sys.executable, "-m", f"{__package__}.split_model_peer", arm, json.dumps(job["task"])]
    with enforced_testbed([Host(name, None, args.mbit) for name in AGENTS]) as bed:
        env = {**ENV, "WORLD_SIZE": str(len(AGENTS)), "MASTER_ADDR": bed.address_of(AGENTS[0])}
        env["MASTER_PORT"] = str(free_port())
        ranks: list[Any] = [
            bed.run(
                name,
                [*argv, str(batches[rank]), str(num_steps)],
                {**env, "RANK": str(rank)},
                stdout=subprocess.PIPE,
                stdin=subprocess.PIPE,
            )
            for rank, name in enumerate(AGENTS)
        ]
        if any(rank.stdout.readline() != "ready\n" for rank in ranks):
            raise RunFailed(f"A host of the baseline {arm} failed. See its output above.")
        for name, rank in zip(AGENTS, ranks, strict=True):
            limit_cores(bed, name)
            print(file=rank.stdin, flush=True)
        return [json.loads(rank.stdout.readline()) for rank in ranks]


def time_split(
    folder: Path, job: Row, args: argparse.Namespace
) -> tuple[Row, list[tuple[Row, Any, list[float]]]]:
    """Train until one plan has taken enough steps. Return its decision and a mark for each step."""
    split = variant({**job, "batch": SPEED_BATCH}, "run", SPEED_RUN_STEPS, 3)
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
    job = make_job(folder, None if args.quick else "360M", True, args.tokens)
    decision, marks = time_split(folder, job, args)
    (first, before, began_cpu_s), (final, after, cpu_s) = marks[0], marks[-1]
    seconds, num_steps = (final[key] - first[key] for key in ("time_s", "last_round"))
    per_s = num_steps * SPEED_BATCH * args.tokens / seconds
    num_bytes = max(
        after.sent_bytes - before.sent_bytes, after.received_bytes - before.received_bytes
    )
    used = zip(began_cpu_s, cpu_s, CORES.values(), strict=True)
    steps_s = run_baseline("alone", job, ALONE_BATCHES, args.steps + 1, args)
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


def measure_fsdp2(folder: Path, args: argparse.Namespace) -> Iterator[Row]:
    job = make_job(folder, None if args.quick else "360M", True, args.tokens)
    step_s = max(map(fmean, run_baseline("fsdp2", job, FSDP_BATCHES, args.steps, args)))
    yield {"case": "FSDP2", "tokens/s": sum(FSDP_BATCHES) * args.tokens / step_s}


def train_with_kill(folder: Path, job: Row, victim: str, delay_s: float) -> list[Row]:
    """Kill an agent some time after the first plan, which includes the time of loading."""
    commands, events = Commands(folder), []
    timer = threading.Timer(delay_s, commands.kill, [victim])
    try:
        for event in commands.train(job, "abcd"):
            events.append(event)
            if victim and select([event], kind="decision", number=1):
                timer.start()
    finally:
        timer.cancel()
    return events


def measure_kills(folder: Path, args: argparse.Namespace) -> Iterator[Row]:
    job, rng = make_job(folder, None, False, args.tokens // 2), random.Random(args.seed)
    start = open_weights(ModelSource.named(job["task"]["model"]))
    calm = train_with_kill(folder, variant(job, "calm", KILL_STEPS, 4), "", 0.0)
    duration_s = last(calm, "scores")["time_s"] - select(calm, kind="decision")[0]["time_s"]
    names, num_trials = (f"trial-{number}" for number in count()), 0
    while num_trials < args.kills:
        trial = variant(job, next(names), KILL_STEPS, 4)
        row: dict[str, Any] = {"case": "kill -9", "continued": False, "equal": False}
        try:
            events = train_with_kill(folder, trial, rng.choice("abcd"), rng.uniform(0, duration_s))
        except RunFailed as failure:
            progress(str(failure))
        else:
            if not select(events, kind="agent", state="lost"):
                duration_s *= 0.8  # The run ended before the kill.
                continue
            row |= compare_weights(folder / trial["name"], folder / "calm", start)
            row |= {"continued": True, "equal": row["relative difference"] < ROUNDING}
            row["pause s"] = last(events, "summary").get("pause_s", 0.0)
        num_trials += 1
        yield row


PARTS = {
    "equality": measure_equality,
    "lora": functools.partial(measure_memory, "1.7B", True, 2 * 10**9),
    "full": functools.partial(measure_memory, "360M", False, 3 * 10**9),
    "speed": measure_speed,
    "fsdp2": measure_fsdp2,
    "kills": measure_kills,
}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=[*PARTS])
    parser.add_argument("--steps", type=int, default=1, help="after the first one")
    parser.add_argument("--tokens", type=int, default=64, help="per timed example, else half")
    parser.add_argument("--mbit", type=float, default=100.0)
    parser.add_argument("--full-mbit", type=float, default=1000.0, help="for the part `full`")
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--seed", type=int, default=0, help="of the kills")
    parser.add_argument("--quick", action="store_true", help="use a small random model throughout")
    args = parser.parse_args()
    results = Results(args, [])
    for part in () if args.show else args.parts:
        progress(part)
        with TemporaryDirectory() as folder:
            results.add({"part": part, **row} for row in PARTS[part](Path(folder), args))
    rows = {part: select(results.measured, part=part) for part in PARTS}
    if peer_rates := [row["tokens/s"] for row in rows["fsdp2"]]:
        rows["speed"] = [
            {**row, "× FSDP2": row["tokens/s"] / median(peer_rates)} for row in rows["speed"]
        ]
    for part in PARTS:
        print_table("Split training", rows[part], "part case")


if __name__ == "__main__":
    main()
