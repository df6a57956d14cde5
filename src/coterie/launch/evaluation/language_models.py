"""Implements `coterie evaluate` for one or several language models."""

from __future__ import annotations

import gc
import json
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from itertools import combinations
from pathlib import Path
from typing import Any

from coterie.config.chat_options import DATA_VERSION
from coterie.config.language_model import OBJECTIVES, LanguageModelSpec
from coterie.config.named_code import needs_caller
from coterie.config.post_training import OnlineSpec
from coterie.config.task_specs import TEST_LOSS
from coterie.config.validation import validate
from coterie.data.files.sources import DataSource, files_of, reading
from coterie.errors import JobError
from coterie.launch.evaluation import objectives
from coterie.launch.evaluation.objectives import Measured, Objective
from coterie.launch.inference.settings import ModelSettings
from coterie.llm.chat.template_options import bind_options, check_options, describe
from coterie.llm.models.model import load_base_tokenizer
from coterie.llm.post_training.pair_forms import pair_headers
from coterie.llm.post_training.user_functions import UserFunctions
from coterie.llm.post_training.user_process import RewardError
from coterie.llm.training_data.chat_messages import fields_of
from coterie.llm.training_data.chat_records import read_records
from coterie.llm.training_data.chats import header_forms
from coterie.machine.compute.precision import FLOAT16_REMEDY
from coterie.machine.compute.torch_device import empty_cache
from coterie.machine.dependencies.torch_modules import device_of
from coterie.machine.files.atomic_file import atomic_write
from coterie.runs.comparison import Comparison, count_records
from coterie.runs.log.event_text import printable
from coterie.serving.inputs.input_forms import as_run_reads
from coterie.serving.loading.language_run import load_start, spec_and_root, trained_options
from coterie.serving.loading.load import load_trained, say_once, usable_device
from coterie.serving.loading.open import describe_language_model
from coterie.serving.loading.source import Source
from coterie.serving.models.huggingface import max_tokens
from coterie.serving.models.language_model import LanguageModel
from coterie.serving.outputs.evaluate_file import warn_if_trained_on
from coterie.serving.outputs.scores import Scores
from coterie.split.post_training.teacher import teacher_spec

UNLIMITED_TOKENS = 1_000_000
PAIR_ROLES = ("chosen", "rejected")
RESPONSE_KEYS = {*OnlineSpec.model_fields} - {"loss", "group_size"}  # kept with other rewards


@dataclass(frozen=True)
class Choices:
    """What the user has chosen in place of the settings of a run."""

    rewards: Sequence[str] = ()
    tools: Sequence[str] = ()
    max_new_tokens: int | None = None
    columns: Mapping[str, str] = field(default_factory=dict)
    ignore: Sequence[str] = ()
    loss: bool = False
    encoding: str = ""
    out: Path | None = None


def evaluate_language_models(
    sources: Mapping[str, Source], data: DataSource, choices: Choices, settings: ModelSettings
) -> tuple[dict[str, Any], list[str]]:
    """Score the models one after the other, by the objective of the last run among them.

    Returns the report as JSON data and as lines.
    """
    if settings.use_keys.keys() - {"tokenizer", "template_options"}:
        raise JobError(
            "A language model is evaluated on the records of a file. Remove any --use key other "
            "than `tokenizer` and `template_options`."
        )
    runs = [each for each in sources.values() if isinstance(each.spec, LanguageModelSpec)]
    lead = runs[-1] if runs else None
    data = as_run_reads(data, lead and lead.spec, choices.encoding)
    spec, root = _spec(lead, data, choices)
    if spec.online and needs_caller(spec.online.functions):
        raise JobError(
            "The run has rewards or tools that existed only in the Python program that trained it. "
            "Name others with --reward and --tool, such as FILE.py:NAME, or pass --loss."
        )
    if choices.out and not spec.online:
        raise JobError(
            "--out saves responses, but a loss needs none. Add a reward, such as --reward exact, "
            "or generate them with `coterie predict`."
        )
    measured: dict[str, Measured] = {}
    versions = {}
    with _objective(spec, root, lead, data, usable_device(settings.device)) as objective:
        for name, source in sources.items():
            model = _open(source, lead, data, settings)
            limit = max_tokens(model.module, model.tokenizer) or UNLIMITED_TOKENS
            measured[name] = objective.measure(model, min(limit, spec.max_length or limit))
            versions[name] = model.version
            _check(name, measured)
            del model
            gc.collect()
            empty_cache()
    if choices.out:
        _save_responses(choices.out, measured)
    comparison = Comparison({name: each.scores for name, each in measured.items()})
    if len(sources) > 1:
        records = count_records(len(comparison.records(comparison.metrics[0])), objective.noun)
        conclusions = [comparison.conclusion(*each, records) for each in combinations(sources, 2)]
        return comparison.to_json(), [*comparison.table(), "", *conclusions]
    [(name, source)] = sources.items()
    scores = _summary(comparison, name, is_imitation=spec.objective is None)
    found = {"model": source.name, "version": versions[name], **scores.metrics, **scores.counts}
    return found, scores.describe()


def _summary(comparison: Comparison, name: str, is_imitation: bool) -> Scores:
    metrics = {key: mean for key, mean in comparison.means(name).items() if mean is not None}
    counts = {"samples": len(comparison.records(comparison.metrics[0]))}
    if is_imitation:
        metrics["perplexity"] = math.exp(min(metrics[TEST_LOSS], 700))
        counts["tokens"] = int(sum(comparison.models[name].weights[TEST_LOSS]))
    return Scores(metrics, counts)


def _spec(lead: Source | None, data: DataSource, choices: Choices) -> tuple[LanguageModelSpec, str]:
    """Return the run's task with the user's choices, and the folder of the user's functions."""
    own = LanguageModelSpec(model="model", train="data", data_version=DATA_VERSION)
    root = str(Path.cwd())
    if lead is not None:
        own = spec_and_root(lead)[0]
        files = [name.rpartition(":")[0] for name in (own.online.functions if own.online else ())]
        root = lead.find_root(files, files)
    keys = own.model_dump(exclude={"template_options"})  # Each tokenizer already has them.
    keys["columns"] = {**own.columns, **choices.columns}
    keys["ignore"] = [*own.ignore, *choices.ignore]
    if choices.rewards or choices.loss or (own.dpo and not _has_pairs(data, own, keys["columns"])):
        keys |= dict.fromkeys(OBJECTIVES)
        keys["columns"] = {r: n for r, n in keys["columns"].items() if r not in PAIR_ROLES}
    if choices.rewards:
        kept = own.online.model_dump(include=RESPONSE_KEYS) if own.online else {}
        kept["tools"] = [_absolute(each, root) for each in kept.get("tools", ())]
        keys["grpo"] = {**kept, "rewards": [*choices.rewards]}
        root = str(Path.cwd())
    section = keys["grpo"] or keys["distillation"]
    if choices.tools or choices.max_new_tokens:
        if not section:
            raise JobError(
                "--tool and --max-new-tokens concern generated responses. Add --reward, or remove "
                "them."
            )
        section["tools"] = [_absolute(each, ".") for each in choices.tools] or section["tools"]
        section |= {"max_new_tokens": choices.max_new_tokens} if choices.max_new_tokens else {}
    if section and own.max_length and (choices.max_new_tokens or own.online is None):
        keys["max_length"] = UNLIMITED_TOKENS  # Only each model's context then limits a response.
    return validate(LanguageModelSpec, keys, "task", "The options", "correct them"), root


def _absolute(function: str, root: str) -> str:
    file, _, name = function.rpartition(":")
    return f"{Path(root, file).absolute()}:{name}" if file.endswith(".py") else function


def _has_pairs(data: DataSource, spec: LanguageModelSpec, columns: Mapping[Any, str]) -> bool:
    options = spec.model_copy(update={"columns": columns}).chat_options
    forms = [*pair_headers(options), *header_forms(options)]
    with reading(file := files_of(data)[0]):
        names = {name for _, record in read_records(file, forms)[0] for name in fields_of(record)}
    return any(names.issuperset(form) for form in pair_headers(options))


@contextmanager
def _objective(
    spec: LanguageModelSpec, root: str, lead: Source | None, data: DataSource, device: str
) -> Iterator[Objective]:
    if spec.online is None:
        if spec.dpo and lead:
            yield objectives.Preferences(spec, root, data, load_start(*spec_and_root(lead), device))
        else:
            yield Objective(spec, root, data)
        return
    try:
        with closing(UserFunctions(spec.online, root)) as functions:
            if spec.distillation and lead:
                bits = {"bits": spec.distillation.teacher_bits}
                teacher = teacher_spec(spec).model_copy(update=bits), spec_and_root(lead)[1]
                loaded = load_start(*teacher, device), load_base_tokenizer(*teacher)
                yield objectives.Distillation(spec, root, data, functions, *loaded)
            else:
                yield objectives.Rewards(spec, root, data, functions)
    except RewardError as error:
        raise JobError(str(error).replace(", and resume the run", "")) from None


def _open(
    source: Source, lead: Source | None, data: DataSource, settings: ModelSettings
) -> LanguageModel:
    """Load a model, and give it those of the last run's template options that it does not set."""
    trained = load_trained(
        source, settings.step, device=settings.device or None, model=settings.model or None
    )
    warn_if_trained_on(trained, data)
    if (model := describe_language_model(trained, settings.use_keys)) is None:
        raise JobError(
            f"{source.name} is not a causal language model. Evaluate it apart from language "
            "models, and without their options."
        )
    if device_of(model.module).type == "cpu":  # Half precision is slow on most CPUs.
        model.module.float()
    own = trained_options(source) if isinstance(source.spec, LanguageModelSpec) else {}
    own = {**own, **settings.use_keys.get("template_options", {})}
    for name, value in trained_options(lead).items() if lead else ():
        try:
            if name not in own:
                check_options(model.tokenizer, {name: value})
                bind_options(model.tokenizer, {name: value})
        except JobError:
            say_once(f"The chat template of {source.name} does not take {describe({name: value})}.")
    return model


def _check(name: str, measured: Mapping[str, Measured]) -> None:
    """Show the warnings about the latest model's records, and check that its scores can be used."""
    first = next(iter(measured))
    latest = measured[name]
    for note in latest.notes:
        say_once(printable(note))
    if latest.keys != measured[first].keys:
        remedy = "Remove the prompts that are too long for one of them."
        raise JobError(
            f"{name} and {first} do not read the data as the same tokens, so their scores cannot "
            f"be compared. {remedy if latest.episodes else 'Compare them with --reward.'}"
        )
    if not all(math.isfinite(each or 0.0) for each in latest.scores.values.get(TEST_LOSS, ())):
        raise JobError(
            f"The loss of {name} is not finite. Choose other weights with --step. {FLOAT16_REMEDY}"
        )


def _save_responses(path: Path, measured: Mapping[str, Measured]) -> None:
    """Write one line for each response. The responses to one prompt are next to each other."""
    lines = []
    for number in range(len(next(iter(measured.values())).episodes)):
        for name, each in measured.items():
            prompt = (episode := each.episodes[number]).prompt
            asked = {"record": prompt.place, "prompt": prompt.written, "answer": prompt.answer}
            scores = {metric: values[number] for metric, values in each.scores.values.items()}
            row = {**asked, "model": name, "response": episode.completion, **scores}
            lines.append(json.dumps(row, ensure_ascii=False, default=str) + "\n")
    try:
        with atomic_write(path) as partial:
            partial.write_text("".join(lines), "utf-8", "backslashreplace")
    except OSError as error:
        raise JobError(f"{path} cannot be written ({error.strerror}). Change --out.") from None
