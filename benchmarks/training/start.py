"""Measures the time to the first step, to a replacement's first step, and for a run of 30 steps.

A plain PyTorch script and Coterie train the same model in turns. Both are timed from the start of
their command, and each process notes when it reads a batch. Short runs include Coterie's final
evaluation and checkpoint. The first repetition has no remembered measurements.

`coterie finetune` for one step and `coterie chat` for one token are timed from start to exit, in
turns with a script that does the same with transformers and PEFT. The training records differ only
in their number, so that both sides compute equally much. A first start has no remembered probes.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import yaml

from benchmarks.common.data import GSM8K, data_file
from benchmarks.common.report import Results, Row, make_parser, print_table, progress
from coterie.runs.log.event_log import follow, read

MODELS = {size: f"HuggingFaceTB/SmolLM2-{size}-Instruct" for size in ("135M", "360M")}
TASK = Path(__file__).with_name("scripts") / "short_run.py"
PLAIN_COMMANDS = TASK.with_name("plain_commands.py")
ONLINE = "--validation held_out_chats.jsonl --max-new-tokens 16"
OPTIONS = {
    "sft": "chats.jsonl --validation held_out_chats.jsonl",
    "dpo": "pairs.jsonl --validation held_out_pairs.jsonl",
    "grpo": f"chats.jsonl {ONLINE} --reward reward.py:length --group-size 4",
    "distillation": f"chats.jsonl {ONLINE} --teacher {MODELS['360M']}",
    "chat": "Hello --max-tokens 1",
}
REWARD = "def length(completions, **_):\n    return [len(str(each)) for each in completions]\n"
TIMEOUT_S = 120
JOB = {
    "name": "start",
    "root": str(TASK.parent),
    "task": {"model": "short_run:net", "train": "short_run:Images", "test": "short_run:held_out"},
    "optimizer": {"call": "torch.optim:AdamW"},
    "batch": 64,
    "until": {"steps": 30},
}


@contextmanager
def running(cache: str, job: Row | None) -> Iterator[tuple[subprocess.Popen[bytes], Path]]:
    """Run a job, or else the plain script, in a new folder."""
    with TemporaryDirectory() as name:
        Path(name, "job.yaml").write_text(yaml.safe_dump(job))
        words = ["-m", "coterie.cli", "train", "job.yaml"] if job else [str(TASK)]
        paths = map(os.path.abspath, os.environ.get("PYTHONPATH", "").split(os.pathsep))
        env = {**os.environ, "COTERIE_MEASUREMENTS": cache, "PYTHONPATH": os.pathsep.join(paths)}
        command = [sys.executable, *words]
        with subprocess.Popen(command, cwd=name, env=env, stdout=subprocess.DEVNULL) as process:
            try:
                yield process, Path(name)
            finally:
                process.terminate()


def first_batch_s(folder: Path, after_s: float, pid: object = "*") -> float:
    """Return when a batch was first read after a plan was made, which excludes all measuring."""
    texts = (path.read_text() for path in folder.glob(f"batches-{pid}"))
    return min(at_s for text in texts for at_s in map(float, text.split()) if at_s >= after_s)


def time_short_run(cache: str, job: Row | None) -> tuple[float, float]:
    """Return the seconds until the first step begins, and until the command ends."""
    began_s = time.time()
    with running(cache, job) as (process, folder):
        if process.wait(TIMEOUT_S):
            raise RuntimeError(f"The command {process.args} has failed.")
        total_s = time.time() - began_s
        events = read(folder / "runs/start/events.jsonl") if job else []
        planned_s = next((e["time_s"] for e in events if e["kind"] == "decision"), began_s)
        return first_batch_s(folder, planned_s) - began_s, total_s


def time_replacement(cache: str) -> float:
    """Kill an agent, and return the seconds until its replacement begins its first step."""
    job = {**JOB, "agents": {"local": 2, "use_all": True}, "until": {"minutes": 1}}
    with running(cache, job) as (process, folder):
        events = follow(folder / "runs/start/events.jsonl", lambda: process.poll() is not None)

        def wait_for(*keys: str, **fields: str) -> Any:
            return next(e for e in events if fields.items() <= e.items() and {*keys} <= e.keys())

        pid = wait_for("pid", kind="agent", member="agent-1")["pid"]
        wait_for(kind="work", member="agent-1")
        killed_s = time.time()
        os.kill(pid, signal.SIGKILL)
        pid = wait_for("pid", kind="agent", member="agent-1")["pid"]
        planned_s = wait_for(kind="decision", cause="agent-1 joined")["time_s"]
        wait_for(kind="work", member="agent-1")
        return first_batch_s(folder, planned_s, pid) - killed_s


def write_records(folder: Path) -> None:
    """Write conversations, pairs and a reward from the first problems of GSM8K."""
    lines = data_file("gsm8k/train.jsonl", GSM8K).read_text().splitlines()[:4]
    first, wrong, *held_out = map(json.loads, lines)
    numbered = [{**first, "question": f"{n}. {first['question']}"} for n in range(100, 300)]
    for prefix, chats in (("", numbered), ("held_out_", held_out)):
        pairs = [
            {"prompt": each["question"], "chosen": each["answer"], "rejected": wrong["answer"]}
            for each in chats
        ]
        for name, records in (("chats", chats), ("pairs", pairs)):
            Path(folder, f"{prefix}{name}.jsonl").write_text("\n".join(map(json.dumps, records)))
    Path(folder, "reward.py").write_text(REWARD)


def time_command(what: str, cache: Path) -> Row:
    """Time Coterie's first start unless `cache` exists, then the plain script, then Coterie."""
    model = MODELS["135M"]
    ours = ["-m", "coterie.cli", "chat" if what == "chat" else "finetune", model]
    ours += OPTIONS[what].split() + ([] if what == "chat" else ["--steps", "1", "--batch", "2"])
    paths = map(os.path.abspath, os.environ.get("PYTHONPATH", "").split(os.pathsep))
    env = {**os.environ, "HF_HUB_OFFLINE": "1", "PYTHONPATH": os.pathsep.join(paths)}
    env["COTERIE_MEASUREMENTS"] = str(cache.absolute())

    def seconds(words: list[str]) -> float:
        with TemporaryDirectory() as name:
            write_records(Path(name))
            began_s = time.monotonic()
            subprocess.run([sys.executable, *words], cwd=name, env=env, check=True, stdout=2)
            return time.monotonic() - began_s

    first_s = None if cache.exists() or what == "chat" else seconds(ours)
    plain_s = seconds([str(PLAIN_COMMANDS), what, model, MODELS["360M"]])
    later_s = seconds(ours)
    row = {"what": what, "plain_s": plain_s, "coterie_s": later_s, "ratio": later_s / plain_s}
    return row | ({"first_s": first_s, "first_ratio": first_s / plain_s} if first_s else {})


def download_models() -> None:
    from huggingface_hub import snapshot_download

    for name in MODELS.values():
        snapshot_download(name, allow_patterns=["*.json", "*.txt", "model.safetensors"])


def measure(cache: str) -> Iterator[Row]:
    one, plain, two = (time_short_run(cache, job) for job in (JOB, None, {**JOB, "agents": 2}))
    for agents, ours in ((1, one), (2, two)):
        for what, ours_s, plain_s in zip(("first step", "30 steps"), ours, plain, strict=True):
            times = {"coterie_s": ours_s, "plain_s": plain_s, "ratio": ours_s / plain_s}
            yield {"what": what, "agents": agents, **times}
    yield {"what": "replacement", "agents": 2, "coterie_s": time_replacement(cache)}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--repeats", type=int, default=5)
    parser.add_argument("--command-repeats", type=int, default=3)
    parser.add_argument("--commands", nargs="*", choices=OPTIONS, default=[*OPTIONS])
    parser.add_argument("--cache", type=Path, help="keep the commands' probes in this folder")
    args = parser.parse_args()
    results = Results(args, [])
    with TemporaryDirectory() as cache:
        for repeat in range(0 if args.show else args.repeats):
            progress(f"repetition {repeat + 1} of {args.repeats}")
            results.add(measure(cache))
        if args.commands and not args.show:
            download_models()
            for what in args.commands * args.command_repeats:
                results.add([time_command(what, Path(args.cache or cache, what))])
    runs = [row for row in results.measured if "agents" in row]
    print_table("The start of a run", runs, "what agents")
    print_table("Short commands", [row for row in results.measured if row not in runs], "what")


if __name__ == "__main__":
    main()
