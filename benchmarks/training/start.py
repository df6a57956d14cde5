"""Measures the time to the first step, to a replacement's first step, and for a run of 30 steps.

A plain PyTorch script and Coterie train the same model in turns. Both are timed from the start of
their command, and each process notes when it reads a batch. Short runs include Coterie's final
evaluation and checkpoint. The first repetition has no remembered measurements.

Fine-tuning on two agents is timed until its first samples are leased, and compared with a script
that prepares the same model and data with transformers and PEFT. `coterie finetune` also generates
a sample response first, which `coterie train` on the same job does not.
"""

from __future__ import annotations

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

from benchmarks.common.data import data_file
from benchmarks.common.report import Results, Row, make_parser, print_table, progress, select
from benchmarks.operations.second_machine import download_model
from benchmarks.training.language_model import GSM8K, MODELS
from coterie.runs.log.event_log import follow, read

TASK = Path(__file__).with_name("scripts") / "short_run.py"
PLAIN_LORA = TASK.with_name("prepare_lora.py")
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


def time_fine_tuning() -> Iterator[Row]:
    """Yield the seconds until the first step, without remembered measurements."""
    lines = data_file("gsm8k/train.jsonl", GSM8K).read_text().splitlines(keepends=True)
    env = {**os.environ, "COTERIE_MEASUREMENTS": "off", "HF_HUB_OFFLINE": "1"}
    inputs = MODELS["135M"], "chats.jsonl"
    options = ["--agents", "2", "--steps", "1", "--batch", "4", "--validation", "0.002"]
    with TemporaryDirectory() as name:

        def first_step_s(*words: str) -> float:
            command = [sys.executable, "-m", "coterie.cli", *words, "--runs", words[0]]
            began_s = time.time()
            subprocess.check_output(command, cwd=name, env=env)
            events = read(Path(name, words[0], "chats/events.jsonl"))
            return select(events, kind="block")[0]["time_s"] - began_s

        Path(name, "chats.jsonl").write_text("".join(lines[:800]))
        times_s = {"finetune": first_step_s("finetune", *inputs, *options)}
        command, began_s = [sys.executable, str(PLAIN_LORA), *inputs], time.time()
        plain_s = float(subprocess.check_output(command, cwd=name, env=env)) - began_s
        times_s["train"] = first_step_s("train", "chats.yaml")
    for word, ours_s in times_s.items():
        times = {"coterie_s": ours_s, "plain_s": plain_s, "ratio": ours_s / plain_s}
        yield {"what": f"first step of LoRA, {word}", "agents": 2, **times}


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
    parser.add_argument("--fine-tuning", type=int, default=2, help="its number of repetitions")
    args = parser.parse_args()
    results = Results(args, [])
    with TemporaryDirectory() as cache:
        for repeat in range(0 if args.show else args.repeats):
            progress(f"repetition {repeat + 1} of {args.repeats}")
            results.add(measure(cache))
    if args.fine_tuning and not args.show:
        download_model()
        for _ in range(args.fine_tuning):
            results.add(time_fine_tuning())
    print_table("The start of a run", results.measured, "what agents")


if __name__ == "__main__":
    main()
