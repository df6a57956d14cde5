"""The generated tasks of the post-training benchmarks, their jobs, and their figures."""

from __future__ import annotations

import argparse
import json
import os
import random
import re
import subprocess
import sys
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
import yaml

from benchmarks.common.curves import crossing
from benchmarks.common.report import Row, print_table, progress, ratio, select
from benchmarks.training.split_model_runs import RunFailed

STUDENT, TEACHER = (f"HuggingFaceTB/SmolLM2-{size}-Instruct" for size in ("135M", "1.7B"))
MAX_NEW_TOKENS, NUM_HELD_OUT, NUM_TRAIN = 16, 100, 256
NOUNS = """apple bread candle chair cloud forest garden horse house lemon ocean paper pencil queen
river snake stone table tiger window"""
ADJECTIVES = """big black blue clean cold dark dry green heavy large long new old red small warm wet
white"""


@dataclass(frozen=True)
class Task:
    """Prompts with their answers, the built-in reward for them, and an independent check."""

    answers: dict[str, str]
    reward: str
    is_correct: Callable[[str, str], bool]

    def split(self) -> tuple[list[Row], list[Row]]:
        """Return the training and the held-out records, which are the same for all seeds."""
        records = [{"prompt": prompt, "answer": answer} for prompt, answer in self.answers.items()]
        random.Random(0).shuffle(records)
        return records[NUM_HELD_OUT:][:NUM_TRAIN], records[:NUM_HELD_OUT]


def ends_with_number(response: str, answer: str) -> bool:
    return [*map(float, re.findall(r"-?\d+(?:\.\d+)?", response)[-1:])] == [float(answer)]


TASKS = {
    "sums": Task(
        {f"What is {a} + {b}?": str(a + b) for a, b in product(range(2, 21), repeat=2)},
        "number",
        ends_with_number,
    ),
    "grammar": Task(
        {
            f"Correct the grammar: The {noun} are {adjective}.": f"The {noun} is {adjective}."
            for noun, adjective in product(NOUNS.split(), ADJECTIVES.split())
        },
        "exact",
        lambda response, answer: response.strip() == answer,
    ),
}


def as_chat(record: Row) -> list[Row]:
    return [{"role": "user", "content": record["prompt"]}]


def load_model(name: str) -> tuple[Any, Any]:
    """Return a model in float32, and its tokenizer."""
    import transformers

    model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    return model, transformers.AutoTokenizer.from_pretrained(name)


@torch.no_grad()
def respond(model: Any, tokenizer: Any, records: Sequence[Row], **sampling: Any) -> list[str]:
    """Generate a response to each prompt, greedily by default."""
    chats = [*map(as_chat, records)]
    prompts = tokenizer.apply_chat_template(chats, add_generation_prompt=True, return_dict=False)
    # The system prompt is most of each prompt, so it is computed once and the padding follows it.
    shared = os.path.commonprefix(prompts)[:-1]  # noqa: RUF071 - These are tokens, not paths.
    width = max(map(len, prompts))
    padded = [shared + [-1] * (width - len(ids)) + ids[len(shared) :] for ids in prompts]
    ids_BT = torch.tensor(padded)
    cache = model(torch.tensor([shared]), use_cache=True).past_key_values
    cache.batch_repeat_interleave(len(prompts))
    ids_BT = model.generate(
        input_ids=ids_BT.clamp(min=0),
        attention_mask=(ids_BT >= 0).long(),
        past_key_values=cache,
        max_new_tokens=MAX_NEW_TOKENS,
        **{"do_sample": False, "use_cache": True, **sampling},
    )
    return list(tokenizer.batch_decode(ids_BT[:, width:], skip_special_tokens=True))


def accuracy(model: Any, tokenizer: Any, task: Task, records: Sequence[Row]) -> float:
    """Return the fraction of correct responses with greedy decoding."""
    answers = (record["answer"] for record in records)
    return fmean(map(task.is_correct, respond(model, tokenizer, records), answers))


def write_job(
    folder: Path,
    train: Sequence[Row],
    held_out: Sequence[Row],
    options: Sequence[object],
    model: str = STUDENT,
) -> dict[str, Any]:
    """Write the records into a folder, and return the job that `coterie finetune` writes."""
    for name, records in (("train", train), ("held_out", held_out)):
        (folder / f"{name}.jsonl").write_text("".join(f"{json.dumps(r)}\n" for r in records))
    words = [
        *(sys.executable, "-m", "coterie.cli", "finetune", model, folder / "train.jsonl"),
        *("--validation", folder / "held_out.jsonl", "--max-new-tokens", MAX_NEW_TOKENS),
        *("--set", "task.precision=float32", "--name", "run", "--dry-run", *options),
    ]
    done = subprocess.run([*map(str, words)], cwd=folder, capture_output=True, text=True)
    if done.returncode:
        raise RunFailed(f"The job could not be written.\n{done.stdout}{done.stderr}")
    return {**yaml.safe_load((folder / "run.yaml").read_text()), "root": str(folder)}


def add_job_options(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--seeds", type=int, nargs="+", default=[0, 1, 2])
    parser.add_argument(
        "--finetune", default="", metavar="OPTIONS", help="further options for `coterie finetune`"
    )


def add_race_options(parser: argparse.ArgumentParser, tasks: Sequence[str]) -> None:
    """Add the options of a benchmark that measures the time to an accuracy."""
    add_job_options(parser)
    parser.add_argument("--steps", type=int, default=60, help="the most steps of a run")
    parser.add_argument("--min-steps", type=int, default=0, help="even if the gain is reached")
    parser.add_argument("--held-out", type=int, default=NUM_HELD_OUT, help="the number of prompts")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=tasks)
    parser.add_argument("--gain", type=float, default=0.3, help="in accuracy, which ends a run")
    parser.add_argument("--evaluate-every", type=int, default=5, metavar="STEPS")
    parser.add_argument(
        "--minutes", type=float, default=15.0, help="of training, checked at each evaluation"
    )


def write_race_job(folder: Path, task: Task, seed: int, args: argparse.Namespace) -> dict[str, Any]:
    train, held_out = task.split()
    options = ["--reward", task.reward, "--steps", args.steps, "--seed", seed]
    options += ["--set", f"task.grpo.evaluate_every={args.evaluate_every}", *args.finetune.split()]
    return write_job(folder, train, held_out[: args.held_out], options)


class Race:
    """The held-out accuracy of a run, on a clock that stops during evaluations."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.gain, self.limit_s, self.min_steps = args.gain, 60 * args.minutes, args.min_steps
        self.steps: list[int] = []
        self.times_s: list[float] = []
        self.accuracies: list[float] = []
        self._ended_s = self._evaluations_s = self._began_s = 0.0
        self._wall_times_s: list[float] = []  # which include all evaluations

    def add(self, num_steps: int, accuracy: float, ended_s: float, duration_s: float) -> bool:
        """Record an evaluation, and return whether the run should stop."""
        time_s = self.times_s[-1] + ended_s - duration_s - self._ended_s if self.steps else 0.0
        self._evaluations_s += duration_s if self.steps else 0.0
        self._ended_s = ended_s
        self._began_s = self._began_s if self.steps else ended_s - duration_s
        self._wall_times_s.append(ended_s - self._began_s)
        self.steps.append(num_steps)
        self.times_s.append(time_s)
        self.accuracies.append(accuracy)
        progress(f"step {num_steps}: {accuracy:.0%} after {time_s:.0f} s")
        has_reached = self._at_target(self.times_s) is not None and num_steps >= self.min_steps
        return has_reached or time_s >= self.limit_s

    def figures(self) -> dict[str, Any]:
        return {
            "base accuracy": self.accuracies[0],
            "last accuracy": self.accuracies[-1],
            "target_s": self._at_target(self.times_s),
            "target with evaluations_s": self._at_target(self._wall_times_s),
            "steps to target": self._at_target(self.steps),
            "step_s": self.times_s[-1] / self.steps[-1],
            "evaluations_s": self._evaluations_s,
            "curve": [*zip(self.steps, self.times_s, self.accuracies, strict=True)],
        }

    def _at_target(self, xs: Iterable[float]) -> float | None:
        line = [(x, -accuracy) for x, accuracy in zip(xs, self.accuracies, strict=True)]
        return crossing(line, 1e-6 - self.accuracies[0] - self.gain)


def race_coterie(events: Generator[Row], args: argparse.Namespace) -> dict[str, Any]:
    """Follow the events of a run, and end it once the race is over."""
    race, log = Race(args), []
    with closing(events):
        for event in events:
            log.append(event)
            if event["kind"] == "scores" and race.add(
                event["steps"], event["metrics"]["reward"], event["time_s"], event["seconds"]
            ):
                break
    steps = select(log, kind="responses")
    names = sorted({name for step in steps for name in step["generators"]})
    groups = {name: sum(step["generators"].get(name, 0) for step in steps) for name in names}
    return {
        **race.figures(),
        "generation_s": fmean(step["wait_s"] for step in steps),
        "mean lag": fmean(step["lag"] for step in steps),
        "groups": ", ".join(f"{name}: {num}" for name, num in groups.items()),
    }


def print_races(title: str, rows: Sequence[Row], ours: str, baseline: str) -> None:
    """Print the figures of each side, and their ratios for each task and seed."""
    sides = [
        {"task": row["task"], "side": side, **{k: v for k, v in row[side].items() if k != "curve"}}
        for row in rows
        for side in (ours, baseline)
    ]
    print_table(title, sides, "task side")
    ratios = [
        {
            "task": row["task"],
            "× sooner": ratio(row[baseline]["target_s"], row[ours]["target_s"]),
            "× sooner with evaluations": ratio(
                *(row[side].get("target with evaluations_s") for side in (baseline, ours))
            ),
            "× steps per second": row[baseline]["step_s"] / row[ours]["step_s"],
        }
        for row in rows
    ]
    print_table(f"The ratios of {ours} to {baseline}", ratios, "task")
