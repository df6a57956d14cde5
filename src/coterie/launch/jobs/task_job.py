"""Chooses the job of `coterie finetune` for a model that is not a causal language model."""

from __future__ import annotations

import math
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

from coterie.config.hub_specs import HubSpec
from coterie.config.installed import check_installed
from coterie.config.job import parse_job
from coterie.config.overrides import with_overrides
from coterie.data.features.table_fitting import SchemaOptions
from coterie.data.files.sources import DataSource, choose_encoding, reading
from coterie.data.tables.csv_table import find_columns, list_columns
from coterie.errors import JobError
from coterie.launch.jobs.detection_job import detection_keys
from coterie.launch.jobs.finetune import linear_decay, with_default_limit
from coterie.launch.jobs.finetune_settings import FinetuneSettings
from coterie.launch.jobs.held_out import HeldOutOptions
from coterie.launch.jobs.image_job import FINE_TUNING_ADAMW, image_job, reading_keys, relative_path
from coterie.launch.jobs.job_file import job_name
from coterie.launch.jobs.model_kind import ModelKind
from coterie.launch.jobs.run_settings import RunSettings
from coterie.launch.jobs.table_job import table_job
from coterie.llm.training_data.chat_forms import field_name, parse_cell
from coterie.llm.training_data.labelled_records import column_names
from coterie.runs.log.event_log import WARNING_PREFIX
from coterie.tasks.building.kinds import build_task, validate_task
from coterie.tasks.learning_check import check_learning

Draft = tuple[dict[str, Any], list[str]]  # the keys of a job, and lines that describe it
SETTINGS = {"full", "validation", "compare", "changed_keys", "resume"}
SETTINGS |= {"resume_from", "start_from", *(each.name for each in fields(RunSettings))}
TEXT_SETTINGS = {"label", "columns", "encoding", "max_length", "ignore"}
OPTIONS = {  # of the settings that have another name on the command line
    "rewards": "reward",
    "reward_weights": "reward-weight",
    "tools": "tool",
    "template_options": "template-option",
    "call_timeout_s": "call-timeout",
}
USUAL_COLUMNS = {
    "label": "text",
    "target": "source",
    "output": "input",
    "answer": "question",
    **dict.fromkeys(("completion", "response"), "prompt"),
}


@dataclass(frozen=True)
class TaskJob:
    """The keys of a job file, lines that describe it, and the number of its training samples."""

    values: dict[str, Any]
    description: list[str]
    num_train: int


def task_job(
    model: str,
    kind: ModelKind,
    config: Any,
    data: DataSource | None,
    settings: FinetuneSettings,
    is_dry_run: bool,
) -> TaskJob:
    """Read the data, and complete a job with defaults that suit it and the model."""
    reads_text = kind in (ModelKind.ENCODER, ModelKind.SEQ2SEQ)
    allowed = SETTINGS | TEXT_SETTINGS if reads_text else SETTINGS
    allowed = allowed | {"objective"} if kind is ModelKind.ENCODER else allowed
    allowed = allowed | {"label", "encoding"} if kind is ModelKind.IMAGES else allowed
    _refuse_settings(settings, allowed, f"{model} is {kind}")
    assert data is not None, "only guests replace the data"
    validation = settings.fraction_or_file
    if validation == 0:
        raise JobError(f"{model} is {kind}, which needs held-out data. Raise --validation.")
    name = relative_path(Path(model), Path()) if Path(model).is_dir() else model
    if reads_text:
        values, lines = _text_job(name, kind, config, data, settings)
    elif data.names[1:]:
        raise JobError("Images cannot be combined. Name one folder, and another with --validation.")
    elif kind is ModelKind.DETECTOR:
        task, lines = detection_keys(data.path, validation, config)
        adamw = {"call": FINE_TUNING_ADAMW, "with": {"lr": 3e-5, "head_lr": 1e-3}}
        values = {"task": task | {"pretrained": name}, "optimizer": adamw, "batch": 2}
        values["until"] = {"epochs": 10}
    else:
        folder = Path(validation) if isinstance(validation, str) else None
        given = reading_keys(
            settings.overrides(), settings.label or "", "", settings.encoding or ""
        )
        values, lines = image_job(data.path, model, Path(), folder, settings.fraction, given)
    if settings.fraction:
        values["task"]["holdout"] = settings.fraction
    return _completed({"name": job_name(data), **values}, lines, settings.overrides(), is_dry_run)


def _refuse_settings(settings: FinetuneSettings, allowed: set[str], reason: str) -> None:
    for each in fields(settings):
        is_given = getattr(settings, each.name) not in (each.default, {}, [], "")
        if is_given and each.name not in allowed:
            option = OPTIONS.get(each.name, each.name.replace("_", "-"))
            raise JobError(f"{reason}, to which --{option} does not apply. Remove the option.")


def _completed(
    values: dict[str, Any], lines: list[str], overrides: list[str], is_dry_run: bool
) -> TaskJob:
    """Build the task as the run will, and fit the limit and the schedule to its size."""
    job = parse_job(with_overrides(values, overrides), "The job")
    check_installed(job)
    assert job.task is not None
    task: Any = build_task(job.name, job.task, job.root)
    if is_dry_run:
        lines += check_learning(validate_task(task))
    for limit, lengths in getattr(task, "text_lengths", ()):
        if num := lengths.count(limit):
            lines.append(
                f"{WARNING_PREFIX}{num:,} of {len(lengths):,} texts reach the limit of {limit} "
                "tokens, after which they are truncated. --max-length sets it."
            )
    if isinstance(job.task, HubSpec):
        lines.append(f"Samples: {task.num_train:,} for training and {task.num_test:,} held out.")
    given = with_overrides(values | {"until": {}}, overrides)["until"]
    until, num_steps = with_default_limit(
        given, values["until"], math.ceil(task.num_train / job.batch)
    )
    values |= {
        **linear_decay(num_steps),
        "batch": min(values["batch"], task.num_train),
        "until": until,
    }
    return TaskJob(values, lines, task.num_train)


def _text_job(
    model: str, kind: ModelKind, config: Any, data: DataSource, settings: FinetuneSettings
) -> Draft:
    if data.is_image_folder():
        raise JobError(f"{model} reads texts, but {data} is a folder. Name a file with texts.")
    file = settings.fraction_or_file
    held_out = HeldOutOptions(file if isinstance(file, str) else "", fraction=settings.fraction)
    test = held_out.test_data(data)
    named = _named_columns(settings)
    encoding, lines = choose_encoding([data, *filter(None, [test])], settings.encoding)
    names = column_names(data.read_as(encoding), [*filter(None, named)])
    with reading(data):
        ignored = find_columns(names, settings.ignored_names)
        used = [name for place, name in enumerate(names) if place not in ignored]
        text, label = _choose_columns(used, *named)
    notes = []
    if unused := [name for name in used if name not in (text, label)]:
        notes = [f"{WARNING_PREFIX}The model reads only {text}, and not {list_columns(unused)}."]
    if kind is ModelKind.ENCODER:
        schema = SchemaOptions(
            None, model, settings.encoding or "", text=text, max_tokens=settings.max_length
        )
        others = [name for name in names if name not in (text, label)]
        has_classes = settings.objective == "classification" if settings.objective else None
        values, lines = table_job(data, Path(), label, others, has_classes, schema, held_out)
        del values["task"]["model"]
        values["task"]["pretrained_head"] = True
        classes = () if has_classes else values["task"].get("classes", ())
        if classes and all(isinstance(parse_cell(each, starts=("[",)), list) for each in classes):
            raise JobError(
                f"The column {label} holds lists, but an encoder learns one class for each text. "
                "To make each list a class, pass --objective classification."
            )
        return values, [*lines, *notes]
    task = {
        "kind": "seq2seq",
        "pretrained": model,
        "train": data.job_value(),
        "text": text,
        "label": label,
    }
    optional = {
        "test": test and test.job_value(),
        "encoding": encoding,
        "max_length": settings.max_length,
    }
    # T5 was pretrained with Adafactor, which gives it far larger weights than other models have.
    options = {
        "lr": 3e-4 if "t5" in config.model_type else 3e-5,
        "weight_decay": 0.0,
        "fused": True,
    }
    return {
        "task": task | {key: value for key, value in optional.items() if value},
        "optimizer": {"call": "torch.optim:AdamW", "with": options},
        "batch": 16,
        "until": {"epochs": 3},
    }, [*lines, f"The model learns to write {label} for {text}.", *notes]


def _named_columns(settings: FinetuneSettings) -> tuple[str, str]:
    roles = dict(settings.columns or {})
    named = (
        roles.pop("text", "") or roles.pop("prompt", ""),
        settings.label or roles.pop("response", ""),
    )
    if roles:
        raise JobError(
            f"The model reads one text and its label. Remove {min(roles)} from --columns."
        )
    return named


def _choose_columns(names: list[str], text: str, label: str) -> list[str]:
    """Return the columns of the text and the label, where the user has named none or one.

    >>> _choose_columns(["de", "en"], "", "DE"), _choose_columns(["id", "Source", "Target"], "", "")
    (['en', 'de'], ['Source', 'Target'])
    """
    if not names:
        raise JobError("No names of columns were found. Add a header, or pass --label NAME.")
    found = [*map(field_name, names)]
    if not label and len(labels := [each for each in found if each in USUAL_COLUMNS]) == 1:
        label = labels[0]
    if label and not text:
        others = [name for n, name in enumerate(names) if [n] != find_columns(names, [label])]
        usual = USUAL_COLUMNS.get(field_name(label), "text")
        is_usual = usual in found and "text_pair" not in found
        text = others[0] if len(others) == 1 else usual * is_usual
    if not (text and label) or text == label:
        raise JobError(
            "The model reads one text and learns one label. Choose them with --columns text=NAME "
            f"and --label NAME. The columns are {list_columns(names)}."
        )
    return [names[place] for place in find_columns(names, [text, label])]
