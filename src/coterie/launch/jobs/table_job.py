"""Chooses the job for `coterie train FILE --label COLUMN`."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from coterie.config.installed import require_package
from coterie.data.features.column_cells import spelling
from coterie.data.features.table_fitting import FittedTable, SchemaOptions, fit_table
from coterie.data.features.table_split import Split
from coterie.data.features.text_tokens import MEMORY_NOTE
from coterie.data.files.sources import DataSource, choose_encoding
from coterie.data.metrics import are_unequal
from coterie.data.samples.sample_files import reading
from coterie.data.series.fitting import ForecastOptions, fit_forecast
from coterie.data.tables.csv_table import find_columns, list_columns
from coterie.data.tables.kept_tables import keep_table
from coterie.data.tables.records import UNNAMED, read_all_columns
from coterie.errors import JobError
from coterie.launch.jobs.held_out import HeldOutOptions, with_validation
from coterie.launch.jobs.table_schema import describe_schema, with_embeddings, with_encoder
from coterie.machine.console.shell_commands import shell_words
from coterie.runs.log.event_text import join_some

MIN_STEPS = 1000
MIN_EPOCHS = 10
MAX_EPOCHS = 100
ANNEALED_EPOCHS, ANNEALED_EPOCH_STEPS = 20, 50
FACTORS_RATE, FORECAST_RATE = 0.02, 0.003
FORECAST_WIDTH = 64
DEFAULT_SCHEMA = SchemaOptions()
DEFAULT_SPLIT = HeldOutOptions()


def table_job(
    path: Path | DataSource,
    root: Path,
    label: str,
    ignored: Sequence[str],
    is_classification: bool | None,
    schema: SchemaOptions = DEFAULT_SCHEMA,
    held_out: HeldOutOptions = DEFAULT_SPLIT,
) -> tuple[dict[str, Any], list[str]]:
    """Return the keys of a job in the folder `root`, and lines that describe the choices."""
    require_package("sklearn", "training on a table", "tables")
    test = held_out.test_data(DataSource.of(path))
    encoding, detected = choose_encoding([path, *filter(None, [test])], schema.encoding)
    path = DataSource.of(path).read_as(encoding, skips_sums=True)
    test = test and test.read_as(encoding, skips_sums=True)
    choose = partial(_choose_columns, label=label, ignored=ignored, split_column=held_out.column)
    with reading(path):
        table = read_all_columns(path, [label] if label else [], choose)
        split = Split("none") if test else held_out.split(table, schema.date_order)
        # No held-out group is seen in training, so its name could not help.
        is_unused = held_out.group or spelling(held_out.time) in map(spelling, ignored)
        unused = (split.column or "") if is_unused else ""
        fitted = fit_table(table, table.names[-1], is_classification, split, unused, schema)
    fitted = with_validation(fitted, test) if test else fitted
    split_keys = fitted.split.job_keys()
    if test:
        split_keys = {"test": test.job_value(root), "split_version": fitted.split.version}
    # The run shows the other notes, but it reads only the job's columns.
    unnamed = [note for note in table.notes if note.endswith(UNNAMED)]
    others = tuple(note for note in table.notes if note not in unnamed)
    keep_table(path, replace(table, notes=others), table.names[-1])
    task = _task_keys(path, root, encoding, split_keys)
    values = {"task": {**task, **fitted.keys}, **_training_keys(fitted.num_train)}
    if any("factors" in column for column in fitted.keys["columns"]):
        values |= _annealed_keys(fitted.num_train, FACTORS_RATE, weight_decay=0.0)
    if fitted.keys.get("classes") and are_unequal(fitted.labelled.targets_S):
        values["best"] = "balanced_accuracy"
    notes = fitted.notes
    if schema.model:
        values, widths = with_encoder(values, table, schema.model, root, schema.max_tokens)
        notes = [each for each in notes if not each.startswith(MEMORY_NOTE)] + widths
    else:
        values = with_embeddings(values)
    return values, [
        *detected,
        *_describe(fitted),
        *describe_schema(values["task"], fitted.reasons),
        *unnamed,
        *notes,
        *_advice(fitted, is_classification),
    ]


def forecast_job(
    path: DataSource,
    root: Path,
    label: str,
    ignored: Sequence[str],
    options: ForecastOptions,
    schema: SchemaOptions = DEFAULT_SCHEMA,
) -> tuple[dict[str, Any], list[str]]:
    """Return the settings of a forecasting job, and lines that explain them to the user."""
    require_package("sklearn", "training on a table", "tables")
    encoding, detected = choose_encoding([path], schema.encoding)
    path = path.read_as(encoding, skips_sums=True)
    choose = partial(_choose_columns, label=label, ignored=ignored, split_column=options.time)
    with reading(path):
        table = read_all_columns(path, [label] if label else [], choose)
        keys, history, reasons, lines = fit_forecast(table, options, schema)
        num_train = len(history.samples("training")[0])
    task = _task_keys(path, root, encoding, {}) | keys
    task["model"]["with"]["width"] = FORECAST_WIDTH
    values = {"task": task, **_annealed_keys(num_train, FORECAST_RATE, weight_decay=0.3)}
    return values, [*detected, lines[0], *describe_schema(task, reasons), *lines[1:]]


def _task_keys(
    path: DataSource, root: Path, encoding: str | None, split: dict[str, Any]
) -> dict[str, Any]:
    model = {"call": "coterie.tasks.tabular:network", "with": {"width": 128, "depth": 2}}
    rules = {**({"encoding": encoding} if encoding else {}), "data_version": 2}
    return {"kind": "table", "train": path.job_value(root), **rules, **split, "model": model}


def _choose_columns(
    names: Sequence[str], label: str, ignored: Sequence[str], split_column: str
) -> list[str]:
    """Return the columns to read, with the label last."""
    if not label:
        found = f"Its columns are {list_columns(names)}." if names else "It has no header."
        raise JobError(f"Name the column to predict with --label. {found}")
    label_place, *others = find_columns(names, [label, *ignored])
    if label_place in others:
        raise JobError(f"The label {label} cannot be ignored. Remove it from --ignore.")
    needed = find_columns(names, [split_column] if split_column else [])
    skipped = {label_place, *set(others).difference(needed)}
    return [*(n for place, n in enumerate(names) if n and place not in skipped), names[label_place]]


def _training_keys(num_train: int) -> dict[str, Any]:
    batch = min(256, max(16, 2 ** int(math.log2(max(1, num_train // 32)))))
    epochs = math.ceil(MIN_STEPS * batch / num_train)
    arguments = {"lr": 0.002, "weight_decay": 0.1, "fused": True}
    return {
        "optimizer": {"call": "torch.optim:AdamW", "with": arguments},
        "batch": batch,
        "until": {"epochs": min(MAX_EPOCHS, max(MIN_EPOCHS, epochs))},
        "best": "test_loss",  # Accuracy on a small test set is too coarse to choose weights.
    }


def _annealed_keys(num_train: int, lr: float, weight_decay: float) -> dict[str, Any]:
    """Return the keys for noisy labels, which need large batches and a falling learning rate."""
    arguments = {"lr": lr, "weight_decay": weight_decay, "fused": True}
    return {
        "optimizer": {"call": "torch.optim:AdamW", "with": arguments},
        "scheduler": {"call": "torch.optim.lr_scheduler:ExponentialLR", "with": {"gamma": 0.85}},
        "batch": min(4096, 2 ** int(math.log2(max(8, num_train // ANNEALED_EPOCH_STEPS)))),
        "until": {"epochs": ANNEALED_EPOCHS},
        "best": "test_loss",
    }


def _advice(fitted: FittedTable, is_classification: bool | None) -> Iterator[str]:
    columns = fitted.keys["columns"]
    classes = fitted.keys.get("classes", ())
    dates = [column["name"] for column in columns if "years" in column]
    if dates and fitted.split.kind in ("random", "distinct"):
        forecast = "" if classes else ", or --forecast HORIZON for a time series"
        yield (
            f"Rows are held out at random, so the score does not measure predictions for later "
            f"dates in {list_columns(dates)}. For those, pass --split-by-time COLUMN{forecast}."
        )
    if ids := [column["name"] for column in columns if "factors" in column]:
        option = shell_words("--use", f"recommend={ids[-1]}")
        yield f"To rank {ids[-1]} for each {ids[0]}, pass {option} to predict or serve."
    may_be_ratings = len(classes) > 2 and all(map(str.isdecimal, classes))
    if is_classification is None and may_be_ratings and any("factors" in c for c in columns):
        yield "To predict ratings as numbers instead of classes, pass --objective regression."


def _describe(fitted: FittedTable) -> list[str]:
    keys = fitted.keys
    classes = keys.get("classes", ())
    target = (
        f"one of {len(classes)} classes ({join_some(classes, ', ')})" if classes else "a number"
    )
    return [
        f"Predicting {keys['label']} as {target}, with {fitted.num_train:,} rows for training and "
        f"{fitted.num_test:,} held out."
    ]
