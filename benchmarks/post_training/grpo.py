"""Compare the time to a held-out accuracy with that of TRL's GRPOTrainer, on one machine.

Needs transformers, peft and trl. SmolLM2-135M-Instruct learns a generated task in float32, until
its greedy accuracy on held-out prompts is 30 points above that of the base model. GRPOTrainer gets
the settings of the job that `coterie finetune` writes, and the prompts in the same order. It runs
without activation checkpointing, which would slow it down.

Times start at the first step, leave out evaluations, and are interpolated between two of them.
`generation_s` is the part of a step that the learner spends waiting for responses. The ceiling is
the speed-up of GRPOTrainer's steps if generation took no time.
"""

from __future__ import annotations

import argparse
import pkgutil
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from benchmarks.common.report import Results, Row, make_parser, progress
from benchmarks.post_training.tasks import (
    TASKS,
    Race,
    Task,
    accuracy,
    add_race_options,
    as_chat,
    load_model,
    print_races,
    race_coterie,
    write_race_job,
)
from benchmarks.training.split_model_runs import Commands
from coterie.config.job import load_job
from coterie.training.sample_order import SampleOrder


def trl_config(job: Row) -> Any:
    """Translate a job with all its defaults into the settings of GRPOTrainer."""
    import trl

    grpo = job["task"]["grpo"]
    return trl.GRPOConfig(
        job["root"],
        seed=job["seed"],
        max_steps=int(job["until"]["steps"]),
        per_device_train_batch_size=job["batch"] * grpo["group_size"],
        num_generations=grpo["group_size"],
        max_completion_length=grpo["max_new_tokens"],
        temperature=1.0,
        epsilon=grpo["clip_low"],
        epsilon_high=grpo["clip_high"],
        delta=grpo["max_ratio"],
        beta=0.0,
        loss_type="dapo",
        scale_rewards="group" if grpo["scale_rewards"] else "none",
        max_grad_norm=job["task"]["max_grad_norm"],
        shuffle_dataset=False,
        activation_checkpointing=False,
        bf16=False,
        use_cpu=True,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )


def make_trainer(job: Row, train: Sequence[Row], reward: Callable[..., list[float]]) -> Any:
    import datasets
    import peft
    import transformers
    import trl

    def create(section: str, first: Any) -> Any:
        return pkgutil.resolve_name(job[section]["call"])(first, **job[section]["with"])

    transformers.set_seed(job["seed"])
    (model, tokenizer), lora = load_model(job["task"]["model"]), job["task"]["lora"]
    adapter = peft.LoraConfig(
        task_type="CAUSAL_LM",
        r=lora["rank"],
        lora_alpha=lora["alpha"] or 2 * lora["rank"],
        target_modules=lora["modules"] or "all-linear",
    )
    model = peft.get_peft_model(model, adapter)
    optimizer = create("optimizer", [each for each in model.parameters() if each.requires_grad])
    order = SampleOrder(len(train), job["seed"]).order(0).tolist()
    trainer = trl.GRPOTrainer(
        model,
        reward,
        trl_config(job),
        datasets.Dataset.from_list([train[i] for i in order]),
        processing_class=tokenizer,
        optimizers=(optimizer, create("scheduler", optimizer)),
    )
    trainer.remove_callback(transformers.PrinterCallback)
    return trainer


def race_trl(job: Row, task: Task, args: argparse.Namespace) -> Row:
    import transformers

    def reward(completions: list[Any], answer: list[str], **_: Any) -> list[float]:
        responses = (completion[0]["content"] for completion in completions)
        return [*map(float, map(task.is_correct, responses, answer))]

    train = [{**record, "prompt": as_chat(record)} for record in task.split()[0]]
    trainer, race, generations_s = make_trainer(job, train, reward), Race(args), []
    model, generate, held_out = trainer.model, trainer._generate, task.split()[1][: args.held_out]

    def timed_generate(*arguments: Any) -> Any:
        began_s = time.perf_counter()
        generated = generate(*arguments)
        generations_s.append(time.perf_counter() - began_s)
        progress(f"generated in {generations_s[-1]:.1f} s")
        return generated

    class Evaluation(transformers.TrainerCallback):
        def on_step_end(self, _: Any, state: Any, control: Any, **kwargs: Any) -> None:
            if state.global_step % args.evaluate_every == 0 or state.global_step == state.max_steps:
                began_s = time.perf_counter()
                score = accuracy(model.eval(), trainer.processing_class, task, held_out)
                ended_s = time.perf_counter()
                if race.add(state.global_step, score, ended_s, ended_s - began_s):
                    control.should_training_stop = True

        on_train_begin = on_step_end

    trainer._generate = timed_generate
    trainer.add_callback(Evaluation())
    trainer.train()
    figures, generation_s = race.figures(), sum(generations_s) / len(generations_s)
    learning_s = figures["step_s"] - generation_s
    split = {"generation_s": generation_s, "learning_s": learning_s}
    return {**figures, **split, "ceiling": figures["step_s"] / learning_s}


def measure(name: str, args: argparse.Namespace) -> Iterator[Row]:
    for seed in args.seeds:
        row: dict[str, Any] = {"task": name, "seed": seed}
        with TemporaryDirectory() as temporary:
            folder, task = Path(temporary), TASKS[name]
            job = write_race_job(folder, task, seed, args)
            row["job"] = load_job(folder / "run.yaml").model_dump(mode="json", by_alias=True)
            for side in ("Coterie", "TRL")[:: (-1) ** seed]:
                progress(f"{side} on {name}, seed {seed}")
                if side == "TRL":
                    row[side] = race_trl(row["job"], task, args)
                else:
                    row[side] = race_coterie(Commands(folder).train(job, ()), args)
        yield row


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    add_race_options(parser, [*TASKS])
    args = parser.parse_args()
    results = Results(args, [])
    for name in () if args.show else args.tasks:
        results.add(measure(name, args))
    print_races("GRPO on one machine", results.measured, "Coterie", "TRL")


if __name__ == "__main__":
    main()
