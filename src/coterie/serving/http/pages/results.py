"""Arranges a model's outputs for the page, with the columns and values of `coterie predict`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from coterie.serving.http.table_responses import input_warnings, table_columns
from coterie.serving.http.uploads import outputs_by_row
from coterie.serving.models.model import NOTICE, Arrays, ServedModel
from coterie.serving.outputs.class_predictions import (
    PROBABILITY,
    Prediction,
    as_rows,
    class_columns,
)
from coterie.serving.outputs.text_formats import csv_cells

MAX_CLASSES = 10
MAX_COLUMNS = 10  # An output with more values is shown apart.
MAX_VALUES = 8192  # It leaves the largest embeddings whole.
MIN_TIMESTAMP_S = 10**9
NO_PREDICTION = "There is no prediction, because the model's outputs are not finite."


@dataclass(frozen=True)
class Table:
    """A part of a result. `bars` has a probability for each row, if it has any."""

    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[str]]
    bars: Sequence[float] = ()


def describe_weights(model: ServedModel) -> str:
    """Name the step of the weights. Those of no run have a timestamp as their version instead."""
    is_step = model.version.isdecimal() and int(model.version) < MIN_TIMESTAMP_S
    return f"Weights from training step {model.version}" if is_step else ""


def describe_result(
    inputs: Arrays, outputs: Arrays, model: Any, notes: Sequence[str]
) -> dict[str, Any]:
    """Return the tables for a model's outputs, and the reader's `notes` with all other warnings."""
    notices = [text.strip() for text in outputs.get(NOTICE, ()) if text]
    warnings = [*notes, *input_warnings(inputs, model), *notices]
    num_samples = len(next(iter(inputs.values())))
    if not table_columns(model):  # A forecast or a recommender has its own number of rows.
        outputs = outputs_by_row(outputs, model, num_samples)
    fields = getattr(getattr(model, "hub_task", None), "fields", ())
    # The logits of a task would hide its results.
    shown = {name: outputs[name] for name in fields if name in outputs} or outputs
    logits: frozenset[str] = getattr(model, "logits", frozenset())
    rows = [*as_rows(class_columns(shown, model.class_names, logits, num_samples == 1))]
    if any(not np.isfinite(shown[name].max(axis=1)).all() for name in logits & shown.keys()):
        warnings.append(NO_PREDICTION)
    tables = _tables_of_sample(rows[0], logits, fields) if len(rows) == 1 else [_table("", rows)]
    return {"weights": describe_weights(model), "tables": tables, "warnings": warnings}


def _tables_of_sample(
    row: Prediction, logits: frozenset[str], fields: Sequence[str]
) -> list[Table]:
    """Give each value its own table, unless it fits into a cell of the first one."""
    cells: Prediction = {}
    tables: list[Table] = []
    for name, value in row.items():
        if isinstance(value, dict):
            tables += _top_classes(name, value)
        elif isinstance(value, list) and name in fields:
            tables.append(_table(name, [dict(_flattened(each)) for each in value]))
        elif name in logits:
            continue
        elif np.size(value) > MAX_COLUMNS:
            tables.append(_long_output(name, np.asarray(value)))
        else:
            cells[name] = value
    return [_table("", [cells]), *tables] if cells else tables


def _table(title: str, predictions: Sequence[Prediction]) -> Table:
    rows = [dict(csv_cells(each)) for each in predictions]
    names = [*dict.fromkeys(name for row in rows for name in row)]
    texts = [["" if row.get(name) is None else str(row[name]) for name in names] for row in rows]
    return Table(title, names, texts)


def _top_classes(title: str, probabilities: Mapping[str, float]) -> Iterator[Table]:
    if np.isfinite([*probabilities.values()]).all():
        top = sorted(probabilities.items(), key=lambda pair: -pair[1])[:MAX_CLASSES]
        table = _table(title, [{"class": name, PROBABILITY: value} for name, value in top])
        yield Table(title, table.columns, table.rows, [value for _, value in top])


def _long_output(name: str, values: Any) -> Table:
    heading = f"values of the shape {[*values.shape]}"
    if values.size > MAX_VALUES:
        heading += f", of which these are the first {MAX_VALUES:,}"
    return Table(name, [heading], [[", ".join(map(str, values.ravel()[:MAX_VALUES].tolist()))]])


def _flattened(found: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the values of an entity or an object, with those of its box in place of the box."""
    for name, value in found.items():
        yield from value.items() if isinstance(value, dict) else [(name, value)]
