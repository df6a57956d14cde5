"""Chooses the defaults of `coterie finetune`, and the sample that it shows."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import date
from pathlib import Path
from typing import Any

from coterie.config.chat_options import DATA_VERSION, Vision
from coterie.config.data_names import is_on_hub
from coterie.config.job import Job, parse_job
from coterie.config.language_model import OBJECTIVES, LanguageModelSpec
from coterie.config.overrides import with_overrides
from coterie.config.task_section import SPLIT_VERSION
from coterie.data.files.sources import DataSource, choose_encoding
from coterie.data.pretrained.base_model import locate
from coterie.data.pretrained.gguf_files import refuse_gguf
from coterie.data.pretrained.loading import load_config, load_tokenizer, max_positions
from coterie.data.samples.held_out import AllTrained
from coterie.errors import JobError
from coterie.launch.jobs.post_training_job import check_data
from coterie.llm.chat.chat_prompt import chat_request
from coterie.llm.chat.chat_template import PLAIN_TEMPLATE, ChatTemplate
from coterie.llm.chat.image_inputs import job_vision
from coterie.llm.generation.request import Request
from coterie.llm.responses.chat_format import ChatFormat
from coterie.llm.training_data.chat_examples import (
    IGNORED,
    ChatExamples,
    Example,
    load_job_examples,
)
from coterie.llm.training_data.chat_marks import PairsFound
from coterie.llm.training_data.chats import Chat
from coterie.llm.training_data.example_text import Part, example_parts
from coterie.llm.training_data.validation_split import MAX_VALIDATION_RECORDS

DEFAULT_BATCH = 8
GRPO_BATCH = 4  # prompts, each of which gives a group of responses
# Of the learning rate for imitation. Preferences and rewards give noisier gradients.
LR_FACTORS = {"dpo": 0.1, "grpo": 0.5, "distillation": 1.0}
MIN_EPOCHS = 3
MAX_EPOCHS = 10
MIN_STEPS = 60
# The schedule ends above zero, so that a run that is resumed with more epochs still learns.
FINAL_LR_FACTOR = 0.1
MAX_FACTS = 500  # Larger files are rarely meant to be learned by heart.
FACT_EPOCHS = 20
SHOWN_TEXT_CHARS = 20_000
TEXT_PROMPT_TOKENS = 24
DEFAULT_ROUNDS = 10
# The owner knows neither the size of the guests' files nor the speed of their machines.
FEDERATION = {"local_steps": 8, "deadline_s": 3600}
NO_NEW_PROMPTS = (
    "The model has already been trained on all these prompts, so none is held out. For a score on "
    "new prompts, pass --validation FILE."
)


@dataclass(frozen=True)
class Sample:
    """A held-out prompt, and the response that the data gives to it."""

    prompt: str
    expected: str
    request: Request

    @classmethod
    def of(cls, chat: Chat, tokenizer: Any, vision: Vision | None = None) -> Sample:
        """Take the first response of a conversation, or the continuation of a text."""
        if chat.messages:
            *before, response = chat.messages[: chat.responses[0] + 1]
            request = chat_request(tokenizer, vision, before, chat.tools, Path())
            if ChatFormat(tokenizer, ()).hides_thought_markers:
                request = replace(request, skip_special_tokens=False)
            return cls(before[-1]["content"], response["content"], request)
        ids = tokenizer(chat.text[:SHOWN_TEXT_CHARS], verbose=False)["input_ids"]
        length = min(TEXT_PROMPT_TOKENS, math.ceil(len(ids) / 2))
        parts = (ids[:length], ids[length:])
        prompt, expected = (tokenizer.decode(part, skip_special_tokens=True) for part in parts)
        return cls(prompt, expected, Request(tuple(ids[:length])))


@dataclass(frozen=True)
class FinetuningJob:
    """The keys of a job file, and what was learned about the data while choosing them."""

    values: dict[str, Any]
    description: list[str]
    notes: tuple[str, ...]
    sample: Sample | None  # unless the run itself shows responses, or has no single one to expect
    tokenizer: Any
    spec: LanguageModelSpec  # with the overrides
    example: list[Part]  # the first training example
    rejected: Sequence[Part] = ()  # its other side, if it is a pair
    held_out: Sequence[Example] = ()  # on which the model is scored before and after imitation
    num_train: int = field(default=0, kw_only=True)


def names_in_job(source: DataSource) -> str | list[str]:
    """Return files as the user has named them, and datasets on the Hub with their commits."""
    if any(map(is_on_hub, source.names)):
        return source.job_value()
    names = [Path(name).as_posix() for name in source.names]
    return names[0] if len(names) == 1 else names


def _draft(
    name: str, task: Mapping[str, Any], lr: float, overrides: Sequence[str]
) -> tuple[Job, LanguageModelSpec, bool]:
    """Return the job before its data is read, its task, and whether the user has set a limit."""
    draft = with_overrides(_job_values(name, task, lr, {}, 1), overrides)
    if draft.get("federation"):
        raise JobError("Fine-tuning with `federation` needs --guests in place of the data.")
    job = parse_job({**draft, "until": draft.get("until") or {"epochs": 1}}, "The job")
    if not isinstance(job.task, LanguageModelSpec):
        raise JobError("coterie finetune chooses the task by the model. Do not set `task.kind`.")
    return job, job.task, bool(draft.get("until"))


def finetuning_job(
    name: str,
    task: Mapping[str, Any],
    overrides: Sequence[str],
    resumed_task_of: Callable[[Job], LanguageModelSpec | None] = lambda job: None,
) -> FinetuningJob:
    """Read the data, and complete a job with defaults that suit it, the model and the overrides."""
    if {"chosen", "rejected"} & {*(task.get("columns") or ())}:
        task = {"dpo": {}, **task}
    try:
        return _finetuning_job(name, task, overrides, resumed_task_of)
    except JobError as error:
        if not isinstance(vars(error).get("original"), PairsFound):
            raise
    return _finetuning_job(name, {**task, "dpo": {}}, overrides, resumed_task_of)


def _finetuning_job(
    name: str,
    task: Mapping[str, Any],
    overrides: Sequence[str],
    resumed_task_of: Callable[[Job], LanguageModelSpec | None],
) -> FinetuningJob:
    from coterie.llm.quantization.quantized_model import check_base
    from coterie.llm.training.new_tokens import describe_tokens
    from coterie.llm.training.trained_weights import describe_trained
    from coterie.tasks.fine_tuning import fitted_to_examples, max_length

    job, spec, _ = _draft(name, task, 1.0, overrides)
    config, tokenizer = _open_model(spec, Path(job.root))
    lr = _learning_rate(spec, getattr(config, "hidden_size", None))
    resumed = resumed_task_of(_draft(name, task, lr, overrides)[0])
    task = {**task, **_length_keys(spec, config, resumed)}
    if (version := resumed.chat_options.data_version if resumed else DATA_VERSION) > 1:
        task = {**task, "data_version": version}
    if split_version := resumed.split_version if resumed else SPLIT_VERSION:
        task = {**task, "split_version": split_version}
    encoding, detected = _encoding(spec, job.root, resumed)
    task = {**task, "encoding": encoding} if encoding else task
    spec = _draft(name, task, lr, overrides)[1].with_prompts(resumed, date.today())
    check_base(spec, job.root, is_resumed=resumed is not None)
    if spec.objective:
        try:
            checked = check_data(spec, Path(job.root))
        except AllTrained:  # A later stage often has the prompts of the one before it.
            if spec.validation is not None:
                raise
            prepared = _finetuning_job(name, {**task, "validation": 0}, overrides, resumed_task_of)
            return replace(prepared, description=[NO_NEW_PROMPTS, *prepared.description])
        options = spec.template_options if resumed else checked.template_options
        task = {**task, "template_options": dict(options)} if options else task
        values = _complete_values(name, task, lr, overrides, checked.num_train)
        lines = [*detected, *checked.description, describe_trained(spec, job.root)]
        shown = checked.example, checked.rejected
        return FinetuningJob(
            values, lines, checked.notes, None, tokenizer, spec, *shown, num_train=checked.num_train
        )
    data = load_job_examples(spec, job.root, tokenizer, max_length(spec, job.root))
    examples = [*data.train, *data.validation]
    spec = fitted_to_examples(spec, job.root, tokenizer, examples, resumed is not None)
    if options := (spec if resumed else data).template_options:
        task = {**task, "template_options": dict(options)}
    values = _complete_values(name, task, lr, overrides, len(data.train))
    description = [*detected, *_describe(data, tokenizer, spec.template_date)]
    description += [*_advice_on_facts(spec, data), describe_trained(spec, job.root)]
    sample = Sample.of(data.sample, tokenizer, job_vision(spec, job.root))
    example = example_parts(tokenizer, data.train[0])
    held_out = data.validation[:: math.ceil(len(data.validation) / MAX_VALIDATION_RECORDS)]
    tried = sample, tokenizer, spec, example, (), held_out
    notes = (*describe_tokens(spec.lora, tokenizer), *data.notes)
    return FinetuningJob(values, description, notes, *tried, num_train=len(data.train))


def federated_job(name: str, task: Mapping[str, Any], overrides: Sequence[str]) -> FinetuningJob:
    """Complete a job whose training data is with its guests."""
    from coterie.llm.training.trained_weights import describe_trained

    values = _job_values(name, task, 1.0, {"rounds": DEFAULT_ROUNDS}, math.inf)
    del values["task"]["train"]
    values["federation"] = dict(FEDERATION)
    job = parse_job(with_overrides(values, overrides), "The job")
    if not isinstance(spec := job.task, LanguageModelSpec) or job.federation is None:
        raise JobError("--guests needs a federated language model. Remove the --set options.")
    if "local_epochs" in job.federation.model_fields_set:
        del values["federation"]["local_steps"]
    config, tokenizer = _open_model(spec, Path(job.root))
    values["optimizer"]["with"]["lr"] = _learning_rate(spec, getattr(config, "hidden_size", None))
    values["task"] |= _length_keys(spec, config, None)
    encoding, lines = _encoding(spec, job.root, None)
    if encoding:
        values["task"]["encoding"] = encoding
    lines.append(describe_trained(spec, job.root))
    return FinetuningJob(values, lines, (), None, tokenizer, spec, [])


def _encoding(
    spec: LanguageModelSpec, root: str, resumed: LanguageModelSpec | None
) -> tuple[str, list[str]]:
    """Return the encoding of the job's files, and a line that reports it if it was detected."""
    names = (each for each in (spec.train, spec.validation) if isinstance(each, str | list))
    data = [DataSource.of(each, root) for each in names if each]
    given = spec.encoding or (resumed.encoding if resumed else None)
    return choose_encoding(data, given)


def _complete_values(
    name: str, task: Mapping[str, Any], lr: float, overrides: Sequence[str], num_train: int
) -> dict[str, Any]:
    """Return the job's keys, with a limit and a schedule that suit the number of samples."""
    job, spec, has_limit = _draft(name, task, lr, overrides)
    steps_per_epoch = math.ceil(num_train / job.batch)
    until = job.until if has_limit else {}
    default = _epochs(steps_per_epoch, 1 if spec.objective else MIN_EPOCHS)
    default, num_steps = with_default_limit(until, default, steps_per_epoch)
    values = _job_values(name, task, lr, default, num_steps)
    return {**values, "batch": min(values["batch"], num_train)}


def with_default_limit(
    until: Mapping[str, float], default: dict[str, int], steps_per_epoch: int
) -> tuple[dict[str, int], float]:
    """Return the default limit unless the user's replaces it, and the run's number of steps."""
    default = {} if until.keys() & {"epochs", "steps", "minutes"} else default
    limits = {**default, **until}
    return default, min(
        limits.get("epochs", math.inf) * steps_per_epoch, limits.get("steps", math.inf)
    )


def linear_decay(num_steps: float) -> dict[str, Any]:
    """Return the job settings for a linear learning rate decay, or {} without a step limit."""
    if not math.isfinite(num_steps):
        return {}
    decay = {
        "start_factor": 1.0,
        "end_factor": FINAL_LR_FACTOR,
        "total_iters": math.ceil(num_steps),
    }
    return {
        "scheduler": {"call": "torch.optim.lr_scheduler:LinearLR", "with": decay, "every": "step"}
    }


def _job_values(
    name: str, task: Mapping[str, Any], lr: float, until: Mapping[str, int], num_steps: float
) -> dict[str, Any]:
    values = {
        "name": name,
        "task": {"kind": "language_model", **task},
        "optimizer": {"call": "torch.optim:AdamW", "with": {"lr": lr, "weight_decay": 0.0}},
    }
    batch = GRPO_BATCH if task.get("grpo") else DEFAULT_BATCH
    return {**values, **linear_decay(num_steps), "batch": batch, "until": dict(until)}


def _epochs(steps_per_epoch: int, least: int = MIN_EPOCHS) -> dict[str, int]:
    """Return the default limit. A small file needs more epochs to get enough steps.

    >>> _epochs(1000), _epochs(12), _epochs(1)
    ({'epochs': 3}, {'epochs': 5}, {'epochs': 10})
    """
    return {"epochs": min(max(least, math.ceil(MIN_STEPS / steps_per_epoch)), MAX_EPOCHS)}


def default_learning_rate(width: int | None, has_lora: bool) -> float:
    """Return the customary rate for a model of width 4096, scaled up for narrower models.

    >>> [default_learning_rate(width, has_lora=True) for width in (576, 2048, 4096, None)]
    [0.001, 0.0004, 0.0002, 0.0002]
    >>> default_learning_rate(4096, has_lora=False)
    2e-05
    """
    rate = min(2e-4 * 4096 / (width or 4096), 1e-3)
    return float(f"{rate if has_lora else rate / 10:.1g}")


def _learning_rate(spec: LanguageModelSpec, width: int | None) -> float:
    factor = next((LR_FACTORS[key] for key in OBJECTIVES if getattr(spec, key)), 1.0)
    return float(f"{factor * default_learning_rate(width, spec.lora is not None):.1g}")


def _open_model(spec: LanguageModelSpec, root: Path) -> tuple[Any, Any]:
    """Return the model's configuration and tokenizer, without loading its weights."""
    path = root / spec.model
    refuse_gguf(spec.model, path)
    if path.is_file():
        raise JobError(
            f"{spec.model} is a file, but the model must be a folder or a name on the Hugging Face "
            "Hub. The model comes first: coterie finetune MODEL DATA"
        )
    source, revision = locate(spec, root)
    config = load_config(source, revision, spec.trust_remote_code)
    if config.is_encoder_decoder:
        raise JobError(
            f"{spec.model} is an encoder-decoder model with an adapter or with its own code, which "
            "coterie finetune cannot train. Choose one such as google/flan-t5-base."
        )
    return config.get_text_config(), load_tokenizer(source, revision, spec.trust_remote_code)


def _length_keys(
    spec: LanguageModelSpec, config: Any, resumed: LanguageModelSpec | None
) -> dict[str, int]:
    """Return the user's `max_length` or that of the resumed run, if there is one."""
    context = max_positions(config)
    if spec.max_length and 0 < context < spec.max_length and spec.data_version is None:
        raise JobError(
            f"The maximum length {spec.max_length} exceeds the model's context of {context} "
            "tokens. Lower --max-length."
        )
    length = spec.max_length or (resumed and resumed.max_length)
    return {"max_length": length} if length else {}


def _describe(data: ChatExamples, tokenizer: Any, day: date | None) -> list[str]:
    num_labels = sum(int((each["labels"][1:] != IGNORED).sum()) for each in data.train)
    truncated = f", {data.num_truncated:,} truncated" if data.num_truncated else ""
    lines = [
        f"Examples: {len(data.train):,} for training and {len(data.validation):,} for validation"
        f"{truncated}. The longest has {data.longest_tokens:,} tokens.",
        f"An epoch has {data.num_tokens:,} tokens, of which {num_labels:,} count towards the loss.",
    ]
    if tokenizer.chat_template == PLAIN_TEMPLATE:
        lines.append('The model has no chat template, so turns start with "User:" or "Assistant:".')
    if day and data.sample.messages and ChatTemplate(tokenizer).writes_date():
        lines.append(
            f"The chat template writes the date. The examples keep {day}, and served prompts have "
            "the current date."
        )
    return [*lines, *data.choice]


def _advice_on_facts(spec: LanguageModelSpec, data: ChatExamples) -> list[str]:
    """Say how a small file is learned by heart, because the data does not show that it must be."""
    if len(data.train) > MAX_FACTS or spec.validation is not None:
        return []
    return [
        "The model does not learn the examples for validation. To teach it a file in which each "
        f"record is a different fact, pass --validation 0 --epochs {FACT_EPOCHS}."
    ]
