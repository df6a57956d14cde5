"""Compare the losses and gradients of DPO, GRPO and distillation with those of TRL's trainers.

Needs transformers, peft and trl. Both sides get the same few samples and the same random LoRA
adapter on SmolLM2-135M-Instruct, in float32. Coterie packs the samples into a tree of tokens, as
in a run. An error is the norm of the difference, relative to the norm of TRL's value.

Each side tokenizes the pairs of DPO itself. TRL also trains on the line break that the chat
template writes after the end token, so it is measured with and without that token. The samples of
GRPO have stale log-probabilities, so that both clipping bounds and the cap are active. TRL
derives its prompts, advantages, masks and reference from the same responses and rewards.
"""

from __future__ import annotations

import argparse
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from importlib import metadata
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from benchmarks.common.report import Results, Row, make_parser, print_table, progress
from benchmarks.post_training.tasks import STUDENT, as_chat, load_model
from coterie.config.chat_options import SYSTEM_PROMPT
from coterie.config.job import parse_job
from coterie.llm.models.model import adapter_weights
from coterie.llm.objectives.grpo import advantages
from coterie.llm.post_training.episodes import Episode
from coterie.llm.post_training.samples import Sample
from coterie.llm.training_data.chat_examples import IGNORED
from coterie.split.post_training.judges import grpo_sample
from coterie.split.post_training.preferences import PreferenceTask
from coterie.split.post_training.task import IS_TEACHER, ObjectiveTask
from coterie.split.post_training.teacher import TeacherModel
from coterie.split.training.language_model import spec_of
from coterie.split.training.task import StageBatch
from coterie.tasks.post_training import PostTrainingData

TEACHER = "HuggingFaceTB/SmolLM2-360M-Instruct"
RANK, ROW_TOKENS, ADAPTER_STD = 8, 512, 0.01
PAIRS = [
    {"prompt": "What is 7 + 15?", "chosen": "7 + 15 = 22", "rejected": "7 + 15 = 21, I think."},
    {"prompt": "Name a colour.", "chosen": "Blue is a colour.", "rejected": "Table."},
]
REWARDS = (1.0, 0.0, 0.5, 0.0)  # of the two responses to each prompt, which are those of the pairs
STALE_RATIOS = (0.5, 0.9, 1.1, 2.0, 6.0)  # of consecutive tokens
# Each case has the keys of `task.grpo`, the same settings for TRL, and a system prompt.
GRPO_CASES: dict[str, tuple[Row, Row, str]] = {
    "GRPO, stale samples": ({}, {}, ""),
    "GRPO, temperature 0.7": ({"temperature": 0.7}, {"temperature": 0.7}, ""),
    "GRPO, KL penalty 0.5": ({"kl_penalty": 0.5}, {"beta": 0.5}, ""),
    "GRPO, cut-off left out": ({"skip_cut_off": True}, {"mask_truncated_completions": True}, ""),
    "GRPO, system prompt": ({}, {}, "Answer briefly."),
    "GRPO, all four": (
        {"temperature": 1.3, "kl_penalty": 0.5, "skip_cut_off": True},
        {"temperature": 1.3, "beta": 0.5, "mask_truncated_completions": True},
        "Answer briefly.",
    ),
}

Outcome = tuple[float, Tensor]  # a loss and its gradient


def randomize(adapter: Mapping[str, Any]) -> None:
    generator = torch.Generator().manual_seed(0)
    for name in sorted(adapter):
        adapter[name].detach().normal_(std=ADAPTER_STD, generator=generator)


def outcome(loss: Tensor, adapter: Mapping[str, Any]) -> Outcome:
    gradients = torch.autograd.grad(loss, [adapter[name] for name in sorted(adapter)])
    return loss.item(), torch.cat([each.flatten() for each in gradients])


class Coterie:
    """A job's task and a shard with the whole model, which are called as a stage calls them."""

    def __init__(self, folder: Path, **objective: Any) -> None:
        records = PAIRS if "dpo" in objective else [{"prompt": each["prompt"]} for each in PAIRS]
        (folder / "data.json").write_text(json.dumps(records))
        spec = {"model": STUDENT, "train": "data.json", "validation": 0, "lora": RANK, **objective}
        values = {"name": "agreement", "root": str(folder), "batch": 2, "until": {"steps": 1}}
        task = {"kind": "language_model", "precision": "float32", **spec}
        job = parse_job({**values, "task": task, "optimizer": "torch.optim:SGD"})
        self.spec = spec_of(job)
        self.task: Any = (
            PreferenceTask(job)
            if self.spec.dpo
            else ObjectiveTask(job, PostTrainingData.load(self.spec, folder))
        )
        source, whole = self.task.source.to_json(), self.task.size.whole
        self.shard = self.task.build_shard(job, source, whole, 32, "cpu")
        randomize(self.shard.trained_parameters())

    def train(self, samples: Sequence[Sample]) -> Outcome:
        batch = self.pack(samples)
        summed = self.shard.summed_loss(
            hidden(self.shard, batch), batch.label_positions, batch.labels, **batch.loss_inputs
        )
        return outcome(summed / batch.weight, self.shard.trained_parameters())

    def pack(self, samples: Sequence[Sample]) -> StageBatch:
        [batch] = self.task.micro_batches(samples, ROW_TOKENS)
        return batch  # type: ignore[no-any-return]

    @torch.no_grad()
    def score(self, sample: Sample, uses_adapter: bool = True) -> Tensor:
        batch = self.pack([sample])
        self.shard.use_adapter(uses_adapter)
        found = self.shard.logprobs(hidden(self.shard, batch), batch.label_positions, batch.labels)
        self.shard.use_adapter(True)
        return torch.as_tensor(found)

    def episodes(self) -> list[Episode]:
        """Return the texts of the pairs as generated responses, of which the second is cut off."""
        data, episodes = self.task.data, list[Episode]()
        for prompt, pair in zip(data.records.train, PAIRS, strict=True):
            for text in pair["chosen"], pair["rejected"]:
                is_cut_off = len(episodes) == 1
                own = data.tokenizer.encode(text) + [data.tokenizer.eos_token_id] * (not is_cut_off)
                episodes.append(Episode(prompt, 0, own, [True] * len(own), is_cut_off=is_cut_off))
        return episodes

    def responses(self) -> list[Sample]:
        return [Sample([each.example()], len(each.tokens)) for each in self.episodes()]


def hidden(shard: Any, batch: StageBatch) -> Any:
    return shard.run_blocks(shard.embed(batch.inputs, batch.positions), batch.positions)


def make_trainer(
    kind: str, folder: Path, records: Sequence[Row], settings: Row, **parts: Any
) -> Any:
    """Return one of TRL's trainers, with the adapter that Coterie has."""
    import datasets
    import peft
    import trl

    model, tokenizer = load_model(STUDENT)
    plain = {"use_cpu": True, "bf16": False, "gradient_checkpointing": False, "report_to": []}
    trainer = getattr(trl, f"{kind}Trainer")(
        model=model,
        args=getattr(trl, f"{kind}Config")(output_dir=str(folder), **plain, **settings),
        train_dataset=datasets.Dataset.from_list([*records]),
        processing_class=tokenizer,
        peft_config=peft.LoraConfig(r=RANK, lora_alpha=2 * RANK, target_modules="all-linear"),
        **parts,
    )
    randomize(adapter_weights(trainer.model.train()))
    trainer.current_gradient_accumulation_steps = 1
    return trainer


def trl_outcome(trainer: Any, inputs: Row) -> Outcome:
    return outcome(trainer.compute_loss(trainer.model, inputs), adapter_weights(trainer.model))


def trl_inputs(samples: Sequence[Sample]) -> dict[str, Tensor]:
    """Pad the prompts on the left and the responses on the right."""
    examples = [sample.examples[0] for sample in samples]
    inputs = {"num_items_in_batch": torch.tensor(sum(each.num_labels for each in samples))}
    for name, side in ("prompt", "left"), ("completion", "right"):
        parts = [e["input_ids"][(e["labels"] == IGNORED) == (name == "prompt")] for e in examples]
        ids_BT = pad_sequence([*map(torch.from_numpy, parts)], True, -1, side)
        inputs |= {f"{name}_ids": ids_BT.clamp(min=0), f"{name}_mask": (ids_BT >= 0).long()}
    return inputs


def compare(case: str, own: Outcome, other: Outcome) -> Row:
    progress(f"{case}: {own[0]} and {other[0]}")
    return {
        "case": case,
        "Coterie's loss": own[0],
        "TRL's loss": other[0],
        "loss error": abs(own[0] / other[0] - 1),
        "gradient error": float((own[1] - other[1]).norm() / other[1].norm()),
        "cosine": float(torch.cosine_similarity(own[1].double(), other[1].double(), 0)),
    }


def dpo(folder: Path, args: argparse.Namespace) -> Iterator[Row]:
    coterie, samples = Coterie(folder, dpo={}), []
    for sample in coterie.task.samples[: len(PAIRS)]:
        numbers_L = torch.arange(sample.num_labels)
        num_chosen = Sample(sample.examples[:1], 1).num_labels
        inputs = {
            "reference_L": coterie.score(sample, uses_adapter=False),
            "signs_L": torch.where(numbers_L < num_chosen, 1.0, -1.0),
            "starts_L": numbers_L == 0,
        }
        samples.append(replace(sample, inputs=inputs))
    own, sides = coterie.train(samples), ("chosen", "rejected")
    records = [
        {"prompt": as_chat(each), **{s: [{"role": "assistant", "content": each[s]}] for s in sides}}
        for each in PAIRS
    ]
    trainer = make_trainer("DPO", folder, records, {})
    rows = [*trainer.train_dataset]
    ended = [row | {f"{side}_ids": row[f"{side}_ids"][:-1] for side in sides} for row in rows]
    for case, each in ("DPO, up to the end token", ended), ("DPO, TRL with the line break", rows):
        yield compare(case, own, trl_outcome(trainer, trainer.data_collator(each)))


def grpo(folder: Path, args: argparse.Namespace) -> Iterator[Row]:
    for case, (keys, config, system) in GRPO_CASES.items():
        options = {SYSTEM_PROMPT: system} if system else {}
        coterie = Coterie(folder, grpo={"rewards": ["regex:.*"], **keys}, template_options=options)
        episodes, samples = coterie.episodes(), stale_samples(coterie)
        trainer, inputs = trl_step(folder, coterie.spec.grpo, config, system, episodes)
        stale = pad_sequence([each.inputs["sampled_L"] for each in samples], True)
        other = trl_outcome(trainer, inputs | {"old_per_token_logps": stale})
        yield compare(case, coterie.train(samples), other)


def stale_samples(coterie: Coterie) -> list[Sample]:
    settings, samples = coterie.spec.grpo, []
    assert settings is not None
    found = advantages(REWARDS[:2], settings) + advantages(REWARDS[2:], settings)
    for episode, advantage in zip(coterie.episodes(), found, strict=True):
        bare = Sample([episode.example()], 1)
        ratios_L = torch.tensor(np.resize(STALE_RATIOS, bare.num_labels), dtype=torch.float32)
        episode.logprobs = (coterie.score(bare) - ratios_L.log()).tolist()
        sample = grpo_sample(episode, advantage, settings)
        if settings.kl_penalty:
            reference_L = coterie.score(bare, uses_adapter=False)
            sample = replace(sample, inputs={**sample.inputs, "reference_L": reference_L})
        samples.append(sample)
    return samples


def trl_step(
    folder: Path, settings: Any, config: Row, system: str, episodes: Sequence[Episode]
) -> tuple[Any, dict[str, Any]]:
    """Let TRL prepare the inputs of its loss, as if it had generated these responses."""
    bounds = {"epsilon": settings.clip_low, "epsilon_high": settings.clip_high}
    plain = {"delta": settings.max_ratio, "loss_type": "dapo", "scale_rewards": "none"}
    config = {**bounds, **plain, "num_generations": 2, **config}
    trainer = make_trainer("GRPO", folder, PAIRS, config, reward_funcs=lambda **_: [*REWARDS])
    trainer._generate_single_turn = lambda *_: ([each.tokens for each in episodes], None, None)
    first = [{"role": "system", "content": system}] if system else []
    prompts = [{"prompt": first + as_chat(pair)} for pair in PAIRS for _ in range(2)]
    return trainer, trainer._generate_and_score_completions(prompts)


@torch.no_grad()
def taught(coterie: Coterie, folder: Path) -> list[Sample]:
    """Return the responses with the teacher's log-probabilities of all tokens, sorted."""
    teacher, samples = TeacherModel.of(coterie.spec, folder, coterie.spec.planned_tokens), []
    values = {IS_TEACHER: True, "source": teacher.source.to_json()}
    shard = coterie.task.build_shard(coterie.task.job, values, teacher.size.whole, 32, "cpu")
    size = teacher.size.vocabulary_size
    for sample in coterie.responses():
        batch = coterie.pack([sample])
        found = shard.top_logprobs(hidden(shard, batch), batch.label_positions, size, size)
        samples.append(replace(sample, inputs={"teacher_LK": found[0]}, candidates_LK=found[1]))
    return samples


def most_likely(sample: Sample, num: int | None) -> Sample:
    assert sample.candidates_LK is not None
    inputs = {"teacher_LK": sample.inputs["teacher_LK"][:, :num]}
    return replace(sample, inputs=inputs, candidates_LK=sample.candidates_LK[:, :num])


def distillation(folder: Path, args: argparse.Namespace) -> Iterator[Row]:
    samples, trainer = list[Sample](), None
    for divergence, beta in ("forward", 0.0), ("reverse", 1.0):
        coterie = Coterie(folder, distillation={"teacher": args.teacher, "divergence": divergence})
        assert coterie.spec.distillation is not None
        samples = samples or taught(coterie, folder)
        trainer = trainer or make_trainer(
            "Distillation", folder, PAIRS, {}, teacher_model=load_model(args.teacher)[0]
        )
        trainer.beta = beta
        other = trl_outcome(trainer, trl_inputs(samples))
        for num in None, coterie.spec.distillation.top_k:
            own = coterie.train([most_likely(each, num) for each in samples])
            tokens = f"top {num}" if num else "all tokens"
            yield compare(f"distillation, {divergence} KL, {tokens}", own, other)


OBJECTIVES = {"dpo": dpo, "grpo": grpo, "distillation": distillation}


def measure(args: argparse.Namespace) -> Iterator[Row]:
    for name in args.objectives:
        with TemporaryDirectory() as folder:
            for row in OBJECTIVES[name](Path(folder), args):
                yield {**row, "trl": metadata.version("trl")}


def main() -> None:
    parser = make_parser(__doc__, has_results=True)
    parser.add_argument("--teacher", default=TEACHER)
    parser.add_argument("--objectives", nargs="+", choices=OBJECTIVES, default=[*OBJECTIVES])
    args = parser.parse_args()
    results = Results(args, [])
    results.add(() if args.show else measure(args))
    print_table("Losses and gradients against TRL", results.measured, "case")


if __name__ == "__main__":
    main()
