"""Measure how much of the gap to its teacher a student closes by on-policy distillation.

Needs transformers and peft. SmolLM2-1.7B-Instruct teaches SmolLM2-135M-Instruct on prompts without
answers. Transformers then measures the greedy accuracy of the base model, the exported student and
the teacher on held-out prompts, in float32. The run itself evaluates on only two prompts, because
the teacher is slow.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

from benchmarks.common.report import (
    Results,
    Row,
    make_parser,
    print_table,
    progress,
    ratio,
    select,
)
from benchmarks.post_training.tasks import (
    NUM_HELD_OUT,
    STUDENT,
    TASKS,
    TEACHER,
    accuracy,
    add_job_options,
    load_model,
    write_job,
)
from benchmarks.training.split_model_runs import Commands

NUM_VALIDATION = 2


def distil(folder: Path, seed: int, args: argparse.Namespace) -> float:
    """Train a student, export it to `student` in the folder, and return the seconds of training."""
    prompts = [{"prompt": record["prompt"]} for record in TASKS[args.task].split()[0]]
    options = ["--teacher", args.teacher, "--steps", args.steps, "--seed", seed]
    options += ["--set", f"task.distillation.evaluate_every={args.steps}", *args.finetune.split()]
    job = write_job(folder, prompts[NUM_VALIDATION:], prompts[:NUM_VALIDATION], options)
    commands = Commands(folder)
    first, *later = select(commands.train(job, ()), kind="scores")
    target = ["--to", "huggingface", "--merge", "--step", "latest", "--out", folder / "student"]
    commands.run("export", "export", folder / job["name"], *target)
    return float(later[-1]["time_s"] - first["time_s"] - sum(each["seconds"] for each in later))


def measure(args: argparse.Namespace) -> Iterator[Row]:
    def evaluate(model: str) -> float:
        task = TASKS[args.task]
        score = accuracy(*load_model(model), task, task.split()[1][: args.held_out])
        progress(f"{model}: {score:.0%}")
        return score

    base, teacher = evaluate(STUDENT), evaluate(args.teacher)
    for seed in args.seeds:
        with TemporaryDirectory() as folder:
            training_s = distil(Path(folder), seed, args)
            student = evaluate(f"{folder}/student")
        yield {
            "task": args.task,
            "steps": args.steps,
            "base": base,
            "student": student,
            "teacher": teacher,
            "gap closed": ratio(student - base, teacher - base),
            "training_s": training_s,
        }


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    add_job_options(parser)
    parser.add_argument("--steps", type=int, default=32, help="32 steps are one epoch")
    parser.add_argument("--held-out", type=int, default=NUM_HELD_OUT, help="the number of prompts")
    parser.add_argument("--task", choices=TASKS, default="sums")
    parser.add_argument("--teacher", default=TEACHER)
    args = parser.parse_args()
    results = Results(args, [])
    results.add(() if args.show else measure(args))
    print_table("Held-out accuracy after distillation", results.measured, "task steps")


if __name__ == "__main__":
    main()
