"""Compare the time until the first step on many chats with that of TRL's SFTTrainer.

Needs transformers, peft, trl and GSM8K in COTERIE_DATA.

Each turn is a numbered problem of GSM8K with its solution. Each side starts as a new process, first
with an empty cache and then with the cache that it has left. The clock stops when the first step
has ended. Both train SmolLM2-135M-Instruct with LoRA in float32 on one chat per step. Coterie holds
out only one chat, because TRL evaluates nothing. Its time includes generating a sample response.
"""

from __future__ import annotations

import argparse
import json
import os
import random
import resource
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.common.report import ROOT, Results, Row, make_parser, print_table, progress

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
DATA = "chats.jsonl"


def write_chats(path: Path, num_chats: int, num_turns: int) -> None:
    from benchmarks.common.data import GSM8K, data_file

    with data_file("gsm8k/train.jsonl", GSM8K).open() as lines:
        problems, rng = [*map(json.loads, lines)], random.Random(0)
    with path.open("w") as file:
        for number in range(num_chats):
            messages = []
            for problem in rng.sample(problems, num_turns):
                messages.append({"role": "user", "content": f"{number}. {problem['question']}"})
                messages.append({"role": "assistant", "content": problem["answer"]})
            print(json.dumps({"messages": messages}), file=file)


def report_and_exit() -> None:
    usage = resource.getrusage(resource.RUSAGE_SELF)
    figures = {"cpu_s": usage.ru_utime + usage.ru_stime, "peak_gb": usage.ru_maxrss * 1024 / 1e9}
    Path("figures.json").write_text(json.dumps(figures))
    os._exit(0)


def start_coterie(num_chats: int) -> None:
    import coterie

    def show(event: Row) -> None:
        if event["kind"] == "committed":
            report_and_exit()

    options = {"validation": 1 / num_chats, "overrides": {"task.precision": "float32"}}
    coterie.finetune(MODEL, DATA, steps=1, batch=1, agents=1, show=show, **options)


def start_trl() -> None:
    import datasets
    import peft
    import transformers
    import trl

    class Stop(transformers.TrainerCallback):
        def on_step_end(self, *args: object, **kwargs: object) -> None:
            report_and_exit()

    trl.SFTTrainer(
        transformers.AutoModelForCausalLM.from_pretrained(MODEL, dtype="float32"),
        trl.SFTConfig(
            "trl", per_device_train_batch_size=1, bf16=False, use_cpu=True, report_to="none"
        ),
        train_dataset=datasets.load_dataset("json", data_files=DATA, split="train"),
        peft_config=peft.LoraConfig(task_type="CAUSAL_LM", r=8, target_modules="all-linear"),
        callbacks=[Stop()],
    ).train()


def measure(folder: Path, args: argparse.Namespace) -> Iterator[Row]:
    import transformers

    transformers.pipeline("text-generation", MODEL)  # The download is not timed.
    write_chats(folder / DATA, args.chats, args.turns)
    env = os.environ | {
        "HF_ASSETS_CACHE": str(folder / "assets"),
        "HF_DATASETS_CACHE": str(folder / "datasets"),
        "HF_HUB_OFFLINE": "1",
        "HF_HUB_DISABLE_TELEMETRY": "1",
        "PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "src")]),
    }
    command = [sys.executable, "-m", __spec__.name, f"--chats={args.chats}", "--side"]
    for start in ("first", "second"):
        for side in ("coterie", "trl"):
            progress(f"{side}, {start} start")
            began_s = time.perf_counter()
            subprocess.run([*command, side], cwd=folder, env=env, stdout=sys.stderr, check=True)
            row = {"chats": args.chats, "turns": args.turns, "start": start, "side": side}
            figures = json.loads((folder / "figures.json").read_text())
            (folder / "figures.json").unlink()
            yield {**row, "time_s": time.perf_counter() - began_s, **figures}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--chats", type=int, default=100_000)
    parser.add_argument("--turns", type=int, default=1, help="the responses in each chat")
    parser.add_argument("--side", choices=("coterie", "trl"), help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.side:
        start_trl() if args.side == "trl" else start_coterie(args.chats)
        raise SystemExit(f"{args.side} has not taken a step.")
    results = Results(args, [])
    if not args.show:
        with TemporaryDirectory() as folder:
            results.add(measure(Path(folder), args))
    print_table("Until the first step", results.measured, "chats turns start side")


if __name__ == "__main__":
    main()
