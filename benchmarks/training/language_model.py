"""Compare LoRA fine-tuning with TRL's SFTTrainer, and three unequal hosts with the fastest one.

Needs transformers, peft, trl and GSM8K in COTERIE_DATA. The part `hosts` also needs root.

The part `machine` gives both sides the same tokens in the same order, the same initial adapter and
the same optimizer, all in float32. SFTTrainer keeps its other defaults, which include activation
checkpointing, and is also run without that. The first step is not timed.

The part `hosts` trains for one epoch with the strategy `auto` on hosts with speeds of 4 : 2 : 1,
and on the fastest host alone. The ratio compares their training steps, including synchronisation.
The whole run also includes measuring, evaluating and saving. Emulated hosts slow each
other down, so the speed at which the fastest host computed beside the others is reported too.

Tokens are those of the examples, without padding.
"""

from __future__ import annotations

import argparse
import functools
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from benchmarks.common.data import data_file
from benchmarks.common.report import Results, Row, make_parser, print_table, progress, select
from benchmarks.training.fine_tuning_runs import Cell, run_job
from coterie.config.language_model import LanguageModelSpec
from coterie.tasks.fine_tuning import LanguageModel
from coterie.training.learner import LearnerSetup, ModelLearner
from coterie.training.sample_order import SampleOrder

MODELS = {size: f"HuggingFaceTB/SmolLM2-{size}-Instruct" for size in ("135M", "360M")}
GSM8K = "https://github.com/openai/grade-school-math/raw/master/grade_school_math/data/train.jsonl"
RANK, LEARNING_RATE, NUM_VALIDATION = 8, 2e-4, 8
TIMEOUT_S = 3600.0
FASTEST = "agent-0"


@dataclass(frozen=True)
class Steps:
    """The loss and the duration of each step."""

    losses: Sequence[float]
    durations_s: Sequence[float]


def write_task(folder: Path, size: str, num_train: int) -> LanguageModel:
    """Write the first problems of GSM8K into a folder, and return the task that trains on them."""
    lines = data_file("gsm8k/train.jsonl", GSM8K).read_text().splitlines(keepends=True)
    train, validation = folder / "train.jsonl", folder / "validation.jsonl"
    train.write_text("".join(lines[:num_train]))
    validation.write_text("".join(lines[-NUM_VALIDATION:]))
    spec = LanguageModelSpec(
        model=MODELS[size],
        train=str(train),
        validation=str(validation),
        lora=RANK,
        precision="float32",
    )
    return LanguageModel("benchmark", spec, str(folder))


def count_tokens(task: LanguageModel, indices: Sequence[int]) -> int:
    return sum(len(task.examples.train[index]["input_ids"]) for index in indices)


def make_learner(task: LanguageModel, num_steps: int) -> ModelLearner:
    """Create a learner with the optimizer and the schedule that SFTTrainer has by default."""
    import transformers

    adamw = functools.partial(torch.optim.AdamW, lr=LEARNING_RATE, weight_decay=0.0, fused=True)
    decay = functools.partial(
        transformers.get_linear_schedule_with_warmup,
        num_warmup_steps=0,
        num_training_steps=num_steps,
    )
    return ModelLearner(LearnerSetup(task, adamw, decay, scheduler_every="step"))


def train_ours(task: LanguageModel, batches: Sequence[list[int]]) -> Steps:
    learner, losses, durations_s = make_learner(task, len(batches)), [], []
    for indices in batches:
        began_s = time.perf_counter()
        losses.append(learner.step(indices))
        durations_s.append(time.perf_counter() - began_s)
    return Steps(losses, durations_s)


def make_step_clock() -> Any:
    import transformers

    class StepClock(transformers.TrainerCallback):
        """Times each step of a Trainer, without its data loading and logging."""

        def __init__(self) -> None:
            self.durations_s: list[float] = []

        def on_step_begin(self, *args: Any, **kwargs: Any) -> None:
            self.began_s = time.perf_counter()

        def on_step_end(self, *args: Any, **kwargs: Any) -> None:
            self.durations_s.append(time.perf_counter() - self.began_s)

    return StepClock()


def train_trl(task: LanguageModel, batches: Sequence[list[int]], **options: Any) -> Steps:
    import datasets
    import peft
    import transformers
    import trl

    clock = make_step_clock()
    rows = [task.examples.train[index] for indices in batches for index in indices]
    trainer = trl.SFTTrainer(
        transformers.AutoModelForCausalLM.from_pretrained(task.spec.model, dtype=torch.float32),
        trl.SFTConfig(
            task.root,
            per_device_train_batch_size=len(batches[0]),
            num_train_epochs=1,
            learning_rate=LEARNING_RATE,
            train_sampling_strategy="sequential",
            bf16=False,
            use_cpu=True,
            logging_steps=1,
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
            **options,
        ),
        train_dataset=datasets.Dataset.from_list(rows),
        peft_config=peft.LoraConfig(
            task_type="CAUSAL_LM", r=RANK, lora_alpha=2 * RANK, target_modules="all-linear"
        ),
        callbacks=[clock],
    )
    trainer.remove_callback(transformers.PrinterCallback)
    report = trainer.model.load_state_dict(make_learner(task, 1).weights(), strict=False)
    assert not report.unexpected_keys
    trainer.train()
    losses = [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]
    return Steps(losses, clock.durations_s)


def measure_machine(size: str, args: argparse.Namespace) -> Iterator[Row]:
    arms = {"Coterie": train_ours, "SFTTrainer": train_trl}
    if not args.quick:
        arms["no checkpointing"] = functools.partial(train_trl, activation_checkpointing=False)
    with TemporaryDirectory() as folder:
        task = write_task(Path(folder), size, args.steps * args.batch)
        order = SampleOrder(task.num_train, seed=0).order(0)
        batches = order.reshape(args.steps, args.batch).tolist()
        num_tokens = sum(count_tokens(task, indices) for indices in batches[1:])
        for repeat in range(args.repeats):
            progress(f"{size} on one machine, repeat {repeat + 1}")
            steps = {name: arms[name](task, batches) for name in [*arms][:: (-1) ** repeat]}
            rates = {name: num_tokens / sum(steps[name].durations_s[1:]) for name in arms}
            ratios = {f"× {name}": rates["Coterie"] / rates[name] for name in [*arms][1:]}
            pairs = zip(steps["Coterie"].losses, steps["SFTTrainer"].losses, strict=True)
            difference = max(abs(ours - theirs) for ours, theirs in pairs)
            row = {"part": "machine", "model": size, **rates, **ratios}
            yield {**row, "largest loss difference": difference}


def computed_per_s(task: LanguageModel, events: Sequence[Row]) -> float:
    """Return the tokens per second of the fastest agent in a group, without its waiting time."""
    commits, work = select(events, kind="committed"), select(events, kind="work", member=FASTEST)
    spans = [span for commit in commits for span in commit["leases"].get(FASTEST, ())]
    indices = SampleOrder(task.num_train, seed=0).indices(0, spans)
    return count_tokens(task, indices) / sum(report["compute_s"] for report in work)


def train_on_hosts(task: LanguageModel, args: argparse.Namespace, num_hosts: int) -> Row:
    job = {
        "task": task.spec.model_dump(mode="json"),
        "optimizer": {"call": "torch.optim:AdamW", "with": {"lr": LEARNING_RATE, "fused": True}},
        "batch": args.batch,
        "until": {"epochs": 1},
        "root": task.root,
        **({"strategy": args.strategy} if num_hosts > 1 else {}),
    }
    events, _ = run_job(Cell("", 0, args.mbit, TIMEOUT_S), job, num_hosts)
    plans, scores = select(events, kind="decision"), select(events, kind="scores")
    if not select(events, kind="stopped", ok=True):
        raise RuntimeError(f"The run did not finish within {TIMEOUT_S:g} s.")
    # The last `committed` event is no use here, because a group logs it after its final save.
    training_s = scores[-1]["time_s"] - plans[0]["time_s"] - sum(s["seconds"] for s in scores)
    chosen = plans[-1]["chosen"]
    return {
        "per_s": count_tokens(task, range(task.num_train)) / training_s,
        "whole_s": events[-1]["time_s"] - select(events, state="ready")[-1]["time_s"],
        "fastest_per_s": computed_per_s(task, events) if num_hosts > 1 else None,
        "loss": scores[-1]["metrics"]["test_loss"],
        "plan": f"{chosen['strategy']}, shares {[*chosen['shares'].values()]}",
    }


def measure_hosts(size: str, args: argparse.Namespace) -> Iterator[Row]:
    with TemporaryDirectory() as folder:
        task = write_task(Path(folder), size, args.host_steps * args.batch)
        task.build()  # downloads the weights, because the hosts cannot
        for repeat in range(args.repeats):
            progress(f"{size} on three hosts, repeat {repeat + 1}")
            runs = {num: train_on_hosts(task, args, num) for num in (1, 3)[:: (-1) ** repeat]}
            yield {
                "part": "hosts",
                "model": size,
                "fastest alone": runs[1]["per_s"],
                "three hosts": runs[3]["per_s"],
                "ratio": runs[3]["per_s"] / runs[1]["per_s"],
                "fastest beside the others": runs[3]["fastest_per_s"],
                "ratio of whole runs": runs[1]["whole_s"] / runs[3]["whole_s"],
                "loss alone": runs[1]["loss"],
                "loss on three": runs[3]["loss"],
                "plan": runs[3]["plan"],
            }


PARTS = {"machine": measure_machine, "hosts": measure_hosts}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=[*PARTS])
    parser.add_argument("--models", nargs="+", choices=MODELS, default=[*MODELS])
    parser.add_argument("--batch", type=int, default=8)
    parser.add_argument("--steps", type=int, default=5, help="on one machine")
    parser.add_argument("--host-steps", type=int, default=32, help="on three hosts")
    parser.add_argument("--repeats", type=int, default=3)
    parser.add_argument("--mbit", type=float, default=20.0)
    parser.add_argument("--strategy", default="auto")
    parser.add_argument("--quick", action="store_true", help="135M on one machine, in four minutes")
    args = parser.parse_args()
    if args.quick:
        args.parts, args.models, args.steps, args.repeats = ["machine"], ["135M"], 3, 1
    results = Results(args, [])
    for part in () if args.show else args.parts:
        for size in args.models:
            results.add(PARTS[part](size, args))
    for part in PARTS:
        print_table("Trained tokens per second", select(results.measured, part=part), "part model")


if __name__ == "__main__":
    main()
